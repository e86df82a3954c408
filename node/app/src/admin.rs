//! The HTTP listeners of a node. Both serve health and metrics. The admin listener is for operators, and also serves
//! the admin API and its page.

mod acme;
mod agents;
mod api;
mod bundle;
mod clients;
mod deny;
mod drain;
mod error;
mod events;
mod guard;
mod intercepts;
mod log;
mod mesh;
mod node;
mod page;
mod rights;
mod shared_config;
mod state;
mod tunnels;
mod whole_mesh;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use mesh_config::{AdminListen, CommonSpec};
use mesh_io::http::serve;
pub(crate) use mesh_io::http::serve::CLOSE_GRACE;
use mesh_io::tasks::Tasks;
use mesh_os::host::ADVICE;
use mesh_proxy::{Closure, Phase, Start};
use prometheus::Registry;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub(crate) use self::api::routes as api;
use self::clients::{AdminPort, AdminSocket};
#[allow(deprecated)]
pub use self::drain::DrainAsk;
pub use self::drain::{DrainControl, DrainStateError};
pub(crate) use self::guard::AdminAuth;
use self::guard::{Guard, protect_socket};
pub(crate) use self::page::routes as page;
pub(crate) use self::state::{ApiState, Node};

const LOG_TARGET: &str = "node::admin";

/// An error that prevents a listener from starting.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// A TCP listener cannot be bound.
    #[error("cannot listen on {address} ({key}): {error}{}", port_remedy(error))]
    Bind {
        /// The configured address.
        address: SocketAddr,
        /// The config key of the address.
        key: &'static str,
        /// The error of the operating system.
        error: io::Error,
    },
    /// The Unix socket cannot be bound.
    #[error("cannot listen on unix:{path} (admin.listen): {error}")]
    Unix {
        /// The path of the socket.
        path: PathBuf,
        /// The error of the operating system.
        error: io::Error,
    },
}

fn port_remedy(error: &io::Error) -> String {
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    let remedy = ADVICE.reserved_port.filter(|_| is_denied);
    remedy.map_or_else(String::new, |remedy| format!("; {remedy}"))
}

/// The source of the state that `/readyz` reports.
#[derive(Debug, Clone)]
pub enum Readiness {
    /// A proxy is ready while it serves and is not superseded.
    Proxy {
        phase: watch::Receiver<Phase>,
        start: watch::Receiver<Start>,
        is_isolated: watch::Receiver<bool>,
        closure: watch::Receiver<Option<Closure>>,
    },
    /// An agent is ready while it has at least one connection.
    Agent(watch::Receiver<usize>),
}

impl Readiness {
    pub fn check(&self) -> Result<&'static str, &'static str> {
        match self {
            Self::Proxy {
                phase,
                start,
                closure,
                ..
            } => match *phase.borrow() {
                Phase::Joining | Phase::Serving if start.borrow().is_superseded() => {
                    Err("superseded: peers know a later start of this proxy; see `mesh status`\n")
                }
                Phase::Serving => Ok("ready\n"),
                Phase::Joining if closure.borrow().is_some() => {
                    Err("joining: the shared config may be outdated; see `mesh status`\n")
                }
                Phase::Joining => Err("joining: the agents of all peers are not known yet\n"),
                Phase::Notice | Phase::Draining => Err("draining\n"),
            },
            Self::Agent(connected) if *connected.borrow() > 0 => Ok("ready\n"),
            Self::Agent(_) => Err("not connected to any proxy; see the log for the reason\n"),
        }
    }

    /// Like [`Self::check`], and also fails while a proxy is isolated. Agents must still reach such a proxy.
    fn check_for_users(&self) -> Result<&'static str, &'static str> {
        let ready = self.check()?;
        match self {
            Self::Proxy { is_isolated, .. } if *is_isolated.borrow() => {
                Err("isolated: no peer and no agent responds\n")
            }
            Self::Proxy { .. } | Self::Agent(_) => Ok(ready),
        }
    }

    /// Whether the node may stay unready until another node changes its state.
    pub fn depends_on_other_nodes(&self) -> bool {
        match self {
            Self::Proxy { start, closure, .. } => {
                start.borrow().is_superseded()
                    || closure.borrow().is_some_and(|it| it != Closure::Starting)
            }
            Self::Agent(_) => true,
        }
    }

