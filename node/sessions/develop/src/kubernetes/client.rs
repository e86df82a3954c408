//! Sends requests to the API server, as the pod's service account.
//!
//! The crate `kube` is not used, because of its build time: see benches/NOTES.md.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use bytes::Bytes;
use http::request::Builder;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use mesh_io::http::fetch;
use mesh_proto::name::NodeName;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};

use super::KubernetesState;
use crate::remedy::Installer;

/// The time limit for a read, and for all reads of a workload together. Sessions wait 30 s.
pub(super) const TIMEOUT: Duration = Duration::from_secs(25);

/// The time limit for the start of a connection.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// The largest response, and the largest event of a watch, in bytes.
pub(super) const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// The longest `Retry-After` that is obeyed.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The longest time for which a request waits in all. If the server postpones it further, it fails at once.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// The most attempts of a request that the server postpones.
const ATTEMPTS_MAX: usize = 10;

/// The most characters of the server's message in an error.
const MESSAGE_CHARS_MAX: usize = 300;

/// A failed request. It contains nothing of an object that the server has sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum KubernetesError {
    #[error("{0} does not exist")]
    NotFound(String),
    #[error("access to {0} is forbidden: {remedy}", remedy = Installer::of_agent().restore_role())]
    Forbidden(String),
    /// Installers grant access to Secrets only on request.
    #[error("access to {object} is forbidden: {remedy}")]
    ForbiddenSecret { object: String, remedy: String },
    #[error("the API server rejects the token: check the service account of the agent's pod")]
    Unauthorized,
    #[error("the variables exceed 1 MiB: move large ones to workload.files")]
    TooLarge,
    /// The object is not offered, for this reason.
    #[error("{0}")]
    Refused(String),
    /// RBAC or an admission policy forbids a request for a pod's containers, with this message.
    #[error("the API server refuses: {0}")]
    Rejected(String),
    /// The server wants this request again only after this time.
    #[error("the API server is overloaded, or limits the agent's requests: try again later")]
    Postponed(Duration),
    /// Another attempt may succeed.
    #[error("{0:#}")]
    Unavailable(anyhow::Error),
}

impl KubernetesError {
    pub(super) fn postponed(seconds: u64) -> Self {
        Self::Postponed(pause_of(seconds))
    }

    /// Whether the server has given no answer about the object.
    pub(super) fn is_outage(&self) -> bool {
        matches!(self, Self::Unavailable(_) | Self::Postponed(_))
    }

    /// Whether another attempt to reach a pod may succeed. A pod that was removed usually gets a successor.
    pub(super) fn may_pass(&self) -> bool {
        self.is_outage() || matches!(self, Self::NotFound(_))
    }
}

impl From<io::Error> for KubernetesError {
    fn from(error: io::Error) -> Self {
        Self::Unavailable(error.into())
    }
}

impl From<Elapsed> for KubernetesError {
    fn from(_: Elapsed) -> Self {
        Self::Unavailable(anyhow!(
            "the API server did not respond in time: check the network policy of the agent's pod"
        ))
    }
}

/// Reads the objects of one namespace.
#[derive(Clone, Copy)]
pub(super) struct Client<'a> {
    pub(super) kubernetes: &'a Arc<KubernetesState>,
    pub(super) namespace: &'a NodeName,
}

impl Client<'_> {
    /// Returns an object or a list. `group` is a path such as `api/v1`, and `resource` one such as `secrets/web`.
    pub(super) async fn get<T: DeserializeOwned>(
        self,
        group: &str,
        resource: &str,
    ) -> Result<T, KubernetesError> {
        self.query(group, resource, "").await
    }

    /// Like [`Self::get`], with a query that starts with `?`.
    pub(super) async fn query<T: DeserializeOwned>(
        self,
        group: &str,
        resource: &str,
        query: &str,
    ) -> Result<T, KubernetesError> {
        let read = async {
            let response = self
                .send(self.request(group, resource, query), Bytes::new())
                .await?;
            self.check(response.status(), resource)?;
            parse(&fetch::read_body(response, RESPONSE_BYTES_MAX).await?)
        };
        timeout(TIMEOUT, read).await?
    }

    /// Fails unless a read of `resource` has succeeded.
    pub(super) fn check(self, status: StatusCode, resource: &str) -> Result<(), KubernetesError> {
        let object = format!("{resource} in the namespace {}", self.namespace);
        Err(match status {
            StatusCode::OK => return Ok(()),
            StatusCode::NOT_FOUND => KubernetesError::NotFound(object),
            StatusCode::FORBIDDEN => KubernetesError::Forbidden(object),
            StatusCode::UNAUTHORIZED => KubernetesError::Unauthorized,
            status => KubernetesError::Unavailable(anyhow!(
                "the API server returned {status} for {object}"
            )),
        })
    }

    /// Begins a `GET` request.
    pub(super) fn request(self, group: &str, resource: &str, query: &str) -> Builder {
        let namespace = self.namespace;
        Request::get(format!("/{group}/namespaces/{namespace}/{resource}{query}"))
    }

    /// See [`send`].
    pub(super) async fn send(
        self,
        request: Builder,
        body: Bytes,
    ) -> Result<Response<Incoming>, KubernetesError> {
        Box::pin(send(self.kubernetes, request, body)).await
    }
}

