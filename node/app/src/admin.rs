//! The HTTP listeners of a node. Both serve health and metrics. The admin listener is for operators, and also serves
//! the admin API and its page.

mod drain;
mod rebind;

// The admin API and its page.
cfg_select! {
    feature = "proxy" => {
        mod acme;
        mod agents;
        mod api;
        mod bundle;
        mod clients;
        mod deny;
        mod discovery;
        mod error;
        mod events;
        mod guard;
        mod intercepts;
        mod log;
        mod mesh;
        mod node;
        mod page;
        mod rights;
        mod server;
        mod shared_config;
        mod state;
        mod tunnels;
        mod whole_mesh;

        pub(crate) use self::server::ApiServer;
        use mesh_proxy::{Closure, Phase, Start};
    }
    _ => {}
}

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use axum::Router;
use axum::extract::RawQuery;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, get, on};
use mesh_api::admin_api::{Problem, Status};
use mesh_config::MetricsConfig;
use mesh_io::http::serve;
pub(crate) use mesh_io::http::serve::CLOSE_GRACE;
use mesh_io::tasks::Tasks;
use mesh_os::host::ADVICE;
use prometheus::Registry;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;

pub use self::drain::{DrainControl, DrainStateError};
use self::rebind::BoundListener;
pub(crate) use self::rebind::ListenerControl;
use crate::bound::{BoundNode, Role};
use crate::log_target;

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
    #[cfg(feature = "proxy")]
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
    pub(crate) fn of(role: &Role) -> Self {
        match role {
            #[cfg(feature = "proxy")]
            Role::Proxy(proxy) => Self::Proxy {
                phase: proxy.readiness(),
                start: proxy.starts(),
                is_isolated: proxy.isolation(),
                closure: proxy.closures(),
            },
            Role::Agent(agent) => Self::Agent(agent.connected()),
        }
    }

    pub fn check(&self) -> Result<&'static str, &'static str> {
        match self {
            #[cfg(feature = "proxy")]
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

    /// Like [`Self::check`], but a drain alone does not fail it. Kubernetes drops the UDP flows of a pod that is not
    /// ready, and the agents of a draining proxy need theirs until they have moved.
    fn check_excluding_drain(&self) -> Result<&'static str, &'static str> {
        match self {
            #[cfg(feature = "proxy")]
            Self::Proxy {
                phase,
                start,
                closure,
                ..
            } => {
                let is_draining = matches!(*phase.borrow(), Phase::Notice | Phase::Draining);
                if is_draining && !start.borrow().is_superseded() && closure.borrow().is_none() {
                    Ok("draining\n")
                } else {
                    self.check()
                }
            }
            Self::Agent(_) => self.check(),
        }
    }

    /// Like [`Self::check`], and also fails while a proxy is isolated. Agents must still reach such a proxy.
    fn check_for_users(&self) -> Result<&'static str, &'static str> {
        let ready = self.check()?;
        match self {
            #[cfg(feature = "proxy")]
            Self::Proxy { is_isolated, .. } if *is_isolated.borrow() => {
                Err("isolated: no peer and no agent responds\n")
            }
            #[cfg(feature = "proxy")]
            Self::Proxy { .. } => Ok(ready),
            Self::Agent(_) => Ok(ready),
        }
    }

    /// Whether the node may stay unready until another node changes its state.
    pub fn depends_on_other_nodes(&self) -> bool {
        match self {
            #[cfg(feature = "proxy")]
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
            #[cfg(feature = "proxy")]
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

/// The node that the listeners report on.
#[derive(Debug, Clone)]
pub(crate) enum Node {
    #[cfg(feature = "proxy")]
    Proxy(mesh_proxy::ProxyReporter),
    Agent(mesh_agent::AgentReporter),
}

impl Node {
    pub(crate) fn of(role: &Role) -> Self {
        match role {
            #[cfg(feature = "proxy")]
            Role::Proxy(proxy) => Self::Proxy(proxy.reporter()),
            Role::Agent(agent) => Self::Agent(agent.reporter()),
        }
    }

    /// Returns the state of the node, with its problems.
    pub(crate) fn status(&self) -> Status {
        match self {
            #[cfg(feature = "proxy")]
            Self::Proxy(proxy) => proxy.status(),
            Self::Agent(agent) => agent.status(),
        }
    }

    /// Returns the current problems, the most severe first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        match self {
            #[cfg(feature = "proxy")]
            Self::Proxy(proxy) => proxy.problems(),
            Self::Agent(agent) => agent.problems(),
        }
    }
}

/// The metrics listener, which is bound if the config has one, but does not serve yet.
#[derive(Debug)]
pub(crate) struct MetricsServer(Option<MetricsListener>);

impl MetricsServer {
    pub(crate) fn bind(control: &ListenerControl, runtime: &Handle) -> Result<Self, AdminError> {
        let _entered = runtime.enter();
        let config = control.metrics.settings.now();
        Ok(Self(bind_metrics(Option::as_ref(&config))?))
    }

    /// Serves until the node stops its servers.
    pub(crate) fn serve(self, bound: &BoundNode, tasks: &mut Tasks, runtime: &Handle) {
        let routes = open_routes(&bound.registry, &bound.readiness);
        #[cfg(feature = "proxy")]
        let routes = routes.merge(discovery::routes(&Node::of(&bound.role), &bound.readiness));
        let served = bound.reload.listeners.metrics.clone().run(
            self.0,
            |config| bind_metrics(config.as_ref()),
            move |listener, stop| Box::pin(serve::serve(listener.0, routes.clone(), stop)),
            report_as(bound, "metrics.listen"),
            bound.stop_servers.clone(),
        );
        tasks.spawn_on(served, runtime);
    }
}

/// Returns the function that reports whether the listener of `key` is bound.
fn report_as(bound: &BoundNode, key: &'static str) -> impl Fn(Option<&str>) + use<> {
    let node = bound.reload.role.clone();
    move |error| node.last_reload().set_listener_error(key, error)
}

#[derive(Debug)]
struct MetricsListener(TcpListener, SocketAddr);

impl BoundListener for MetricsListener {
    fn address(&self) -> Option<SocketAddr> {
        Some(self.1)
    }
}

fn bind_metrics(config: Option<&MetricsConfig>) -> Result<Option<MetricsListener>, AdminError> {
    let Some(config) = config else {
        return Ok(None);
    };
    let (listener, address) = bind_tcp(config.listen, "metrics.listen")?;
    Ok(Some(MetricsListener(listener, address)))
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

/// Returns the routes of both listeners.
fn open_routes(registry: &Registry, readiness: &Readiness) -> Router {
    let (registry, readiness) = (registry.clone(), readiness.clone());
    let for_users = readiness.clone();
    // HAProxy checks with OPTIONS, unless its config names another method.
    let probe = MethodFilter::GET.or(MethodFilter::OPTIONS);
    let ready = async move |RawQuery(query): RawQuery| {
        health(match query.as_deref() {
            Some("exclude=draining") => readiness.check_excluding_drain(),
            _ => readiness.check(),
        })
    };
    Router::new()
        .route("/healthz", on(probe, async || "ok\n"))
        .route("/readyz", on(probe, ready))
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
