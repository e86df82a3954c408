//! `service:sso`: the signer issues certificates to people and jobs that an OpenID Connect provider vouches for.
//!
//! Anyone on the internet can reach this service through its site. It therefore has routes and limits of its own, and
//! keeps no state of a login. [`mesh_api::sso`] describes the exchange.
//!
//! | file | contents |
//! |---|---|
//! | `routes.rs` | the requests inside TLS |
//! | `web.rs` | the requests of proxies, for logins at sites |
//! | `login.rs` | what both share: from a proof to a user, the deny list and the audit log |
//! | `registration.rs` | the two clients at the provider |
//! | `provider.rs`, `cache.rs` | requests to a provider; its addresses and keys |
//! | `client_check.rs` | whether the provider accepts the client secrets |
//! | `token.rs` | the checks of issuer, audience and times |
//! | `rules.rs` | the name and the groups that claims yield |
//! | `ssh.rs` | the ssh certificate of a login |
//! | `limits.rs` | the limits of a client's address |

mod cache;
mod client_check;
mod limits;
mod login;
mod provider;
mod registration;
mod routes;
mod rules;
mod ssh;
mod token;
pub(super) mod web;

use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse as _, Response};
use certs::{Authority, Validity};
use http::header::{CACHE_CONTROL, CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use http::{HeaderValue, Method, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use mesh_agent::extension::{Accepted, RequestError, Service, StreamServer};
use mesh_api::sso::{self, ClusterDocument};
use mesh_config::AgentSpec;
use mesh_io::clock::WallClock;
use mesh_io::net::BoxFuture;
use mesh_io::net::websocket::{self, Role};
use mesh_link::quic::TunnelStream;
use mesh_pool::PoolContext;
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::name::ServiceName;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::{Dial, Refused};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use self::cache::ProviderCache;
use self::client_check::ClientCheck;
pub(crate) use self::client_check::run as check_client;
use self::limits::{Client, ClientLimits, ClientPermit};
use self::login::Caller;
pub use self::provider::{CheckedProvider, check as check_provider};
use self::registration::ClientKind;
pub(super) use self::rules::name_of_address;
use crate::SignerContext;
use crate::log_target;

/// The most connections at one time.
const CONNECTIONS_MAX: usize = 512;

/// The time limit for the upgrade and the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a client may keep its connection after the answer.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// The largest head of a request, in bytes.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// The age at which the certificate of the TLS server is replaced, in seconds. It is valid for a day.
const SERVER_CERTIFICATE_SECS: u64 = 3600;

/// Why a login has failed. The text is for both the person and the log.
#[derive(Debug, Clone, PartialEq, Eq)]
enum LoginError {
    Malformed(String),
    Refused(String),
    /// The provider is down, slow or configured wrongly.
    Provider(String),
    Internal(String),
}

/// The state of single sign-on. `service:renew` uses it too, for the logins at sites.
#[derive(Debug)]
pub(crate) struct SsoService {
    authority: Arc<Authority>,
    connections: Semaphore,
    /// One for each [`ClientKind`], so that failures at sites do not block `mesh login`.
    limits: [ClientLimits; 2],
    providers: ProviderCache,
    client_check: ClientCheck,
    /// With the time of its creation, in Unix seconds.
    tls: Mutex<Option<(u64, Arc<ServerConfig>)>>,
}

/// `service:sso`, as the agent sees it. It is offered while the config has `[sso]`.
#[derive(Debug)]
pub(crate) struct SsoEndpoint {
    pub(crate) agent: Arc<SignerContext>,
    pub(crate) service: Arc<SsoService>,
}

impl Service for SsoEndpoint {
    fn offers(&self, target: &Target) -> bool {
        matches!(target, Target::Service(name) if name.as_str() == sso::SERVICE)
            && self.is_enabled()
    }

    fn accept(&self, _: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        let permit = self.service.connections.try_acquire().map_err(|_| {
            let why = "the signer serves too many logins; try again later";
            Refused::new(Reason::Overloaded, why)
        })?;
        Ok(Some(Accepted::Stream(self, Some(permit))))
    }

    fn announced_name(&self) -> Option<ServiceName> {
        sso::SERVICE.parse().ok().filter(|_| self.is_enabled())
    }

    fn on_started(&self) {
        self.log_registration(None, &self.agent.config());
    }

    fn on_reload(&self, new: &AgentSpec) {
        let old = self.agent.config();
        warn_of_renaming(&old, new);
        self.log_registration(Some(&old), new);
    }
}

impl StreamServer for SsoEndpoint {
    /// Serves one request of the site, and the request inside it if that is an upgrade.
    fn serve<'a>(
        &'a self,
        dial: &Dial,
        _: &ProxyConnectionHandle,
        mut stream: TunnelStream,
        permit: Option<SemaphorePermit<'a>>,
    ) -> BoxFuture<'a, ()> {
        let principal = dial.principal.clone();
        Box::pin(async move {
            let _permit = permit;
            let exchange = self.exchange(&principal, &mut stream);
            if let Ok(Err(error)) = timeout(sso::EXCHANGE_TIMEOUT, exchange).await {
                tracing::debug!(target: log_target::SIGNER, %error, "a connection of a login failed");
            }
        })
    }
}

