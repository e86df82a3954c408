//! The API server of the pod's cluster, and the credentials of the pod's service account.

use std::env;
use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bytes::Bytes;
use futures_util::future::select_ok;
use http::{HeaderMap, HeaderValue, Method, Request, Response, Uri, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::client::legacy;
use hyper_util::rt::{TokioIo, TokioTimer};
pub(super) use mesh_api::kube::SERVICE_ACCOUNT;
use mesh_config::input::read_bounded;
use mesh_io::clock::WallClock;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::net::{BoxFuture, Network, Socket, connector};
use mesh_proto::name::NodeName;
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// The largest file of the service account, in bytes.
const CREDENTIAL_BYTES_MAX: u64 = 1 << 20;

/// How long an unused connection is kept, and the most of them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_CONNECTIONS_MAX: usize = 16;

/// The time after which a read is repeated. Its connection may have been lost without a reset. Keepalives do not
/// notice that while a request is unacknowledged, and a new session must not fail because one of several servers is gone.
const FIRST_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The connections to the API server. Callers limit the time of all requests.
pub(super) struct ApiServer {
    pub(super) connector: ApiConnector,
    kept: legacy::Client<ApiConnector, Full<Bytes>>,
    /// Opens a connection for each request.
    new: legacy::Client<ApiConnector, Full<Bytes>>,
}

#[derive(Clone)]
pub(super) struct ApiConnector {
    pub(super) network: Arc<dyn Network>,
    pub(super) clock: WallClock,
}

impl ApiServer {
    pub(super) fn new(connector: ApiConnector, executor: &TrackedExecutor) -> Self {
        let client = |idle_max| {
            legacy::Client::builder(executor.clone())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_TIMEOUT)
                .pool_max_idle_per_host(idle_max)
                .build(connector.clone())
        };
        Self {
            kept: client(IDLE_CONNECTIONS_MAX),
            new: client(0),
            connector,
        }
    }

    /// Sends a request of the agent itself. Only a read, which can be repeated, uses a kept connection.
    pub(super) async fn send(
        &self,
        mut request: Request<Full<Bytes>>,
    ) -> anyhow::Result<Response<Incoming>> {
        *request.uri_mut() = format!("https://{}{}", address()?, request.uri()).parse()?;
        let headers = request.headers_mut();
        authorize(headers)?;
        headers.insert(
            header::ACCEPT,
            HeaderValue::from_static("application/json, */*"),
        );
        headers.insert(header::USER_AGENT, HeaderValue::from_static("mesh-agent"));
        let is_read = !headers.contains_key(header::UPGRADE) && request.method() == Method::GET;
        let mut attempts = Vec::new();
        if is_read {
            let mut first = self.kept.request(request.clone());
            match timeout(FIRST_READ_TIMEOUT, &mut first).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(_)) => {}
                Err(_) => attempts.push(first),
            }
        }
        attempts.push(self.new.request(request));
        select_ok(attempts)
            .await
            .map(|(response, _)| response)
            .map_err(|error| match error.source() {
                Some(cause) if error.is_connect() => anyhow!("{cause}"),
                cause => anyhow!(
                    "the request to the API server failed: {}",
                    cause.unwrap_or(&error)
                ),
            })
    }
}

impl ApiConnector {
    pub(super) async fn connect(&self) -> anyhow::Result<Box<dyn Socket>> {
        let server = address()?;
        let socket = connector::connect(&*self.network, &server, Some(tls(&self.clock)?)).await;
        let socket =
            socket.map_err(|error| anyhow!("cannot reach the API server at {server}: {error}"))?;
        // A watch only receives, so nothing else would show that the server's host is gone.
        socket.shorten_keepalive();
        Ok(socket)
    }
}

impl tower::Service<Uri> for ApiConnector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = anyhow::Error;
    type Future = BoxFuture<'static, anyhow::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut task::Context<'_>) -> Poll<anyhow::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        // The pool completes a connection also after its request has got another one.
        Box::pin(async move {
            timeout(IDLE_TIMEOUT, connector.connect())
                .await?
                .map(TokioIo::new)
        })
    }
}

/// Sets `Host`, and `Authorization` with the agent's own token. Kubernetes replaces it, so each request reads it.
pub(super) fn authorize(headers: &mut HeaderMap) -> anyhow::Result<()> {
    headers.insert(header::HOST, address()?.parse()?);
    let bearer = [b"Bearer ", credential("token")?.trim_ascii()].concat();
    let mut bearer = HeaderValue::from_bytes(&bearer)
        .with_context(|| format!("{SERVICE_ACCOUNT}/token is not a token"))?;
    bearer.set_sensitive(true);
    headers.insert(header::AUTHORIZATION, bearer);
    Ok(())
}

/// The namespace of the agent's own pod.
pub(super) fn own_namespace() -> anyhow::Result<String> {
    Ok(String::from_utf8(credential("namespace")?)?
        .trim()
        .to_owned())
}

/// Like [`own_namespace`]. If it is unknown, any `namespace` counts as the agent's own.
pub(super) fn own_namespace_or(namespace: &NodeName) -> String {
    own_namespace().unwrap_or_else(|_| namespace.to_string())
}

fn address() -> anyhow::Result<String> {
    let (host, port) = (
        variable("KUBERNETES_SERVICE_HOST")?,
        variable("KUBERNETES_SERVICE_PORT")?,
    );
    Ok(if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    })
}

fn tls(clock: &WallClock) -> anyhow::Result<TlsConnector> {
    let (pem, mut roots) = (credential("ca.crt")?, RootCertStore::empty());
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).map_while(Result::ok));
    anyhow::ensure!(
        !roots.is_empty(),
        "{SERVICE_ACCOUNT}/ca.crt has no certificate"
    );
    let config = ClientConfig::builder_with_details(certs::provider(), clock.provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}

fn variable(name: &str) -> anyhow::Result<String> {
    env::var(name).ok().with_context(|| {
        format!("{name} is not set: run the agent in a pod, or remove [kubernetes]")
    })
}

/// The files are on a tmpfs, so reading them does not block.
fn credential(name: &str) -> anyhow::Result<Vec<u8>> {
    read_bounded(&Path::new(SERVICE_ACCOUNT).join(name), CREDENTIAL_BYTES_MAX).map_err(|error| {
        let why = error.what;
        anyhow!("{SERVICE_ACCOUNT}/{name}: {why}: set automountServiceAccountToken: true for the agent's pod")
    })
}
