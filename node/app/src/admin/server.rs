//! The admin listener and the default socket, which serve the admin API and its page.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use axum::Router;
use mesh_config::AdminListen;
use mesh_io::http::serve;
use mesh_io::tasks::Tasks;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::clients::{AdminPort, AdminSocket};
use super::guard::{Guard, protect_socket};
use super::rebind::{AdminSettings, BoundListener};
use super::state::ApiState;
use super::{AdminError, ListenerControl, Node, api, open_routes, page, report_as};
use crate::bound::{BoundNode, Role};
use crate::log_target;

/// Listeners that are bound, but do not serve yet.
#[derive(Debug)]
pub(crate) struct ApiServer {
    admin: Option<AdminListener>,
    default_socket: Option<(AdminSocket, PathBuf)>,
}

impl ApiServer {
    /// Binds the configured listener on `runtime`. No setting asks for `default_socket`, so the node also runs without it.
    pub(crate) fn bind(
        control: &ListenerControl,
        default_socket: Option<&Path>,
        runtime: &Handle,
    ) -> Result<Self, AdminError> {
        let _entered = runtime.enter();
        Ok(Self {
            admin: bind_admin(&control.admin.settings.now())?,
            default_socket: default_socket.and_then(bind_default_socket),
        })
    }

    /// Serves until the node stops its servers. A proxy also serves the API to users over QUIC.
    pub(crate) fn serve(self, bound: &BoundNode, tasks: &mut Tasks, runtime: &Handle) {
        let node = Node::of(&bound.role);
        let state = ApiState {
            node: node.clone(),
            drain: bound.drain.clone(),
            log: bound.reload.log.clone(),
            registry: bound.registry.clone(),
            config_text: bound.reload.config_text.clone(),
            change_check: bound.reload.change_check.clone(),
        };
        // An agent without an admin listener needs no routes, and one process may run thousands of agents.
        let api = LazyLock::new(move || api::routes(state));
        if let Role::Proxy(proxy) = &bound.role {
            proxy.set_admin_routes(Router::clone(&api));
        }
        let stop = bound.stop_servers.clone();
        let routes =
            Arc::new(move || Router::clone(&api).merge(page::routes(node.clone(), stop.clone())));

        let control = &bound.reload.listeners;
        if let Some((socket, path)) = self.default_socket {
            let routes = routes.clone();
            let served = control.default_socket.clone().run(
                Some(socket),
                move |listen| Ok(rebind_default_socket(&path, listen.as_ref())),
                move |socket, stop| Box::pin(serve::serve(socket, protect_socket(routes()), stop)),
                |_| (),
                bound.stop_servers.clone(),
            );
            tasks.spawn_on(served, runtime);
        }
        let registry = bound.registry.clone();
        let readiness = bound.readiness.clone();
        let all = move || open_routes(&registry, &readiness).merge(routes());
        let served = control.admin.clone().run(
            self.admin,
            bind_admin,
            move |listener, stop| Box::pin(listener.serve(all(), stop)),
            report_as(bound, "admin.listen"),
            bound.stop_servers.clone(),
        );
        tasks.spawn_on(served, runtime);
    }
}

fn bind_default_socket(path: &Path) -> Option<(AdminSocket, PathBuf)> {
    match AdminSocket::bind(path) {
        Ok(socket) => {
            tracing::info!(target: log_target::ADMIN, path = %path.display(), "commands reach this node at its default socket");
            Some((socket, path.to_owned()))
        }
        Err(error) => {
            tracing::info!(target: log_target::ADMIN, path = %path.display(), %error, "cannot listen on the default socket; for commands such as `mesh status`, set admin.listen");
            None
        }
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
            let guard = Guard::new(port.address, settings.auth.clone());
            AdminListener::Tcp(port, guard)
        }
        AdminListen::Unix(path) => AdminListener::Unix(bind_unix(path)?),
    }))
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