/// Returns the first response that does not postpone the request. Callers limit the time.
///
/// Each request waits only for its own `Retry-After`, because the server can postpone one kind of object and answer all
/// others, as it does while it fills a cache.
pub(super) async fn send(
    kubernetes: &KubernetesState,
    request: Builder,
    body: Bytes,
) -> Result<Response<Incoming>, KubernetesError> {
    let request = request.body(Full::new(body));
    let request = request.map_err(|error| KubernetesError::Unavailable(error.into()))?;
    let deadline = Instant::now() + WAIT_MAX;
    let mut attempts = 0;
    loop {
        let response = kubernetes.server.send(request.clone()).await;
        let response = response.map_err(KubernetesError::Unavailable)?;
        let Some(pause) = retry_after(&response).map(pause_of) else {
            return Ok(response);
        };
        drop(response);
        attempts += 1;
        if attempts == ATTEMPTS_MAX || Instant::now() + pause > deadline {
            return Err(KubernetesError::Postponed(pause));
        }
        sleep(kubernetes.with_jitter(pause)).await;
    }
}

fn pause_of(retry_after_seconds: u64) -> Duration {
    Duration::from_secs(retry_after_seconds.max(1)).min(PAUSE_MAX)
}

/// Returns why the server has rejected a request for a pod's containers. Only its message names the responsible policy.
pub(super) async fn refusal(response: Response<Incoming>) -> KubernetesError {
    let code = response.status();
    let body = fetch::read_body(response, RESPONSE_BYTES_MAX).await;
    let status: serde_json::Value = parse(&body.unwrap_or_default()).unwrap_or_default();
    let message = status["message"].as_str().unwrap_or(code.as_str());
    let is_by_webhook = message.starts_with("admission webhook");
    // Further lines of the server's own messages may quote the pod's variables.
    let lines = message
        .lines()
        .take(if is_by_webhook { usize::MAX } else { 1 });
    let words = Vec::from_iter(lines.flat_map(str::split_whitespace));
    let message = format!("{:.MESSAGE_CHARS_MAX$}", words.join(" "));
    match code {
        // A webhook chooses the status itself.
        _ if is_by_webhook => KubernetesError::Rejected(message),
        StatusCode::UNAUTHORIZED => KubernetesError::Unauthorized,
        StatusCode::FORBIDDEN | StatusCode::UNPROCESSABLE_ENTITY => {
            KubernetesError::Rejected(message)
        }
        _ => KubernetesError::Unavailable(anyhow!("the API server returned {code}: {message}")),
    }
}

/// Returns the seconds for which a response postpones its request. The API server never sends a date.
fn retry_after<B>(response: &Response<B>) -> Option<u64> {
    let value = response.headers().get(header::RETRY_AFTER);
    let seconds = value.and_then(|value| value.to_str().ok()?.parse().ok());
    if response.status() == StatusCode::TOO_MANY_REQUESTS {
        return seconds.or(Some(1));
    }
    seconds.filter(|_| response.status().is_server_error())
}

/// The error has only the position, because serde's message may quote a secret.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, KubernetesError> {
    // The second attempt needs several times the memory, and few responses need it.
    let parsed = serde_json::from_slice::<T>(json).or_else(|error| {
        let mut value: serde_json::Value = serde_json::from_slice(json)?;
        remove_nulls(&mut value);
        // From bytes again, so that each type has only one parser.
        serde_json::from_slice::<T>(value.to_string().as_bytes()).map_err(|_| error)
    });
    parsed.map_err(|error| {
        KubernetesError::Unavailable(anyhow!(
            "the API server sent unexpected JSON at line {}, column {}",
            error.line(),
            error.column()
        ))
    })
}

/// The server may send `null` for any empty list or map, and for an empty value of a Secret or ConfigMap.
fn remove_nulls(value: &mut serde_json::Value) {
    if let Some(items) = value.as_array_mut() {
        items.iter_mut().for_each(remove_nulls);
    }
    let Some(fields) = value.as_object_mut() else {
        return;
    };
    fields.retain(|_, field| !field.is_null());
    for (name, field) in fields {
        if matches!(name.as_str(), "data" | "binaryData")
            && let Some(data) = field.as_object_mut()
        {
            for empty in data.values_mut().filter(|it| it.is_null()) {
                *empty = "".into();
            }
        }
        remove_nulls(field);
    }
}

/// Encodes a segment of a path, or a value of a query.
pub(super) fn encode(text: &str) -> PercentEncode<'_> {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
    utf8_percent_encode(text, RESERVED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_429_and_server_errors_postpone_a_request() {
        for (status, value, expected) in [
            (429, Some("7"), Some(7)),
            (429, Some("-1"), Some(1)),
            (429, None, Some(1)),
            (503, Some("7"), Some(7)),
            (503, None, None),
            (403, Some("7"), None),
            (200, Some("7"), None),
        ] {
            let mut response = Response::builder().status(status);
            if let Some(value) = value {
                response = response.header(header::RETRY_AFTER, value);
            }
            let response = response.body(()).unwrap();
            assert_eq!(retry_after(&response), expected, "{status} {value:?}");
        }
    }
}
