//! HTTP at an ingress. The kind `sites` finds the target of a request by its host name. The kind `http` takes it from
//! the path: `/client/<agent>/<http or https>/<host:port>/<path>`. Both build on `mesh_io::http`.
//!
//! | file | subject |
//! |---|---|
//! | `exchange` | one request and its response |
//! | `challenge` | the HTTP-01 challenges of ACME |
//! | `route` | authenticates a request, and finds its target |
//! | `limits` | the part of the connections that one site may take; `requests_max` and `response_timeout` |
//! | `login`, `login_client` | `forward_auth`: its headers, and the connections to login services |
//! | `sso` | `auth.sso`: the login of visitors, and their tickets |
//! | `path` | the parser for `/client/…` |
//! | `site_path` | paths of sites: ambiguous ones, and `target_path` |
//! | `webdav` | the URLs in the headers of WebDAV |
//! | `preflight` | CORS preflights, which have no credentials |
//! | `hosts` | the host names of an ingress |
//! | `headers` | conversion of headers |
//! | `caching` | keeps protected responses out of shared caches |
//! | `forwarded` | the client behind trusted proxies; `Forwarded` and `X-Forwarded-*` |
//! | `respond` | responses of the proxy itself |
//! | `page` | the form of these responses for browsers |
//! | `resets` | counts and logs malformed HTTP/2 requests |
//! | `upstream` | requests to targets, and their connections |
//! | `pool` | connections to targets that can be reused |
//! | `target_tls` | TLS with targets |
//! | `body` | forwarding of bodies |
//! | `upgrade` | forwarding after `101 Switching Protocols` |
//! | `notice` | moves clients off their connections during the notice of a drain |
//! | `revocation` | ends the open requests that are no longer allowed |
//! | `open_requests` | finds the requests that are open for long |
//! | `access` | the access log |
//! | `timing` | divides the time of a request into waiting, tunnel and application |

mod access;
mod body;
mod caching;
mod challenge;
mod exchange;
mod forwarded;
mod headers;
mod hosts;
mod limits;
mod login;
mod login_client;
mod notice;
mod open_requests;
mod page;
mod path;
mod pool;
mod preflight;
mod resets;
mod respond;
mod revocation;
mod route;
mod site_path;
mod sso;
pub(crate) mod target_tls;
#[cfg(test)]
mod tests;
mod timing;
mod upgrade;
mod upstream;
mod webdav;

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use http_body_util::Either;
use hyper::service::service_fn;
use mesh_config::IngressProtocol;
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::connection::{ConnectionState, HEAD_TIMEOUT, UserIo};
use mesh_io::http::error::HttpError;
use mesh_io::http::executor::{TrackedExecutor, abortable};
use mesh_io::http::http2::malformed;
use mesh_io::http::server::{HttpServer, preface};
use mesh_io::net::Socket;
use mesh_io::tasks::when_woken;
use mesh_proxy::edge::{
    ClientTls, ConnectionPermit, Ingress, LoginLog, Place, RequestEnd, ServeConnection,
    has_client_left, shards,
};

pub(super) use self::challenge::is_passthrough;
use self::exchange::UserConnection;
use self::login_client::LoginClient;
use self::notice::LastRequest;
use self::open_requests::OpenRequests;
use self::resets::ResetLog;
use self::sso::TicketCache;
use self::upgrade::AfterHttp;
use self::upstream::Upstream;
use crate::EdgeState;
use crate::log_target;

/// Serves HTTP on an `http` or `sites` ingress.
pub(super) struct Server {
    ingress: Arc<Ingress>,
    edge: Arc<EdgeState>,
    /// The kind of the ingress, as a label of metrics.
    kind: &'static str,
    http: HttpServer,
    login: LoginClient,
    tickets: TicketCache,
    refused_logins: LoginLog,
    resets: ResetLog,
    upstream: Upstream,
    open_requests: OpenRequests,
    half_closed: HalfClosedClients,
    executor: TrackedExecutor,
}

impl Server {
    pub(super) fn new(ingress: Arc<Ingress>, edge: Arc<EdgeState>) -> Self {
        let context = &ingress.context;
        let config = &ingress.settings().config;
        let executor = TrackedExecutor::for_threads(context.shards.count(), &context.lifecycle.cut);
        let is_sites = matches!(config.protocol, IngressProtocol::Sites { .. });
        let kind = if is_sites { "sites" } else { "http" };
        Self {
            kind,
            refused_logins: LoginLog::new(kind),
            resets: ResetLog::new(),
            http: HttpServer::new(executor.clone()),
            login: LoginClient::new(ingress.clone()),
            tickets: TicketCache::default(),
            upstream: Upstream::new(ingress.clone(), executor.clone()),
            open_requests: OpenRequests::new(context.shards.clone()),
            half_closed: HalfClosedClients::default(),
            executor,
            ingress,
            edge,
        }
    }

    /// Serves a connection after its TLS handshake, if it has one.
    pub(super) async fn serve_accepted(
        self: Arc<Self>,
        mut socket: Box<dyn Socket>,
        local: SocketAddr,
        tls: ClientTls,
        place: Option<&Arc<Place>>,
    ) {
        let peer = socket.peer_addr();
        let preface = tokio::select! {
            biased;
            () = self.ingress.leaving() => return,
            preface = tokio::time::timeout(HEAD_TIMEOUT, preface(&mut *socket)) => preface,
        };
        match preface {
            Ok(Ok(Some((first, is_http2)))) => {
                let state = ConnectionState::new(!is_http2);
                let user = Arc::new(UserConnection::new(state.clone(), local, peer, tls, place));
                let served = Box::pin(abortable(
                    self.serve_requests(UserIo::new(socket, first, state), user.clone()),
                ));
                tokio::select! {
                    // A denied certificate must not get its first request through.
                    biased;
                    why = when_woken(self.revoked(&user)) => {
                        tracing::warn!(target: log_target::INGRESS, listen = %self.ingress.address, ?peer, why, "ended a connection of a user");
                    }
                    () = served => {}
                }
            }
            // Health checks connect without sending anything.
            Ok(Ok(None)) => {}
            Ok(Err(error)) => {
                tracing::debug!(target: log_target::INGRESS, listen = %self.ingress.address, ?peer, %error, "a connection of a user failed");
            }
            Err(_) => {
                tracing::debug!(target: log_target::INGRESS, listen = %self.ingress.address, ?peer, "a user connected and sent no request");
            }
        }
    }

