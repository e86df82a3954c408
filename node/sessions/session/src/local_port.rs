//! Connects to the developer's program, which listens in the session's namespace or on the host.

use std::io;
use std::time::Duration;

use mesh_io::net::{Network as _, Socket, SystemNetwork, loopback};
use tokio::time::timeout;

use super::network::{Side, Sides};

/// Less than the time that an agent waits for the session's answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A port of the developer on 127.0.0.1 or ::1.
#[derive(Debug, Clone)]
pub(super) struct LocalPort {
    pub(super) port: u16,
    /// Set if the session has a network namespace.
    pub(super) namespace: Option<Sides>,
}

impl LocalPort {
    pub(super) async fn connect(&self) -> io::Result<Box<dyn Socket>> {
        timeout(CONNECT_TIMEOUT, self.find_program()).await?
    }

    async fn find_program(&self) -> io::Result<Box<dyn Socket>> {
        let Some(sides) = &self.namespace else {
            return loopback::connect(self.port, |address| SystemNetwork.connect(address)).await;
        };
        let mut result = Err(io::ErrorKind::ConnectionRefused.into());
        for side in [Side::Namespace, Side::Host] {
            // The session's own listener would accept a connection even if the program has just exited.
            if result.is_err() && !sides.is_forwarded(side, self.port) {
                result = loopback::connect(self.port, |address| sides.connect(side, address)).await;
            }
        }
        result
    }
}
