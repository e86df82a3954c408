//! Sends `GET` requests to the API server, as the pod's service account.
//!
//! The crate `kube` is not used, because it logs a response that it cannot parse, which may be a Secret.

use std::io;
use std::time::Duration;

use anyhow::anyhow;
use http::{Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use mesh_proto::name::NodeName;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;
use tokio::time::error::Elapsed;

use super::server;
use crate::agent::AgentContext;
use crate::http::fetch;
use crate::io::tasks::Tasks;

/// The time limit to list the Services, and to read the variables of a Deployment.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);

/// The largest response, and the largest event of a watch, in bytes.
pub(super) const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// A failed request. It contains nothing of a response's body.
#[derive(Debug, thiserror::Error)]
pub(super) enum KubernetesError {
    #[error("{0} does not exist")]
    NotFound(String),
    #[error("access to {0} is forbidden: add it to the agent's Role")]
    Forbidden(String),
    #[error("the API server rejects the token: check the service account of the agent's pod")]
    Unauthorized,
    #[error("the variables exceed 1 MiB: move large ones to workload.files")]
    TooLarge,
    /// Another attempt may succeed.
    #[error("{0:#}")]
    Unavailable(anyhow::Error),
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

/// Reads the objects of one namespace. Callers limit the time.
#[derive(Clone, Copy)]
pub(super) struct Client<'a> {
    pub(super) agent: &'a AgentContext,
    pub(super) namespace: &'a NodeName,
}

impl Client<'_> {
    /// Returns an object or a list. `group` is a path such as `api/v1`, and `resource` one such as `secrets/web`.
    pub(super) async fn get<T: DeserializeOwned>(
        self,
        group: &str,
        resource: &str,
    ) -> Result<T, KubernetesError> {
        let (response, _connection) = self.open(group, resource, "").await?;
        parse(&fetch::read_body(response, RESPONSE_BYTES_MAX).await?)
    }

    /// Returns a successful response, whose body can be read until the task is dropped.
    pub(super) async fn open(
        self,
        group: &str,
        resource: &str,
        query: &str,
    ) -> Result<(Response<Incoming>, Tasks), KubernetesError> {
        let namespace = self.namespace;
        let uri = format!("/{group}/namespaces/{namespace}/{resource}{query}");
        let request = Request::get(uri)
            .body(Full::default())
            .map_err(io::Error::other)?;
        let (response, connection) = Box::pin(server::send(self.agent, request))
            .await
            .map_err(KubernetesError::Unavailable)?;
        let object = format!("{resource} in the namespace {namespace}");
        Err(match response.status() {
            StatusCode::OK => return Ok((response, connection)),
            StatusCode::NOT_FOUND => KubernetesError::NotFound(object),
            StatusCode::FORBIDDEN => KubernetesError::Forbidden(object),
            StatusCode::UNAUTHORIZED => KubernetesError::Unauthorized,
            status => KubernetesError::Unavailable(anyhow!(
                "the API server returned {status} for {object}"
            )),
        })
    }
}

/// The error has only the position, because serde's message may quote a secret.
pub(super) fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, KubernetesError> {
    serde_json::from_slice(json).map_err(|error| {
        KubernetesError::Unavailable(anyhow!(
            "the API server sent unexpected JSON at line {}, column {}",
            error.line(),
            error.column()
        ))
    })
}

/// Encodes a segment of a path, or a value of a query.
pub(super) fn encode(text: &str) -> PercentEncode<'_> {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.');
    utf8_percent_encode(text, RESERVED)
}
