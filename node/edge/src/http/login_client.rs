//! Sends queries to login services, over connections that are reused.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http::{Request, Response, Uri};
use http_body_util::Empty;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioIo, TokioTimer};
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::http::{fetch, hop_by_hop};
use mesh_io::net::{BoxFuture, Socket, connector};
use mesh_io::throttle::Throttle;
use mesh_proxy::edge::Ingress;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::login::LoginQuery;
use super::respond::ErrorResponse;
use super::target_tls;
use crate::log_target;

/// The time for a whole answer, including the wait for a connection.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The largest body of an answer.
const BODY_BYTES_MAX: usize = 64 << 10;

/// The most concurrent queries to one URL. Unauthenticated clients cause them, and each needs a socket.
const QUERIES_MAX: usize = 128;

/// How long an unused connection can be reused.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The client of one ingress for all login services.
pub(super) struct LoginClient {
    client: Client<LoginConnector, Empty<Bytes>>,
    /// Has an entry for each configured URL that was used.
    limits: Mutex<HashMap<Uri, Arc<ServiceLimits>>>,
    executor: TrackedExecutor,
    closed: CancellationToken,
}

/// Separate for each service, so that a failing one does not affect the others.
struct ServiceLimits {
    queries: Semaphore,
    warnings: Mutex<Throttle>,
}

impl LoginClient {
    pub(super) fn new(ingress: Arc<Ingress>) -> Self {
        let closed = ingress.context.lifecycle.cut.child_token();
        let executor = TrackedExecutor::new(closed.clone());
        let client = Client::builder(executor.clone())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(QUERIES_MAX)
            .build(LoginConnector { ingress });
        Self {
            client,
            limits: Mutex::default(),
            executor,
            closed,
        }
    }

    /// Returns the answer of the service, or 503 if there is none.
    pub(super) async fn query(&self, query: &LoginQuery) -> Result<Response<Bytes>, ErrorResponse> {
        let url = &query.service.url;
        let limits = self.limits(url);
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, async {
            let _permit = limits.queries.acquire().await?;
            self.send(query).await
        });
        let (error, text) = match answer.await {
            Ok(Ok(answer)) => return Ok(answer),
            // The cause is not for unauthenticated clients.
            Ok(Err(error)) => (
                format!("{error:#}"),
                "the login service failed; the proxy's log has the cause".to_owned(),
            ),
            Err(_) => (
                format!("no answer within {ANSWER_TIMEOUT:?}"),
                format!("the login service did not answer within {ANSWER_TIMEOUT:?}"),
            ),
        };
        let mut warnings = limits.warnings.lock();
        if warnings.should_report(()) {
            let service = url.authority().map(|authority| authority.as_str());
            tracing::warn!(
                target: log_target::INGRESS,
                service,
                error,
                "the login service failed, so requests get 503; check the service and auth.forward_auth"
            );
        }
        Err(ErrorResponse::unavailable(text))
    }

    /// Closes all connections, and waits for their tasks.
    pub(super) async fn close(&self) {
        self.closed.cancel();
        self.executor.join().await;
    }

    fn limits(&self, url: &Uri) -> Arc<ServiceLimits> {
        let mut all = self.limits.lock();
        let limits = all.entry(url.clone()).or_insert_with(|| {
            Arc::new(ServiceLimits {
                queries: Semaphore::new(QUERIES_MAX),
                warnings: Mutex::new(Throttle::every(WARNING_INTERVAL)),
            })
        });
        limits.clone()
    }

    async fn send(&self, query: &LoginQuery) -> anyhow::Result<Response<Bytes>> {
        let attempt = || {
            let mut request = Request::new(Empty::new());
            request.uri_mut().clone_from(&query.service.url);
            request.headers_mut().clone_from(&query.headers);
            // After NTLM or Negotiate, the service could accept the queries of other clients on this connection.
            if hop_by_hop::authenticates_connection(&query.headers) {
                request.headers_mut().insert(
                    http::header::CONNECTION,
                    http::HeaderValue::from_static("close"),
                );
            }
            self.client.request(request)
        };
        let response = match attempt().await {
            // The service may have closed a reused connection at the same moment.
            Err(error) if !error.is_connect() => attempt().await?,
            result => result?,
        };
        let (head, body) = response.into_parts();
        ensure!(
            !head.status.is_informational() && !hop_by_hop::has_unknown_coding(&head.headers),
            "the answer has an upgrade or an unknown transfer coding"
        );
        let body = fetch::read_body(Response::new(body), BODY_BYTES_MAX)
            .await
            .with_context(|| format!("cannot read a body of at most {BODY_BYTES_MAX} bytes"))?;
        Ok(Response::from_parts(head, body))
    }
}

#[derive(Clone)]
struct LoginConnector {
    ingress: Arc<Ingress>,
}

impl LoginConnector {
    async fn connect(self, url: Uri) -> io::Result<Box<dyn Socket>> {
        let network = &self.ingress.context.env.network;
        let is_tls = url.scheme_str() == Some("https");
        let host = url.host().unwrap_or_default();
        let port = url.port_u16().unwrap_or(if is_tls { 443 } else { 80 });
        let tls = is_tls
            .then(|| target_tls::connector(&self.ingress))
            .transpose()?;
        Ok(connector::connect(&**network, &format!("{host}:{port}"), tls).await?)
    }
}

impl tower::Service<Uri> for LoginConnector {
    type Response = TokioIo<Box<dyn Socket>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        // hyper continues an attempt in the background if another connection becomes free first.
        let connecting = tokio::time::timeout(2 * ANSWER_TIMEOUT, self.clone().connect(url));
        Box::pin(async move { Ok(TokioIo::new(connecting.await??)) })
    }
}