    /// Completes when the state may have changed. Never completes after the node has stopped.
    pub async fn changed(&mut self) {
        let changed = match self {
            Self::Proxy { phase, start, .. } => tokio::select! {
                biased;
                changed = phase.changed() => changed,
                changed = start.changed() => changed,
            },
            Self::Agent(connected) => connected.changed().await,
        };
        if changed.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Listeners that are bound, but do not serve yet.
#[derive(Debug)]
pub(crate) struct Listeners {
    metrics: Option<(TcpListener, SocketAddr)>,
    admin: Option<AdminListener>,
    default_socket: Option<AdminSocket>,
}

#[derive(Debug)]
enum AdminListener {
    Tcp(AdminPort, Guard),
    Unix(AdminSocket),
}

/// Binds the configured listeners on `runtime`.
pub(crate) async fn bind(config: &CommonSpec, runtime: &Handle) -> Result<Listeners, AdminError> {
    let _entered = runtime.enter();
    let metrics = match &config.metrics {
        Some(metrics) => Some(bind_tcp(metrics.listen, "metrics.listen")?),
        None => None,
    };
    let admin = match &config.admin {
        Some(admin) => Some(match &admin.listen {
            AdminListen::Tcp(address) => {
                let port = AdminPort::bind(*address).map_err(|error| AdminError::Bind {
                    address: *address,
                    key: "admin.listen",
                    error,
                })?;
                let guard = Guard::new(port.address, admin.auth.clone());
                AdminListener::Tcp(port, guard)
            }
            AdminListen::Unix(path) => AdminListener::Unix(bind_unix(path)?),
        }),
        None => None,
    };
    Ok(Listeners {
        metrics,
        admin,
        default_socket: None,
    })
}

fn bind_tcp(
    address: SocketAddr,
    key: &'static str,
) -> Result<(TcpListener, SocketAddr), AdminError> {
    let bind = || {
        let listener = mesh_os::net::listen_tcp(address)?;
        let bound = listener.local_addr()?;
        Ok((listener, bound))
    };
    bind().map_err(|error| AdminError::Bind {
        address,
        key,
        error,
    })
}

fn bind_unix(path: &Path) -> Result<AdminSocket, AdminError> {
    AdminSocket::bind(path).map_err(|error| AdminError::Unix {
        path: path.to_owned(),
        error: match error.kind() == io::ErrorKind::AddrInUse {
            true => error.kind().into(),
            false => error,
        },
    })
}

impl Listeners {
    /// Binds a socket that no setting asks for, so the node also runs without it.
    pub(crate) fn add_default_socket(&mut self, path: &Path, runtime: &Handle) {
        let _entered = runtime.enter();
        match AdminSocket::bind(path) {
            Ok(socket) => {
                tracing::info!(target: LOG_TARGET, path = %path.display(), "commands reach this node at its default socket");
                self.default_socket = Some(socket);
            }
            Err(error) => {
                tracing::info!(target: LOG_TARGET, path = %path.display(), %error, "cannot listen on the default socket; for commands such as `mesh status`, set admin.listen");
            }
        }
    }

    /// Whether a listener serves the API.
    pub(crate) fn has_admin(&self) -> bool {
        self.admin.is_some() || self.default_socket.is_some()
    }

    /// Whether there is a listener that serves metrics, as both do.
    pub(crate) fn has_any(&self) -> bool {
        self.metrics.is_some() || self.admin.is_some()
    }

    pub(crate) fn admin_addr(&self) -> Option<SocketAddr> {
        match &self.admin {
            Some(AdminListener::Tcp(port, _)) => Some(port.address),
            Some(AdminListener::Unix(..)) | None => None,
        }
    }

    /// Returns the authentication of the admin listener, if that uses TCP.
    pub(crate) fn auth(&self) -> Option<AdminAuth> {
        match &self.admin {
            Some(AdminListener::Tcp(_, guard)) => Some(guard.auth.clone()),
            Some(AdminListener::Unix(..)) | None => None,
        }
    }

    pub(crate) fn metrics_addr(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(|(_, address)| *address)
    }

    /// Serves until `stop` is cancelled.
    pub(crate) fn serve(
        self,
        tasks: &mut Tasks,
        runtime: &Handle,
        registry: &Registry,
        readiness: &Readiness,
        api: Router,
        stop: &CancellationToken,
    ) {
        let routes = routes(registry, readiness);
        if let Some(socket) = self.default_socket {
            let served = serve::serve(socket, protect_socket(api.clone()), stop.clone());
            tasks.spawn_on(served, runtime);
        }
        let all = routes.clone().merge(api);
        if let Some((listener, _)) = self.metrics {
            tasks.spawn_on(serve::serve(listener, routes, stop.clone()), runtime);
        }
        match self.admin {
            Some(AdminListener::Tcp(listener, guard)) => {
                let served = serve::serve(listener, guard.protect(all), stop.clone());
                tasks.spawn_on(served, runtime);
            }
            Some(AdminListener::Unix(listener)) => {
                let served = serve::serve(listener, protect_socket(all), stop.clone());
                tasks.spawn_on(served, runtime);
            }
            None => {}
        }
    }
}

/// Returns the routes of both listeners.
fn routes(registry: &Registry, readiness: &Readiness) -> Router {
    let (registry, readiness) = (registry.clone(), readiness.clone());
    let for_users = readiness.clone();
    // HAProxy checks with OPTIONS, unless its config names another method.
    let probe = MethodFilter::GET.or(MethodFilter::OPTIONS);
    Router::new()
        .route("/healthz", on(probe, async || "ok\n"))
        .route(
            "/readyz",
            on(probe, async move || health(readiness.check())),
        )
        .route(
            "/readyz/users",
            on(probe, async move || health(for_users.check_for_users())),
        )
        .route("/metrics", get(async move || metrics(&registry)))
}

fn health(checked: Result<&'static str, &'static str>) -> Response {
    match checked {
        Ok(ready) => ready.into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason).into_response(),
    }
}

fn metrics(registry: &Registry) -> Response {
    match mesh_link::observe::metrics::encode(registry) {
        Ok(text) => {
            let content_type = "text/plain; version=0.0.4; charset=utf-8";
            ([(header::CONTENT_TYPE, content_type)], text).into_response()
        }
        Err(error) => {
            tracing::error!(target: LOG_TARGET, %error, "cannot encode metrics: this is a defect of the program");
            (StatusCode::INTERNAL_SERVER_ERROR, "cannot encode metrics\n").into_response()
        }
    }
}
