//! Connections of `mesh doctor`, which checks on the host of an agent or a proxy whether this proxy would accept
//! the node there, and which packet sizes the path carries. Such a connection is not registered. Agents use the same
//! kind to measure their distance to this proxy.

use std::time::Duration;

use mesh_link::quic::Connection;
use mesh_link::quic::frames::FrameReader;
use mesh_proto::close::CloseCode;
use mesh_proto::wire::{Answer, Open, Opened, WireError};

use crate::context::environment::Environment;
use crate::log_target;

/// The longest duration of such a connection: path MTU discovery takes some seconds.
const DURATION_MAX: Duration = Duration::from_secs(15);

/// Encodes the answer that this proxy accepts the node, with the time of its clock and the number of `processes` that
/// are connected under an agent's name.
pub(crate) fn answer(env: &Environment, processes: usize) -> Result<Vec<u8>, WireError> {
    let opened = Opened::with_clock(env.clock.unix_millis()).with_processes(processes);
    env.hooks.encode(&Answer::Opened(opened))
}

/// Serves a client that may do nothing else. Returns `false` if it does not request a check within `timeout`.
pub(crate) async fn serve_if_requested(
    env: &Environment,
    connection: &Connection,
    timeout: Duration,
) -> bool {
    let answered = async {
        let (mut send, mut recv) = connection.accept_bi().await.ok()?;
        let open = FrameReader::default().next(&mut recv).await;
        matches!(open, Ok(Open::Control(open)) if open.is_check_only()).then_some(())?;
        send.write_all(&answer(env, 0).ok()?).await.ok()?;
        Some((send, recv))
    };
    let Ok(Some(_stream)) = tokio::time::timeout(timeout, answered).await else {
        return false;
    };
    keep_open(connection).await;
    true
}

/// Keeps the connection open until the other side closes it, but at most [`DURATION_MAX`].
pub(crate) async fn keep_open(connection: &Connection) {
    tracing::info!(target: log_target::PROXY, remote = %connection.remote_address(), "a node has checked its path to this proxy");
    keep_open_quietly(connection).await;
}

/// The same for a probe, which each agent of a fleet may make.
pub(crate) async fn keep_open_quietly(connection: &Connection) {
    if tokio::time::timeout(DURATION_MAX, connection.closed())
        .await
        .is_err()
    {
        let why = b"the check has reached its time limit";
        connection.close(CloseCode::Done.code().into(), why);
    }
}
