//! The client of an agent's workload API.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::Bytes;
use certs::Credentials;
use futures_util::TryStreamExt as _;
use http::Response;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use mesh_api::admin_api::ApiError;
use mesh_api::workload::names::NameQuery;
use mesh_api::workload::{
    ALPN, EVENTS_DURATION, FILE_BYTES_MAX, FILES_MAX, POD_FILES_MAX, SERVICE, Workload,
    WorkloadList, WorkloadName,
};
use mesh_io::http::fetch;
use mesh_io::tasks::Tasks;
use mesh_link::quic::TunnelStream;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_user::{DialError, Request, UserDialer};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::io::StreamReader;

/// The longest wait for the head of a response, after the dial.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest wait for the body of a response.
const BODY_TIMEOUT: Duration = Duration::from_secs(300);

/// The time for the orderly end of a stream, so that access logs do not show it as cut.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// The most services of an agent.
const SERVICES_MAX: usize = 1024;

/// A failed request, with its message for the developer.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ApiFailure {
    /// Another attempt would fail too.
    #[error("{0}")]
    Final(String),
    #[error("{0}")]
    Temporary(String),
}

/// The workload API of one agent.
#[derive(Clone)]
pub struct WorkloadApi {
    pub dialer: UserDialer,
    /// The user at the start. Handshakes use the current credentials of `dialer`.
    pub credentials: Arc<Credentials>,
    pub agent: NodeName,
}

impl WorkloadApi {
    /// Returns the workloads that the user may use.
    pub async fn list(&self) -> Result<Vec<ServiceName>> {
        let list: WorkloadList = serde_json::from_slice(&self.get("").await?)?;
        Ok(list.workloads)
    }

    pub async fn workload(&self, name: &WorkloadName) -> Result<Workload> {
        self.parse(&self.get(&format!("/{name}")).await?)
    }

    pub(super) async fn file(&self, name: &WorkloadName, path: &Path) -> Result<Bytes> {
        let query = serde_urlencoded::to_string([("path", path)])?;
        self.get(&format!("/{name}/file?{query}")).await
    }

    /// Returns the agent's answer as a DNS message.
    pub(super) async fn resolve(&self, name: &WorkloadName, query: &NameQuery) -> Result<Bytes> {
        let query = serde_urlencoded::to_string(query)?;
        self.get(&format!("/{name}/resolve?{query}")).await
    }

    /// Sends each version of the workload after `last_id` to `updates`, until the agent ends the stream.
    pub(super) async fn follow(
        &self,
        name: &WorkloadName,
        last_id: &mut String,
        updates: &mpsc::Sender<Result<Workload>>,
    ) -> Result<()> {
        let (response, mut connection) = self.send(&format!("/{name}/events"), last_id).await?;
        let mut body = StreamReader::new(response.into_data_stream().map_err(io::Error::other));
        let mut id = String::new();
        loop {
            let (mut line, mut limited) = (String::new(), (&mut body).take(FILE_BYTES_MAX as u64));
            if timeout(EVENTS_DURATION + HEAD_TIMEOUT, limited.read_line(&mut line)).await?? == 0 {
                connection.shutdown(CLOSE_GRACE).await;
                return Ok(());
            }
            if let Some(value) = line.strip_prefix("id:") {
                id = value.trim().to_owned();
            } else if let Some(data) = line.strip_prefix("data:") {
                // Fails when the session ends.
                let _ = updates.send(Ok(self.parse(data.as_bytes())?)).await;
                last_id.clone_from(&id);
            }
        }
    }

    /// Returns the dial of a service of the agent.
    pub(super) fn dial_request(&self, service: ServiceName) -> Result<Request> {
        Ok(Request {
            agent: self.agent.as_str().parse()?,
            target: Target::Service(service),
        })
    }

    /// Opens a stream to the API, which needs [`Self::handshake`] next.
    pub(super) async fn dial(&self) -> Result<TunnelStream, ApiFailure> {
        let request = SERVICE
            .parse()
            .map_err(anyhow::Error::from)
            .and_then(|service| self.dial_request(service))
            .map_err(|error| ApiFailure::Final(error.to_string()))?;
        match self.dialer.dial(&request, None).await {
            Ok(stream) => Ok(stream),
            Err(DialError::Refused {
                reason: Reason::BadTarget,
                ..
            }) => Err(ApiFailure::Final(format!(
                "{} offers no workloads: add a [[workload]] section to its config, or upgrade it; \
                 in Kubernetes, use the Helm value agent.develop or the option --develop of `mesh kube install`",
                self.agent
            ))),
            Err(error) => Err(ApiFailure::Temporary(error.to_string())),
        }
    }

    pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> Result<TlsStream<S>> {
        let tls = certs::user_to_agent_config(
            &self.dialer.credentials(),
            ALPN,
            &self.agent,
            certs::system_time(),
        )?;
        let connector = TlsConnector::from(Arc::new(tls));
        Ok(connector.connect(SERVICE.try_into()?, stream).await?.into())
    }

    fn parse(&self, json: &[u8]) -> Result<Workload> {
        let agent = &self.agent;
        // The parser's error could quote a secret.
        let mut workload: Workload = serde_json::from_slice(json)
            .map_err(|_| anyhow!("cannot parse the workload from {agent}: upgrade this program"))?;
        workload
            .file_versions
            .extend(std::mem::take(&mut workload.account_files));
        ensure!(
            workload.all_services().count() <= SERVICES_MAX && workload.files.len() <= FILES_MAX,
            "{agent} sent more than {SERVICES_MAX} services or {FILES_MAX} files"
        );
        ensure!(
            workload.file_versions.len() <= POD_FILES_MAX,
            "{agent} sent more than {POD_FILES_MAX} files of a pod"
        );
        Ok(workload)
    }

    async fn get(&self, path: &str) -> Result<Bytes> {
        let (response, mut connection) = self.send(path, "").await?;
        let body = self.body(response).await;
        connection.shutdown(CLOSE_GRACE).await;
        body
    }

    async fn body(&self, response: Response<Incoming>) -> Result<Bytes> {
        let body = timeout(BODY_TIMEOUT, fetch::read_body(response, FILE_BYTES_MAX)).await;
        body.unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("cannot read the response of {}", self.agent))
    }

    /// Returns a successful response.
    async fn send(&self, path: &str, last_event_id: &str) -> Result<(Response<Incoming>, Tasks)> {
        let agent = &self.agent;
        let stream = self.dial().await?;
        let mut request =
            http::Request::get(format!("/v1/workloads{path}")).header("host", SERVICE);
        if !last_event_id.is_empty() {
            request = request.header("last-event-id", last_event_id);
        }
        let exchange = async {
            let stream = self.handshake(stream).await?;
            anyhow::Ok(fetch::send(stream, request.body(Full::default())?).await?)
        };
        let (response, connection) = timeout(HEAD_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("the request to {agent} failed"))?;
        let status = response.status();
        if status.is_success() {
            return Ok((response, connection));
        }
        match serde_json::from_slice(&self.body(response).await?) {
            Ok(ApiError { error }) => bail!(mesh_proto::wire::clean_message(&error)),
            Err(_) => bail!("{agent} responded with {status}"),
        }
    }
}
