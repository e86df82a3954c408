//! The client of an agent's workload API.

mod kept;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{Bytes, BytesMut};
use certs::Credentials;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use http::StatusCode;
use http_body_util::{BodyExt as _, Full};
use mesh_api::admin_api::ApiError;
use mesh_api::workload::names::NameQuery;
use mesh_api::workload::{
    ALPN, EVENTS_DURATION, FILE_BYTES_MAX, FILES_MAX, POD_FILES_MAX, SERVICE, Workload,
    WorkloadList, WorkloadName,
};
use mesh_io::http::fetch;
use mesh_io::tasks::{Tasks, or_pending};
use mesh_link::quic::TunnelStream;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_user::{DialError, Request, UserDialer};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, TlsStream};
use tokio_util::io::StreamReader;

use self::kept::KeptConnection;

/// The longest wait for the head of a response, after the dial.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest wait for the body of a response.
const BODY_TIMEOUT: Duration = Duration::from_secs(300);

/// The time for the orderly end of a stream, so that access logs do not show it as cut.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// The most services of an agent.
const SERVICES_MAX: usize = 1024;

/// The most files that are fetched at one time: on the kept connection, and with a connection for each.
const KEPT_FETCHES_MAX: usize = 32;
const SEPARATE_FETCHES_MAX: usize = 8;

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
///
/// Each stream of events opens a new `KeptConnection`, which the other requests of all clones then share. The previous
/// one serves them until the new one is ready. A request opens a connection of its own if the kept one fails, or if there is
/// none: outside a session, or with an agent of 0.6.0.
#[derive(Clone)]
pub struct WorkloadApi {
    pub dialer: UserDialer,
    /// The user at the start. Handshakes use the current credentials of `dialer`.
    pub credentials: Arc<Credentials>,
    pub agent: NodeName,
    kept: Arc<Mutex<Option<KeptConnection>>>,
    /// Run the kept connection, and earlier ones that still have requests.
    connections: Arc<Mutex<Tasks>>,
}

/// A response whose body has not been read.
struct ApiResponse {
    status: StatusCode,
    body: BoxStream<'static, io::Result<Bytes>>,
    /// Runs the connection, if it carries only this request.
    own_connection: Option<Tasks>,
}

impl WorkloadApi {
    pub fn new(dialer: UserDialer, credentials: Arc<Credentials>, agent: NodeName) -> Self {
        Self {
            dialer,
            credentials,
            agent,
            kept: Arc::default(),
            connections: Arc::new(Mutex::new(Tasks::new("connection to an agent"))),
        }
    }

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

    /// Returns how many files should be fetched at one time.
    pub(super) fn concurrent_fetches_max(&self) -> usize {
        match self.usable_connection() {
            Some(_) => KEPT_FETCHES_MAX,
            None => SEPARATE_FETCHES_MAX,
        }
    }

    /// Returns the agent's answer as a DNS message.
    pub(super) async fn resolve(&self, name: &WorkloadName, query: &NameQuery) -> Result<Bytes> {
        let query = serde_urlencoded::to_string(query)?;
        self.get(&format!("/{name}/resolve?{query}")).await
    }

    /// Sends each version of the workload after `last_id` to `updates`, until the agent ends the stream, or
    /// another request finds its connection silent.
    pub(super) async fn follow(
        &self,
        name: &WorkloadName,
        last_id: &mut String,
        updates: &mpsc::Sender<Result<Workload>>,
    ) -> Result<()> {
        let request = get_request(&format!("/{name}/events"), last_id)?;
        let started = Instant::now();
        let stream = self.dial().await?;
        let exchange = async {
            let stream = self.handshake_with(stream, &[kept::ALPN, ALPN]).await?;
            if stream.get_ref().1.alpn_protocol() != Some(kept::ALPN) {
                return Ok((send_alone(stream, request).await?, None));
            }
            let opening = started.elapsed();
            let starting =
                KeptConnection::start(Box::new(stream), opening, &mut self.connections.lock());
            let kept = starting.await?;
            *self.kept.lock() = Some(kept.clone());
            Ok((kept.send(request).await?, Some(kept)))
        };
        let (response, kept) = self.in_time(Box::pin(exchange)).await?;
        let mut response = self.successful(response).await?;
        tokio::select! {
            biased;
            read = self.read_events(&mut response, last_id, updates) => read?,
            () = or_pending(kept.as_ref().map(KeptConnection::silent)) => {}
        }
        response.close().await;
        Ok(())
    }