/// Replaces [`SsoEndpoint`] at an agent that is not a signer. It offers nothing, and only warns about `[sso]`.
#[derive(Debug)]
pub(crate) struct IgnoredSso(pub(crate) Arc<PoolContext>);

impl Service for IgnoredSso {
    fn offers(&self, _: &Target) -> bool {
        false
    }

    fn accept(&self, _: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        Ok(None)
    }

    fn on_started(&self) {
        if self.0.config().keys.sso.is_enabled() {
            tracing::warn!(
                target: log_target::SIGNER,
                "[sso] has no effect, because this agent is no signer: move it to the config of `mesh certs serve`"
            );
        }
    }
}

/// Warns if a reload from `old` to `new` gives people other names.
fn warn_of_renaming(old: &AgentSpec, new: &AgentSpec) {
    if let Some(key) = old.keys.sso.renaming_key(&new.keys.sso) {
        let why = format!("{key} {}", sso::RENAMES_PEOPLE);
        tracing::warn!(target: log_target::SIGNER, why, "people get other names at their next login");
    }
}

impl SsoService {
    pub(super) fn new(authority: Arc<Authority>) -> Arc<Self> {
        Arc::new(Self {
            authority,
            connections: Semaphore::new(CONNECTIONS_MAX),
            limits: [ClientKind::Native, ClientKind::Web].map(ClientLimits::new),
            providers: ProviderCache::default(),
            client_check: ClientCheck::default(),
            tls: Mutex::new(None),
        })
    }

    fn tls(&self, clock: &WallClock) -> Result<TlsAcceptor, String> {
        let now = clock.unix_seconds();
        let mut current = self.tls.lock();
        if let Some((created, config)) = &*current
            && now.abs_diff(*created) < SERVER_CERTIFICATE_SECS
        {
            return Ok(config.clone().into());
        }
        let validity =
            Validity::starting(clock.tls_time(), 1).map_err(|error| error.to_string())?;
        let config = certs::sso::server_config(&self.authority, &validity);
        let config = Arc::new(config.map_err(|error| error.to_string())?);
        *current = Some((now, config.clone()));
        Ok(config.into())
    }

