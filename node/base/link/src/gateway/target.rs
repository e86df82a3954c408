//! The connection to a target, in the forms that the dials of gateways return.

use std::fmt::Display;

use futures_util::FutureExt as _;
use hyper::rt::Executor as _;
use mesh_io::forward;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::net::{BoxFuture, Socket, pipe};
use tokio_util::either::Either;

use crate::log_target;
use crate::quic::TunnelStream;

pub enum TargetStream {
    /// A stream through the mesh.
    Tunnel(TunnelStream),
    /// A socket that a proxy has connected itself.
    Socket(Box<dyn Socket>),
    /// A function that forwards a client's socket, such as over a resumable stream.
    Relayed(Box<dyn FnOnce(Box<dyn Socket>) -> BoxFuture<'static, ()> + Send>),
}

impl TargetStream {
    pub fn relayed<F, E>(forward: impl FnOnce(Box<dyn Socket>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display,
    {
        Self::Relayed(Box::new(|client| {
            Box::pin(forward(client).map(|result| log_failure(result)))
        }))
    }

    /// Copies between the target and `client` until both directions have ended.
    pub(super) async fn forward(self, client: Box<dyn Socket>) {
        match self {
            Self::Tunnel(tunnel) => log_failure(forward::socket(client, tunnel).await),
            Self::Socket(target) => log_failure(forward::sockets(client, target).await),
            Self::Relayed(forward) => forward(client).await,
        }
    }

    /// Returns the connection for an HTTP client. It may need a task of `executor`.
    pub(super) fn into_socket(self, executor: &TrackedExecutor) -> Box<dyn Socket> {
        Box::new(match self {
            Self::Tunnel(tunnel) => Either::Left(tunnel),
            Self::Socket(socket) => Either::Right(socket),
            Self::Relayed(forward) => {
                let (socket, forwarding) = pipe::through(forward);
                socket.set_reset_on_close(true);
                executor.execute(forwarding);
                Either::Right(socket)
            }
        })
    }
}

fn log_failure(result: Result<(), impl Display>) {
    if let Err(error) = result {
        tracing::debug!(target: log_target::IO, %error, "a connection failed");
    }
}