    async fn read_events(
        &self,
        response: &mut ApiResponse,
        last_id: &mut String,
        updates: &mpsc::Sender<Result<Workload>>,
    ) -> Result<()> {
        let mut body = StreamReader::new(&mut response.body);
        let mut id = String::new();
        loop {
            let (mut line, mut limited) = (String::new(), (&mut body).take(FILE_BYTES_MAX as u64));
            if timeout(EVENTS_DURATION + HEAD_TIMEOUT, limited.read_line(&mut line)).await?? == 0 {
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

    /// Starts TLS for one request of HTTP/1.1.
    pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> Result<TlsStream<S>> {
        self.handshake_with(stream, &[ALPN]).await
    }

    async fn handshake_with<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        protocols: &[&[u8]],
    ) -> Result<TlsStream<S>> {
        let mut tls = certs::user_to_agent_config(
            &self.dialer.credentials(),
            ALPN,
            &self.agent,
            certs::system_time(),
        )?;
        tls.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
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
        let mut response = self.successful(Box::pin(self.send(path)).await?).await?;
        let body = self.body(&mut response).await;
        response.close().await;
        body
    }

    async fn send(&self, path: &str) -> Result<ApiResponse> {
        let request = get_request(path, "")?;
        if let Some(kept) = self.usable_connection() {
            let attempt = async { Ok(kept.send_unless_silent(request.clone()).await) };
            // The request changes nothing, so it can be repeated after a failure.
            if let Ok(response) = self.in_time(attempt).await? {
                return Ok(response);
            }
        }
        let stream = self.dial().await?;
        self.in_time(async { send_alone(self.handshake(stream).await?, request).await })
            .await
    }

    fn usable_connection(&self) -> Option<KeptConnection> {
        self.kept.lock().clone().filter(KeptConnection::is_usable)
    }

    /// Limits the wait for the head of a response.
    async fn in_time<T>(&self, exchange: impl Future<Output = Result<T>>) -> Result<T> {
        timeout(HEAD_TIMEOUT, exchange)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("the request to {} failed", self.agent))
    }

    /// Turns a response of failure into its error.
    async fn successful(&self, mut response: ApiResponse) -> Result<ApiResponse> {
        let status = response.status;
        if status.is_success() {
            return Ok(response);
        }
        match serde_json::from_slice(&self.body(&mut response).await?) {
            Ok(ApiError { error }) => bail!(mesh_proto::wire::clean_message(&error)),
            Err(_) => bail!("{} responded with {status}", self.agent),
        }
    }

    async fn body(&self, response: &mut ApiResponse) -> Result<Bytes> {
        let reading = async {
            let mut body = BytesMut::new();
            while let Some(chunk) = response.body.try_next().await? {
                ensure!(
                    body.len() + chunk.len() <= FILE_BYTES_MAX,
                    "it has more than {FILE_BYTES_MAX} bytes"
                );
                body.extend_from_slice(&chunk);
            }
            Ok(body.freeze())
        };
        timeout(BODY_TIMEOUT, reading)
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("cannot read the response of {}", self.agent))
    }
}

impl ApiResponse {
    async fn close(self) {
        drop(self.body);
        if let Some(mut connection) = self.own_connection {
            connection.shutdown(CLOSE_GRACE).await;
        }
    }
}

/// Returns a request in the form of HTTP/2.
fn get_request(path: &str, last_event_id: &str) -> Result<http::Request<()>> {
    let mut request = http::Request::get(format!("https://{SERVICE}/v1/workloads{path}"));
    if !last_event_id.is_empty() {
        request = request.header("last-event-id", last_event_id);
    }
    Ok(request.body(())?)
}

/// Sends the only request of a connection, with HTTP/1.1.
async fn send_alone(
    stream: TlsStream<TunnelStream>,
    request: http::Request<()>,
) -> Result<ApiResponse> {
    let mut request = request.map(|()| Full::default());
    let path = request.uri().path_and_query().cloned();
    *request.uri_mut() = path.map(http::Uri::from).unwrap_or_default();
    request.headers_mut().insert("host", SERVICE.try_into()?);
    let (response, connection) = fetch::send(stream, request).await?;
    Ok(ApiResponse {
        status: response.status(),
        body: (response.into_data_stream().map_err(io::Error::other)).boxed(),
        own_connection: Some(connection),
    })
}
