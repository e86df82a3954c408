//! The recorded exchanges and connections. The oldest ones are removed when a limit is reached.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Version};
use mesh_io::http::transparent::ClientEnd;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::Route;

const ENTRIES_MAX: usize = 500;

/// The limit for the heads and bodies of all entries, in bytes.
const STORE_BYTES_MAX: usize = 64 << 20;

/// The stored part of a body, in bytes.
pub(super) const BODY_BYTES_MAX: usize = 1 << 20;

/// An HTTP exchange, or a connection with another protocol.
#[derive(Clone)]
pub(super) struct Entry {
    pub(super) id: u64,
    pub(super) route: Route,
    pub(super) start: SystemTime,
    /// The time until the head of the response.
    pub(super) wait: Option<Duration>,
    /// `None` while the entry is open.
    pub(super) duration: Option<Duration>,
    /// `None` for a connection.
    pub(super) line: Option<RecordedLine>,
    pub(super) status: Option<StatusCode>,
    pub(super) request: Message,
    pub(super) response: Message,
    pub(super) error: Option<String>,
    pub(super) replay_of: Option<u64>,
    pub(super) client_end: Option<ClientEnd>,
}

/// The method and target of a request.
#[derive(Clone)]
pub(super) struct RecordedLine {
    pub(super) method: Method,
    /// The host and port that received the request. `authority` is chosen by the caller.
    pub(super) address: String,
    pub(super) authority: String,
    /// With the query, and with the replacements of `request_target`.
    pub(super) path: String,
}

/// One direction of an entry.
#[derive(Clone, Default)]
pub(super) struct Message {
    pub(super) version: Version,
    pub(super) headers: HeaderMap,
    pub(super) trailers: HeaderMap,
    pub(super) body: Vec<u8>,
    /// The size of the body, or the bytes of a connection, whether stored or not.
    pub(super) bytes: u64,
    pub(super) is_cut: bool,
    pub(super) is_complete: bool,
}

impl RecordedLine {
    /// Returns whether the target is the whole server, as in `OPTIONS *`.
    pub(super) fn is_asterisk(&self) -> bool {
        self.path == "*"
    }

    /// Returns the part of the URL after the authority (RFC 9112, section 3.3).
    pub(super) fn url_path(&self) -> &str {
        if self.is_asterisk() { "" } else { &self.path }
    }
}

impl Entry {
    /// Such a response has no end of its own: its caller closes it.
    fn is_event_stream(&self) -> bool {
        let media_type = self
            .response
            .headers
            .get(CONTENT_TYPE)
            .and_then(|value| value.to_str().ok()?.split(';').next());
        media_type.is_some_and(|name| name.trim().eq_ignore_ascii_case("text/event-stream"))
    }

    fn stored_bytes(&self) -> usize {
        let line = self
            .line
            .as_ref()
            .map_or(0, |line| line.authority.len() + line.path.len());
        line + self.request.stored_bytes() + self.response.stored_bytes()
    }
}

impl Message {
    pub(super) fn new(version: Version, headers: &HeaderMap) -> Self {
        Self {
            version,
            headers: detached(headers),
            ..Self::default()
        }
    }

    /// Returns the size of the body as it was sent. Unlike `bytes`, it excludes what followed an upgrade.
    pub(super) fn body_bytes(&self) -> u64 {
        if self.is_cut {
            self.bytes
        } else {
            self.body.len() as u64
        }
    }

    pub(super) fn append(&mut self, data: &[u8]) {
        let kept = data.len().min(BODY_BYTES_MAX - self.body.len());
        self.body.extend_from_slice(&data[..kept]);
        self.bytes += data.len() as u64;
        self.is_cut |= kept < data.len();
    }

    fn stored_bytes(&self) -> usize {
        let fields = self.headers.iter().chain(&self.trailers);
        self.body.len()
            + fields
                .map(|(name, value)| name.as_str().len() + value.len())
                .sum::<usize>()
    }
}

/// Copies header fields. A clone would keep the whole read buffer of their connection allocated.
pub(super) fn detached(headers: &HeaderMap) -> HeaderMap {
    headers
        .iter()
        .filter_map(|(name, value)| {
            Some((
                name.clone(),
                HeaderValue::from_bytes(value.as_bytes()).ok()?,
            ))
        })
        .collect()
}

#[derive(Default)]
pub(super) struct EntryStore(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    /// Copied on write, so that readers format entries without the lock.
    by_id: BTreeMap<u64, Arc<Entry>>,
    last_id: u64,
    bytes: usize,
    revision: u64,
    evicted: u64,
}

pub(super) struct EntryList {
    /// The oldest one first.
    pub(super) entries: Vec<Arc<Entry>>,
    /// Increases with each change.
    pub(super) revision: u64,
    /// The number of entries that the limits have removed.
    pub(super) evicted: u64,
}

