//! Leads the connections of sessions to the ports of `workload.pod_ports`.

use axum::Extension;
use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use http::{StatusCode, header};
use mesh_api::workload::{PORT_UPGRADE, WorkloadName};
use mesh_io::net::Socket;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::intercept_api::forbidden;
use super::{Developer, RequestError};
use crate::kubernetes::PodConnection;
use crate::remedy::Remedy;

/// A connection to a pod, before the upgrade of the session's stream.
pub(super) struct PortStream {
    developer: Developer,
    workload: WorkloadName,
    port: u16,
    connection: PodConnection,
    _permit: OwnedSemaphorePermit,
}

/// Connects to the pod, and sends the connection to the owner of the socket.
pub(super) async fn open(
    State(developer): State<Developer>,
    Extension(upgraded): Extension<mpsc::Sender<PortStream>>,
    Path((name, port)): Path<(String, u16)>,
) -> Result<Response, RequestError> {
    let (workload, _) = developer.workload(&name)?;
    let (agent, who) = (&developer.agent, &developer.user);
    authorize(&developer, &workload, port).inspect_err(|RequestError(_, why)| {
        tracing::info!(target: "audit", %who, action = %"pod-port", %workload, port, why, "refused");
    })?;
    let failed = |why: String| {
        let message = format!("{} cannot reach the pod of {name}: {why}", agent.name);
        RequestError(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let permit = agent.pod_connections.clone().try_acquire_owned();
    let permit = permit.map_err(|_| failed("it has too many such connections".into()))?;
    let (_, found) = developer.discover(&name, false).await?;
    let place = found.namespace.zip(found.pod.local_host.clone());
    let (namespace, pod) = place.ok_or_else(|| failed("Kubernetes has no such workload".into()))?;
    let pod = pod.map_err(failed)?;
    let connection = PodConnection::open(&agent.kubernetes, &namespace, &pod, port).await;
    let connection = connection.map_err(failed)?;
    tracing::info!(target: "audit", %who, action = %"pod-port", %workload, pod, port, "connected to a port of a pod");
    // The channel has room for the only request of this socket.
    let _ = upgraded.try_send(PortStream {
        developer,
        workload,
        port,
        connection,
        _permit: permit,
    });
    let headers = [
        (header::CONNECTION, "upgrade"),
        (header::UPGRADE, PORT_UPGRADE),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

impl PortStream {
    /// Returns whether the connection has ended in order. It ends when the user loses the right to it.
    pub(super) async fn serve(self, socket: &mut Box<dyn Socket>) -> bool {
        let (developer, workload, port) = (&self.developer, &self.workload, self.port);
        let revoked = developer
            .agent
            .config
            .first_error(|| authorize(developer, workload, port));
        let why = tokio::select! {
            biased;
            RequestError(_, why) = revoked => why,
            ended = self.connection.relay(socket) => match ended {
                Ok(is_complete) => return is_complete,
                Err(error) => error.to_string(),
            },
        };
        tracing::info!(target: "audit", who = %developer.user, action = %"pod-port", %workload, port, why, "ended");
        false
    }
}

fn authorize(
    developer: &Developer,
    workload: &WorkloadName,
    port: u16,
) -> Result<(), RequestError> {
    let setting = match developer.table(workload)? {
        Some(table) if table.pod_ports.contains(&port) => return Ok(()),
        Some(table) => Remedy::PodPorts.name_in(&table),
        None => Remedy::Who.name().into(),
    };
    let agent = &developer.agent.name;
    Err(forbidden(format!(
        "port {port} in the pod of {workload} needs {setting} at {agent}"
    )))
}