    /// Completes with the reason when the user's certificate no longer permits the open requests.
    async fn revoked(&self, user: &UserConnection) -> String {
        let settings = &self.ingress.context.settings;
        let expired = async {
            user.uses_kube.cancelled().await;
            settings.kube_access_expired(user.tls.not_after).await
        };
        tokio::select! {
            biased;
            why = self.ingress.revoked(&user.tls, || Ok(())), if user.tls.certificate().is_some() => why,
            why = expired, if user.tls.not_after.is_some() => why,
            else => std::future::pending().await,
        }
    }

    async fn serve_requests(self: &Arc<Self>, io: UserIo, user: Arc<UserConnection>) {
        let is_http2 = !user.state.is_http1();
        let leaving = async {
            tokio::select! {
                biased;
                () = user.closing.cancelled() => {}
                () = self.ingress.leaving() => {}
                () = self.idle_while_nearly_full(&user) => {}
                () = notice::begins(&self.ingress.context.lifecycle, &user) => {}
            }
        };
        let served = self
            .http
            .serve(io, self.service(&user), when_woken(leaving));
        let served = malformed::watch(served, |part| {
            self.resets.record(&self.ingress, user.peer, part);
        });
        let displaced = self
            .half_closed
            .displaced(&user.state, || user.slots.application());
        let served = tokio::select! {
            biased;
            served = served => served,
            () = when_woken(displaced), if !is_http2 => return,
        };
        if let Err(error) = served {
            self.log_failure(&user, &error);
        }
        match user.take_upgrade() {
            Some(AfterHttp::Target(upgrade)) => upgrade.forward(&user.state).await,
            Some(AfterHttp::Node(request)) => {
                upgrade::hand_over(request, &user.state, &self.ingress.context.websocket).await;
            }
            None => {}
        }
    }

    fn service(
        self: &Arc<Self>,
        user: &Arc<UserConnection>,
    ) -> impl hyper::service::Service<
        http::Request<ReceivedBody>,
        Response = http::Response<Either<body::ResponseBody, String>>,
        Error = h2::Error,
        Future: Send + 'static,
    > + Send
    + use<> {
        let (server, user) = (self.clone(), user.clone());
        service_fn(move |mut request| {
            let (server, user) = (server.clone(), user.clone());
            shards::in_connection(pin_in_place(|| async move {
                // A client can delay the end of its connection, and a removed ingress gets no new `auth`.
                if server.ingress.removed.is_cancelled() {
                    return Err(h2::Error::from(h2::Reason::REFUSED_STREAM));
                }
                let last = LastRequest::of(&request);
                let lifecycle = &server.ingress.context.lifecycle;
                let mut response = match server.answer_node(&user, &mut request) {
                    Some(response) => response.map(Either::Right),
                    None => {
                        notice::enter(lifecycle, &user).await;
                        server.answer(&user, request).await?.map(Either::Left)
                    }
                };
                if lifecycle.phase().is_leaving() || user.work.initialized() {
                    last.close_after(&mut response, &user);
                }
                Ok(response)
            }))
        })
    }

    /// Logs a connection that ended with an error, and counts a request that hyper rejected.
    fn log_failure(&self, user: &UserConnection, error: &HttpError) {
        if let HttpError::Http1(error) = error
            && error.is_parse()
        {
            // hyper has sent the response itself.
            let status = if error.is_parse_too_large() { 431 } else { 400 };
            let metrics = &self.ingress.context.env.metrics;
            metrics.http_request(self.kind, RequestEnd::Status(status));
        }
        tracing::debug!(target: log_target::INGRESS, listen = %self.ingress.address, peer = ?user.peer, %error, "a connection of a user failed");
    }
}

/// Like [`Box::pin`], for the large futures of each request. It allocates first, so that the compiler can build the future
/// in its place. Each caller that awaits a future without a box would copy it.
fn pin_in_place<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), create()))
}

impl ServeConnection for Server {
    const ALPN: &[&[u8]] = &[b"h2", b"http/1.1"];

    async fn serve(self: Arc<Self>, socket: Box<dyn Socket>, permit: ConnectionPermit) {
        let peer = socket.peer_addr();
        let (socket, tls) = match self.ingress.accept_tls(socket).await {
            Ok(accepted) => accepted,
            Err(error) if has_client_left(&error) => return,
            Err(error) => {
                tracing::info!(target: log_target::INGRESS, listen = %self.ingress.address, ?peer, %error, "TLS with a user failed");
                return;
            }
        };
        self.serve_accepted(socket, permit.local(), tls, None).await;
    }

    async fn background(self: Arc<Self>) {
        let mut watching = std::pin::pin!(self.open_requests.watch(&self.ingress));
        tokio::select! {
            () = self.ingress.leaving() => {}
            () = self.upstream.sweep() => {}
            never = &mut watching => match never {},
        }
        self.upstream.close();
        match watching.await {}
    }

    async fn finish(self: Arc<Self>) {
        self.upstream.close();
        self.executor.join().await;
        self.login.close().await;
    }
}