    /// Answers the request that the site forwards. An upgrade also returns what its connection needs.
    fn answer(
        &self,
        agent: &SignerContext,
        principal: &Principal,
        request: &Request<Incoming>,
    ) -> Result<(Response, Option<Upgrade>), RequestError> {
        if request.method() != Method::GET {
            let why = "this address is for `mesh login`".to_owned();
            return Err(RequestError(StatusCode::METHOD_NOT_ALLOWED, why));
        }
        let permit = self.limits[ClientKind::Native as usize]
            .admit(Client::of(principal, request.headers()))?;
        let headers = request.headers();
        let is_websocket = |name: &HeaderValue| name.as_bytes().eq_ignore_ascii_case(b"websocket");
        let key = headers.get(SEC_WEBSOCKET_KEY);
        let Some(key) = key.filter(|_| headers.get(UPGRADE).is_some_and(is_websocket)) else {
            let document = Json(ClusterDocument {
                cluster: self.authority.cluster().clone(),
                ca: self.authority.certificates_pem(),
            });
            return Ok((document.into_response(), None));
        };
        let tls = self.tls(&agent.pool.clock);
        let tls = tls.map_err(|why| RequestError(StatusCode::INTERNAL_SERVER_ERROR, why))?;
        let accept = websocket::derive_accept_key(key.as_bytes());
        let headers = [
            (CONNECTION, "upgrade"),
            (UPGRADE, "websocket"),
            (SEC_WEBSOCKET_ACCEPT, &accept),
        ];
        let response = (StatusCode::SWITCHING_PROTOCOLS, headers).into_response();
        Ok((response, Some(Upgrade { tls, permit })))
    }
}

struct Upgrade {
    tls: TlsAcceptor,
    permit: ClientPermit,
}

impl SsoEndpoint {
    /// Logs what the operator must register at the provider and give to jobs, unless `old` had the same values.
    fn log_registration(&self, old: Option<&AgentSpec>, new: &AgentSpec) {
        let pin = certs::sso::pin(&self.service.authority);
        let redirect_of = |spec: &AgentSpec| {
            let keys = &spec.keys.sso;
            keys.is_enabled().then(|| keys.redirect.address(&pin))
        };
        if let Some(redirect) = redirect_of(new)
            && old.and_then(redirect_of).as_ref() != Some(&redirect)
        {
            tracing::info!(target: log_target::SIGNER, redirect, ca = %pin, "single sign-on is enabled");
        }
    }

    fn is_enabled(&self) -> bool {
        self.agent.config().keys.sso.is_enabled()
    }

    async fn exchange(
        &self,
        principal: &Principal,
        stream: &mut TunnelStream,
    ) -> anyhow::Result<()> {
        let mut options = http1::Builder::new();
        options.half_close(true).max_buf_size(HEAD_BYTES_MAX);
        let handshake = async {
            let upgrade = Mutex::new(None);
            let service = service_fn(|request| {
                let answer = self.service.answer(&self.agent, principal, &request);
                let (mut response, granted) =
                    answer.unwrap_or_else(|error| (error.into_response(), None));
                let headers = response.headers_mut();
                headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
                if granted.is_none() {
                    headers.insert(CONNECTION, HeaderValue::from_static("close"));
                }
                *upgrade.lock() = granted;
                ready(Ok::<_, Infallible>(response))
            });
            // The client sends nothing before the response, so hyper has read no byte of the handshake.
            let outer = options.serve_connection(TokioIo::new(&mut *stream), service);
            outer.without_shutdown().await?;
            let Some(Upgrade { tls, permit }) = upgrade.into_inner() else {
                return anyhow::Ok(None);
            };
            let bytes = websocket::byte_stream(Box::new(&mut *stream), Role::Server).await;
            Ok(Some((tls.accept(bytes).await?, permit)))
        };
        let Some((tls, permit)) = timeout(HANDSHAKE_TIMEOUT, handshake).await?? else {
            stream.shutdown().await?;
            // The proxy's end follows. Without it, the stream would count as cut.
            return wait_for_end(stream).await;
        };
        let routes = TowerToHyperService::new(routes::router(Caller {
            agent: self.agent.clone(),
            service: self.service.clone(),
            client: permit.client().clone(),
        }));
        let service = service_fn(move |request: Request<Incoming>| Box::pin(routes.call(request)));
        options.keep_alive(false);
        let inner = options.serve_connection(TokioIo::new(tls), service);
        inner.without_shutdown().await?;
        // The client must end first, or it gets a reset. After a regular end, the proxy would wait for it without a limit,
        // and a few clients could keep all connections of the site.
        wait_for_end(stream).await?;
        Ok(stream.shutdown().await?)
    }
}

async fn wait_for_end(stream: &mut TunnelStream) -> anyhow::Result<()> {
    timeout(END_TIMEOUT, tokio::io::copy(stream, &mut tokio::io::sink())).await??;
    Ok(())
}