impl EntryStore {
    pub(super) fn begin(self: &Arc<Self>, route: &Route) -> Arc<Recording> {
        #[expect(clippy::disallowed_methods, reason = "the time is only shown")]
        let start = SystemTime::now();
        let mut entries = self.lock();
        entries.last_id += 1;
        let id = entries.last_id;
        let entry = Entry {
            id,
            route: route.clone(),
            start,
            wait: None,
            duration: None,
            line: None,
            status: None,
            request: Message::default(),
            response: Message::default(),
            error: None,
            replay_of: None,
            client_end: None,
        };
        entries.by_id.insert(id, Arc::new(entry));
        entries.changed();
        Arc::new(Recording {
            store: self.clone(),
            id,
            began: Instant::now(),
        })
    }

    pub(super) fn get(&self, id: u64) -> Option<Arc<Entry>> {
        self.lock().by_id.get(&id).cloned()
    }

    pub(super) fn list(&self) -> EntryList {
        let entries = self.lock();
        EntryList {
            entries: entries.by_id.values().cloned().collect(),
            revision: entries.revision,
            evicted: entries.evicted,
        }
    }

    pub(super) fn clear(&self) {
        let mut entries = self.lock();
        entries.by_id.clear();
        (entries.bytes, entries.evicted) = (0, 0);
        entries.changed();
    }

    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock()
    }
}

impl Entries {
    fn changed(&mut self) {
        self.revision += 1;
        while (self.by_id.len() > ENTRIES_MAX || self.bytes > STORE_BYTES_MAX)
            && let Some((_, oldest)) = self.by_id.pop_first()
        {
            self.bytes -= oldest.stored_bytes();
            self.evicted += 1;
        }
    }
}

/// An open entry. Dropping it sets the duration.
pub(super) struct Recording {
    store: Arc<EntryStore>,
    pub(super) id: u64,
    pub(super) began: Instant,
}

impl Recording {
    /// Changes the entry, unless it was removed.
    pub(super) fn update(&self, change: impl FnOnce(&mut Entry)) {
        let entries = &mut *self.store.lock();
        if let Some(entry) = entries.by_id.get_mut(&self.id) {
            entries.bytes -= entry.stored_bytes();
            change(Arc::make_mut(entry));
            entries.bytes += entry.stored_bytes();
            entries.changed();
        }
    }

    /// Records an error with its causes, unless the entry has one.
    pub(super) fn fail(&self, error: &(dyn std::error::Error + 'static)) {
        let causes: Vec<_> = anyhow::Chain::new(error).map(ToString::to_string).collect();
        self.update(|entry| {
            // Servers cut an event stream when the caller's half-close reaches them.
            let has_caller_left = entry.client_end.as_ref().is_some_and(ClientEnd::is_reached);
            if !(has_caller_left && entry.is_event_stream()) {
                entry.error.get_or_insert_with(|| causes.join(": "));
            }
        });
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        self.update(|entry| {
            entry.duration = Some(self.began.elapsed());
            entry.request.body.shrink_to_fit();
            entry.response.body.shrink_to_fit();
            if entry.line.is_some() && !entry.response.is_complete && !entry.is_event_stream() {
                entry.error.get_or_insert_with(|| {
                    "the request was cancelled before the response ended".to_owned()
                });
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::Direction;
    use super::*;

    fn route() -> Route {
        Route {
            direction: Direction::Outgoing,
            service: "web".to_owned(),
            is_http: true,
            connect: Arc::new(|| Box::pin(std::future::pending())),
        }
    }

    #[test]
    fn dropped_response_is_an_error_unless_it_is_an_event_stream() {
        let store = Arc::new(EntryStore::default());
        for (media_type, is_error) in [
            ("Text/Event-Stream ; charset=utf-8", false),
            ("text/plain", true),
        ] {
            store.clear();
            store.begin(&route()).update(|entry| {
                entry.line = Some(RecordedLine {
                    method: Method::GET,
                    address: "web:80".to_owned(),
                    authority: "web".to_owned(),
                    path: "/".to_owned(),
                });
                entry
                    .response
                    .headers
                    .insert(CONTENT_TYPE, HeaderValue::from_static(media_type));
            });
            assert_eq!(store.list().entries[0].error.is_some(), is_error);
        }
    }

    #[test]
    fn limits_remove_the_oldest_entries() {
        let (route, store) = (route(), Arc::new(EntryStore::default()));
        for (count, body_bytes, kept) in [(503, 1, 500), (67, BODY_BYTES_MAX + 1, 64)] {
            let (body, removed) = (vec![0; body_bytes], store.begin(&route));
            store.clear();
            for _ in 0..count {
                store
                    .begin(&route)
                    .update(|entry| entry.response.append(&body));
            }
            removed.update(|entry| entry.request.append(&body));
            let EntryList {
                entries, evicted, ..
            } = store.list();
            assert_eq!(
                (entries.len(), evicted, entries[0].id),
                (kept, 3, removed.id + 4)
            );
            assert_eq!(entries[0].response.is_cut, body_bytes > 1);
        }
    }
}
