//! Keeps a copy of the objects of one kind in one namespace.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use http::StatusCode;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::io::StreamReader;

use super::client::{Client, KubernetesError, RESPONSE_BYTES_MAX, TIMEOUT, encode, parse};
use super::service_objects::{EndpointSlice, NamespaceObjects, Namespaces, Service};
use crate::log_target;
use crate::remedy::Remedy;

/// The least time after which the server ends a watch. It limits how long a lost server goes unnoticed behind a load
/// balancer that answers the keepalives.
const WATCH_DURATION: Duration = Duration::from_secs(96);

/// A watch that ends earlier, as after an `ERROR` event, lengthens the pause before the next one.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// The number of objects in one response to a list.
const PAGE_OBJECTS: usize = 500;

/// The most objects of one kind in one namespace.
const OBJECTS_MAX: usize = 50_000;

/// Without the right to watch, the most objects that are listed in a second, on average.
const POLLED_PER_SECOND: usize = 10;

/// A kind of object that the agent watches.
pub(super) trait Watched: DeserializeOwned + Default + PartialEq {
    const GROUP: &str;
    const RESOURCE: &str;
    /// The pause before the next watch.
    const RETRY: Backoff;
    /// The kind in the log.
    const PLURAL: &str;
    /// What the log adds to a missing right.
    const WITHOUT_RIGHT: &str;

    fn name(&self) -> &str;
}

/// The objects of one kind in one namespace.
#[derive(Clone, Default)]
pub(super) struct Collection<T> {
    pub(super) by_name: BTreeMap<String, Arc<T>>,
    /// `None` during the first attempt to list them. It stays `Ok` after the first success.
    pub(super) listed: Option<Result<(), String>>,
    /// Set while changes do not arrive.
    pub(super) gap: Option<WatchGap>,
}

#[derive(Clone, PartialEq)]
pub(super) enum WatchGap {
    /// The agent can list the objects, but not watch them.
    Polling,
    /// It may not list them, for this reason.
    Denied(String),
    Failed(String),
}

/// The place of a copy.
pub(super) trait Store<T>: Sync {
    /// `change` returns whether it has changed anything.
    fn edit(&self, change: impl FnOnce(&mut Collection<T>) -> bool);

    /// Returns the part of an object that is kept.
    fn reduce(&self, object: T) -> T {
        object
    }
}

/// One collection among those of all namespaces.
pub(super) struct InNamespace<'a, T> {
    pub(super) all: &'a watch::Sender<Namespaces>,
    pub(super) namespace: &'a NodeName,
    pub(super) collection: fn(&mut NamespaceObjects) -> &mut Collection<T>,
}

impl<T> Store<T> for InNamespace<'_, T> {
    /// `change` does not run after a reload has removed the namespace.
    fn edit(&self, change: impl FnOnce(&mut Collection<T>) -> bool) {
        self.all.send_if_modified(|all| {
            let objects = all.get_mut(self.namespace);
            objects.map(self.collection).is_some_and(change)
        });
    }
}

impl Watched for Service {
    const GROUP: &str = "api/v1";
    const RESOURCE: &str = "services";
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(10));
    const PLURAL: &str = "Services";
    const WITHOUT_RIGHT: &str = "with the verbs list and watch";

    fn name(&self) -> &str {
        &self.metadata.name
    }
}

