//! The HTTP listeners of a node. Both serve health and metrics. The admin listener is for operators, and also serves
//! the admin API and its page.

mod acme;
mod agents;
mod api;
mod bundle;
mod clients;
mod deny;
mod discovery;
mod drain;
mod error;
mod events;
mod guard;
mod intercepts;
mod log;
mod mesh;
mod node;
mod page;
mod rebind;
mod rights;
mod shared_config;
mod state;
mod tunnels;
mod whole_mesh;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use mesh_config::{AdminListen, CommonConfig, MetricsConfig};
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
pub use self::drain::{DrainControl, DrainStateError};
use self::guard::{AdminAuth, Guard, protect_socket};
pub(crate) use self::page::routes as page;
pub(crate) use self::rebind::ListenerControl;
use self::rebind::{AdminSettings, BoundListener};
pub(crate) use self::state::{ApiState, Node};
use crate::log_target;
use crate::reload::RoleHandle;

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
    metrics: Option<MetricsListener>,
    admin: Option<AdminListener>,
    default_socket: Option<(AdminSocket, PathBuf)>,
    pub(crate) control: ListenerControl,
}

#[derive(Debug)]
struct MetricsListener(TcpListener, SocketAddr);

impl BoundListener for MetricsListener {
    fn address(&self) -> Option<SocketAddr> {
        Some(self.1)
    }
}

#[derive(Debug)]
enum AdminListener {
    Tcp(AdminPort, Guard),
    Unix(AdminSocket),
}

impl BoundListener for AdminListener {
    fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(port, _) => Some(port.address),
            Self::Unix(_) => None,
        }
    }
}

impl BoundListener for AdminSocket {
    fn address(&self) -> Option<SocketAddr> {
        None
    }
}

/// Binds the configured listeners on `runtime`.
pub(crate) async fn bind(config: &CommonConfig, runtime: &Handle) -> Result<Listeners, AdminError> {
    let _entered = runtime.enter();
    let control = ListenerControl::new(config);
    Ok(Listeners {
        metrics: bind_metrics(config.metrics.as_ref())?,
        admin: bind_admin(&control.admin.settings.now())?,
        default_socket: None,
        control,
    })
}

fn bind_metrics(config: Option<&MetricsConfig>) -> Result<Option<MetricsListener>, AdminError> {
    let Some(config) = config else {
        return Ok(None);
    };
    let (listener, address) = bind_tcp(config.listen, "metrics.listen")?;
    Ok(Some(MetricsListener(listener, address)))
}

fn bind_admin(settings: &AdminSettings) -> Result<Option<AdminListener>, AdminError> {
    let Some(admin) = &settings.config else {
        return Ok(None);
    };
    Ok(Some(match &admin.listen {
        AdminListen::Tcp(address) => {
            let port = AdminPort::bind(*address).map_err(|error| AdminError::Bind {
                address: *address,
                key: "admin.listen",
                error,
            })?;
            let mut guard = Guard::new(port.address, admin.auth.clone());
            guard.auth = settings.auth.clone();
            AdminListener::Tcp(port, guard)
        }
        AdminListen::Unix(path) => AdminListener::Unix(bind_unix(path)?),
    }))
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
                tracing::info!(target: log_target::ADMIN, path = %path.display(), "commands reach this node at its default socket");
                self.default_socket = Some((socket, path.to_owned()));
            }
            Err(error) => {
                tracing::info!(target: log_target::ADMIN, path = %path.display(), %error, "cannot listen on the default socket; for commands such as `mesh status`, set admin.listen");
            }
        }
    }

    /// Serves until `stop` is cancelled. `api` is called for each admin listener that is opened.
    pub(crate) fn serve(
        self,
        tasks: &mut Tasks,
        runtime: &Handle,
        open: OpenRoutes,
        api: impl Fn() -> Router + Send + Sync + 'static,
        node: &RoleHandle,
        stop: &CancellationToken,
    ) {
        let report_as = |key: &'static str| {
            let node = node.clone();
            move |error: Option<&str>| node.last_reload().set_listener_error(key, error)
        };
        let api = Arc::new(api);
        if let Some((socket, path)) = self.default_socket {
            let api = api.clone();
            let served = self.control.default_socket.run(
                Some(socket),
                move |listen| Ok(rebind_default_socket(&path, listen.as_ref())),
                move |socket, stop| Box::pin(serve::serve(socket, protect_socket(api()), stop)),
                |_| (),
                stop.clone(),
            );
            tasks.spawn_on(served, runtime);
        }
        let metrics = self.control.metrics.run(
            self.metrics,
            |config| bind_metrics(config.as_ref()),
            move |listener, stop| Box::pin(serve::serve(listener.0, open.metrics.clone(), stop)),
            report_as("metrics.listen"),
            stop.clone(),
        );
        tasks.spawn_on(metrics, runtime);
        let admin = self.control.admin.run(
            self.admin,
            bind_admin,
            move |listener, stop| Box::pin(listener.serve(open.admin.clone().merge(api()), stop)),
            report_as("admin.listen"),
            stop.clone(),
        );
        tasks.spawn_on(admin, runtime);
    }
}

/// The default socket gives way to a TCP listener, which may require a token, and to `admin.listen` with its own path.
fn rebind_default_socket(path: &Path, listen: Option<&AdminListen>) -> Option<AdminSocket> {
    match listen {
        Some(AdminListen::Tcp(_)) => None,
        Some(AdminListen::Unix(configured)) if configured == path => None,
        Some(AdminListen::Unix(_)) | None => AdminSocket::bind(path).ok(),
    }
}

impl AdminListener {
    async fn serve(self, all: Router, stop: CancellationToken) {
        match self {
            Self::Tcp(port, guard) => serve::serve(port, guard.protect(all), stop).await,
            Self::Unix(socket) => {
                serve::serve(socket, protect_socket(all), stop).await;
            }
        }
    }
}

/// The routes that each listener serves apart from the admin API.
pub(crate) struct OpenRoutes {
    metrics: Router,
    admin: Router,
}

impl OpenRoutes {
    pub(crate) fn new(registry: &Registry, readiness: &Readiness, node: &Node) -> Self {
        let both = routes(registry, readiness);
        Self {
            metrics: both.clone().merge(discovery::routes(node, readiness)),
            admin: both,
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
            tracing::error!(target: log_target::ADMIN, %error, "cannot encode metrics: this is a defect of the program");
            (StatusCode::INTERNAL_SERVER_ERROR, "cannot encode metrics\n").into_response()
        }
    }
}
