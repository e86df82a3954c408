//! Watches in etcd.

use std::fmt;
use std::sync::Arc;

use etcd_client::{EventType, GetOptions, WatchOptions, WatchResponse, WatchStream};
use mesh_io::net::BoxFuture;

use super::connection::EtcdConnection;
use super::{end_of_prefix, header_revision, to_revision};
use crate::log_target;
use crate::{Event, Revision, StoreError, Watch};

/// The maximum size of a response, in bytes. etcd sends up to 1,000 revisions at once.
const RESPONSE_BYTES_MAX: usize = 96 << 20;

/// Reasons with which etcd cancels an unauthorized watch: a missing permission, or no user although
/// the cluster requires one. An expired token is not included, because a new one helps.
const DENIED: [&str; 2] = ["permission denied", "user name is empty"];

/// How often another member is tried if one has not reached the revision of the watch.
const BEHIND_ATTEMPTS: usize = 4;

/// A watch that continues at another member if its own fails.
pub(super) struct EtcdWatch {
    connection: Arc<EtcdConnection>,
    prefix: String,
    /// All changes up to this revision were returned.
    after: Revision,
    stream: Option<Stream>,
    /// The watch was resumed, and has received nothing since.
    is_resumed: bool,
}

struct Stream {
    /// The index of the member.
    member: usize,
    stream: WatchStream,
}

impl fmt::Debug for EtcdWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EtcdWatch")
            .field("connection", &self.connection)
            .field("prefix", &self.prefix)
            .field("after", &self.after)
            .finish_non_exhaustive()
    }
}

impl EtcdWatch {
    pub(super) async fn begin(
        connection: Arc<EtcdConnection>,
        prefix: &str,
        after: Revision,
    ) -> Result<Self, StoreError> {
        let mut watch = Self {
            prefix: prefix.to_owned(),
            after,
            connection,
            stream: None,
            is_resumed: false,
        };
        watch.connect().await?;
        Ok(watch)
    }

    async fn connect(&mut self) -> Result<(), StoreError> {
        for _ in 0..BEHIND_ATTEMPTS {
            let (stream, revision) = self.create().await?;
            if revision >= self.after {
                self.stream = Some(stream);
                return Ok(());
            }
            // The member lags behind, or the store was restored from a backup. A read needs the
            // majority, and shows which.
            let key = self.connection.full_key(&self.prefix);
            let options = GetOptions::new();
            let response = self.connection.get(key.as_bytes(), &options).await?;
            if header_revision(response.header()) < self.after {
                return Err(StoreError::Compacted);
            }
            self.connection.select_next_member(stream.member);
        }
        Err(StoreError::unreachable("its members lag behind"))
    }

    /// Begins a watch at the current member. Returns it with the revision of that member.
    async fn create(&self) -> Result<(Stream, Revision), StoreError> {
        let key = self.connection.full_key(&self.prefix).into_bytes();
        let start = i64::try_from(self.after.0.saturating_add(1)).unwrap_or(i64::MAX);
        let options = WatchOptions::new()
            .with_range(end_of_prefix(&key))
            .with_start_revision(start)
            .with_progress_notify();
        let work = move |client: etcd_client::Client| {
            let (key, options) = (key.clone(), options.clone());
            async move {
                let mut client = client
                    .watch_client()
                    .max_decoding_message_size(RESPONSE_BYTES_MAX);
                let mut stream = client.watch(key, Some(options)).await?;
                // The first response confirms the watch, and has the revision of this member.
                let created = stream.message().await?;
                Ok((stream, created))
            }
        };
        // Another call may have changed the current member meanwhile. The only effect of a wrong
        // index is that a working connection may be replaced.
        let (stream, created) = self.connection.read(work).await?;
        let member = self.connection.member();
        let revision = match &created {
            Some(created) if created.canceled() => return Err(cancelled(created)),
            Some(created) => header_revision(created.header()),
            None => return Err(StoreError::unreachable("the watch ended at once")),
        };
        Ok((Stream { member, stream }, revision))
    }

    /// Returns the new events of a response, which may be none.
    fn events_of(&mut self, response: &WatchResponse) -> Result<Vec<Event>, StoreError> {
        if response.canceled() {
            return Err(cancelled(response));
        }
        let mut events = Vec::new();
        let mut up_to = self.after;
        for event in response.events() {
            let Some(kv) = event.kv() else { continue };
            let revision = to_revision(kv.mod_revision());
            up_to = up_to.max(revision);
            let event = match event.event_type() {
                EventType::Put => self.connection.entry(kv).map(Event::Put),
                EventType::Delete => self
                    .connection
                    .relative_key(kv.key())
                    .map(|key| Event::Delete { key, revision }),
            };
            events.extend(event);
        }
        if response.events().is_empty() && !response.created() {
            // A progress notification: there are no other changes up to this revision.
            up_to = up_to.max(header_revision(response.header()));
        }
        self.after = up_to;
        self.is_resumed = false;
        Ok(events)
    }
}

impl Watch for EtcdWatch {
    fn next(&mut self) -> BoxFuture<'_, Result<Vec<Event>, StoreError>> {
        Box::pin(async move {
            loop {
                let Some(current) = &mut self.stream else {
                    self.connect().await?;
                    continue;
                };
                let connection = self.connection.clone();
                let response = tokio::select! {
                    biased;
                    () = connection.closed.cancelled() => {
                        self.stream = None;
                        return Err(StoreError::unreachable("it was closed"));
                    }
                    response = current.stream.message() => response,
                };
                let member = current.member;
                let broken = match response {
                    Ok(Some(response)) => match self.events_of(&response) {
                        Ok(events) if events.is_empty() => continue,
                        Ok(events) => return Ok(events),
                        Err(error @ StoreError::Unreachable { .. }) => error,
                        Err(error) => return Err(error),
                    },
                    Ok(None) => StoreError::unreachable("the watch has ended"),
                    Err(error) => StoreError::unreachable(error.to_string()),
                };
                tracing::debug!(target: log_target::STORE, store = ?connection, error = %broken, "a watch broke; resuming it at another member");
                self.stream = None;
                connection.select_next_member(member);
                if std::mem::replace(&mut self.is_resumed, true) {
                    // The second failure in a row: the caller should wait before it retries.
                    self.is_resumed = false;
                    return Err(broken);
                }
            }
        })
    }
}

fn cancelled(response: &WatchResponse) -> StoreError {
    let reason = response.cancel_reason();
    if response.compact_revision() > 0 {
        StoreError::Compacted
    } else if DENIED.iter().any(|denied| reason.contains(denied)) {
        let what = reason
            .rsplit_once("desc = ")
            .map_or(reason, |(_, what)| what);
        StoreError::Denied {
            what: what.to_owned(),
        }
    } else {
        StoreError::unreachable(format!("the watch was ended: {reason}"))
    }
}