impl Watched for EndpointSlice {
    const GROUP: &str = "apis/discovery.k8s.io/v1";
    const RESOURCE: &str = "endpointslices";
    // A Role may lack this right for good.
    const RETRY: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(60));
    const PLURAL: &str = "EndpointSlices";
    const WITHOUT_RIGHT: &str = "with the API group discovery.k8s.io and the verbs list and watch, \
        for the pods and named ports of headless Services";

    fn name(&self) -> &str {
        &self.metadata.name
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Page<T> {
    metadata: PageMetadata,
    items: Option<Vec<T>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PageMetadata {
    resource_version: String,
    r#continue: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Event<T> {
    r#type: String,
    object: T,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Versioned {
    metadata: PageMetadata,
}

enum WatchEvent<T> {
    Changed(T),
    Deleted(T),
    Error(Status),
    Other,
}

/// The object of an `ERROR` event.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Status {
    code: u16,
    details: StatusDetails,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StatusDetails {
    retry_after_seconds: Option<u64>,
}

/// Lists the objects, and then resumes each watch where the last one has ended. `query` ends in `?` or `&`. Never completes.
pub(super) async fn follow<T: Watched>(client: Client<'_>, query: &str, all: &impl Store<T>) {
    let (namespace, kind) = (client.namespace, T::PLURAL);
    let (mut backoff, mut last_error) = (T::RETRY, None);
    // Empty while a list is needed.
    let mut version = String::new();
    loop {
        let (mut started, mut listed) = (None, None);
        let result = async {
            if version.is_empty() {
                let (reached, count) = list(client, query, all).await?;
                (version, listed) = (reached, Some(count));
            }
            let duration = client.kubernetes.with_jitter(WATCH_DURATION);
            let events = start_watch::<T>(client, query, &mut version, duration).await?;
            started = Some(Instant::now());
            all.edit(|known| known.gap.take().is_some());
            if last_error.take().is_some() {
                tracing::info!(target: log_target::KUBERNETES, %namespace, "watching Kubernetes {kind} again");
            }
            let applying = apply_events(client, all, events, &mut version);
            timeout(duration + TIMEOUT, applying).await?
        }
        .await;
        if started.is_some_and(|started| started.elapsed() >= STABLE_AFTER) {
            backoff.reset();
        }
        let mut pause = backoff.next_delay();
        if let Err(cause) = result {
            if let KubernetesError::Postponed(wait) = cause {
                pause = pause.max(wait);
            }
            let is_forbidden = matches!(cause, KubernetesError::Forbidden(_));
            let error = if is_forbidden {
                format!("{cause}, {}", T::WITHOUT_RIGHT)
            } else {
                cause.to_string()
            };
            let gap = Some(if let (Some(count), None) = (listed, started) {
                if is_forbidden {
                    pause = backoff
                        .delay(u32::MAX)
                        .max(Duration::from_secs((count / POLLED_PER_SECOND) as u64));
                }
                WatchGap::Polling
            } else if is_forbidden || matches!(cause, KubernetesError::NotFound(_)) {
                WatchGap::Denied(cause.to_string())
            } else {
                WatchGap::Failed(error.clone())
            });
            all.edit(|known| {
                if known.listed != Some(Ok(())) {
                    known.listed = Some(Err(error.clone()));
                }
                std::mem::replace(&mut known.gap, gap) != known.gap
            });
            if last_error.as_ref() != Some(&error) {
                tracing::warn!(target: log_target::KUBERNETES, %namespace, error, "cannot watch Kubernetes {kind}; keeping the known ones, and retrying");
            }
            last_error = Some(error);
        }
        sleep(client.kubernetes.with_jitter(pause)).await;
    }
}

/// Replaces the copy, and returns its resource version and its size.
async fn list<T: Watched>(
    client: Client<'_>,
    query: &str,
    all: &impl Store<T>,
) -> Result<(String, usize), KubernetesError> {
    let (mut objects, mut next) = (Vec::new(), String::new());
    for _ in 0..OBJECTS_MAX / PAGE_OBJECTS {
        let query = format!("{query}limit={PAGE_OBJECTS}{next}");
        let Page::<T> { metadata, items } = client.query(T::GROUP, T::RESOURCE, &query).await?;
        let items = items.into_iter().flatten();
        objects.extend(items.map(|it| (it.name().to_owned(), Arc::new(all.reduce(it)))));
        if metadata.r#continue.is_empty() {
            let count = objects.len();
            all.edit(|known| {
                (known.by_name, known.listed) = (BTreeMap::from_iter(objects), Some(Ok(())));
                true
            });
            return Ok((metadata.resource_version, count));
        }
        next = format!("&continue={}", encode(&metadata.r#continue));
    }
    Err(too_many(client, T::RESOURCE))
}

/// Clears `version` if the server refuses the watch.
async fn start_watch<T: Watched>(
    client: Client<'_>,
    query: &str,
    version: &mut String,
    duration: Duration,
) -> Result<Incoming, KubernetesError> {
    let query = format!(
        "{query}watch=true&allowWatchBookmarks=true&resourceVersion={}&timeoutSeconds={}",
        encode(version),
        duration.as_secs()
    );
    let request = client.request(T::GROUP, T::RESOURCE, &query);
    let response = timeout(TIMEOUT, client.send(request, Bytes::new())).await??;
    client
        .check(response.status(), T::RESOURCE)
        .inspect_err(|_| version.clear())?;
    Ok(response.into_body())
}

/// Returns when the server ends the watch. Advances `version`, and clears it if the watch cannot resume.
async fn apply_events<T: Watched>(
    client: Client<'_>,
    all: &impl Store<T>,
    body: Incoming,
    version: &mut String,
) -> Result<(), KubernetesError> {
    let mut events = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let mut count = 0;
    while count <= OBJECTS_MAX {
        let (mut line, mut limited) = (Vec::new(), (&mut events).take(RESPONSE_BYTES_MAX as u64));
        if limited.read_until(b'\n', &mut line).await? == 0 {
            return Ok(());
        }
        let previous = std::mem::take(version);
        let (event, reached) = parse_event::<T>(&line)?;
        match event {
            WatchEvent::Changed(object) => all.edit(|known| {
                let object = Arc::new(all.reduce(object));
                let has_changed = known.by_name.get(object.name()) != Some(&object);
                known.by_name.insert(object.name().to_owned(), object);
                count = known.by_name.len();
                has_changed
            }),
            WatchEvent::Deleted(object) => {
                all.edit(|known| known.by_name.remove(object.name()).is_some());
            }
            WatchEvent::Error(status) => {
                // A list would add to the load of a server that limits requests.
                if status.code == StatusCode::TOO_MANY_REQUESTS.as_u16() {
                    *version = previous;
                }
                return end_of_watch(&status);
            }
            WatchEvent::Other => {}
        }
        *version = reached;
    }
    version.clear();
    Err(too_many(client, T::RESOURCE))
}

/// Returns an event and its resource version. Reads the type first, because it decides the kind of the object.
fn parse_event<T: DeserializeOwned + Default>(
    line: &[u8],
) -> Result<(WatchEvent<T>, String), KubernetesError> {
    let head = parse::<Event<Versioned>>(line)?;
    let event = match head.r#type.as_str() {
        "ADDED" | "MODIFIED" => WatchEvent::Changed(parse::<Event<T>>(line)?.object),
        "DELETED" => WatchEvent::Deleted(parse::<Event<T>>(line)?.object),
        "ERROR" => WatchEvent::Error(parse::<Event<Status>>(line)?.object),
        _ => WatchEvent::Other,
    };
    Ok((event, head.object.metadata.resource_version))
}

fn end_of_watch(status: &Status) -> Result<(), KubernetesError> {
    if let Some(seconds) = status.details.retry_after_seconds {
        return Err(KubernetesError::postponed(seconds));
    }
    // The server no longer has all events since the list.
    if status.code == StatusCode::GONE.as_u16() {
        return Ok(());
    }
    Err(KubernetesError::Unavailable(anyhow!(
        "the API server ended the watch with the status {}",
        status.code
    )))
}

fn too_many(client: Client<'_>, resource: &str) -> KubernetesError {
    KubernetesError::Unavailable(anyhow!(
        "the namespace {} has more than {OBJECTS_MAX} {resource}: remove it from {}",
        client.namespace,
        Remedy::Namespaces.name()
    ))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    kubernetes_watch_event,
    [
        r#"{"type":"MODIFIED","object":{"metadata":{"name":"a","resourceVersion":"7"}}}"#,
        r#"{"type":"ERROR","object":{"code":429,"details":{"retryAfterSeconds":18446744073709551615}}}"#
    ],
    |line: &[u8]| {
        let event = parse_event::<BTreeMap<String, serde_json::Value>>(line);
        if let Ok((WatchEvent::Error(status), _)) = event
            && let Err(KubernetesError::Postponed(wait)) = end_of_watch(&status)
        {
            assert!((1..=60).contains(&wait.as_secs()));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_event_need_not_fit_the_watched_kind() {
        // As in a pod, `status` must be an object.
        type Object = BTreeMap<String, BTreeMap<String, String>>;
        let line = br#"{"type":"ERROR","object":{"metadata":{},"status":"Failure","code":410}}"#;
        assert!(matches!(
            parse_event::<Object>(line),
            Ok((WatchEvent::Error(Status { code: 410, .. }), _))
        ));
    }
}
