//! The handle of a connection during its handshake.
//!
//! An endpoint returns a [`Connecting`] when it starts or accepts a connection. The endpoint's task performs the
//! handshake, and the handle only waits for the result.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::{Stream, StreamExt as _};
use quinn::ConnectionError;

use super::{Connection, ConnectionInner};

/// A connection whose handshake is in progress. Dropping it aborts the handshake.
#[derive(Debug)]
pub struct Connecting(pub(in crate::driver) Connection);

impl Connecting {
    /// Creates the handle, and queues the connection so that the endpoint's task sends its first packets.
    pub(in crate::driver) fn new(shared: Arc<ConnectionInner>) -> Self {
        shared.wake_driver();
        Self(Connection::new(shared))
    }

    /// Returns the peer's address.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        self.0.remote_address()
    }

    /// Completes when the handshake is complete.
    ///
    /// # Errors
    /// Returns an error if the handshake fails.
    pub async fn established(self) -> Result<Connection, ConnectionError> {
        self.settled().await?;
        Ok(self.0)
    }

    /// Like [`Self::established`], and sends a *probe*, a packet that the peer must acknowledge, each time that
    /// `triggers` yields an item.
    ///
    /// QUIC repeats lost packets of the handshake at intervals that double. The acknowledgement of a probe makes it
    /// repeat them at once. So it should yield one when the caller has a reason to try again early, for example
    /// because the peer has just answered over TCP.
    ///
    /// # Errors
    /// As [`Self::established`].
    pub async fn established_with_probes(
        self,
        triggers: impl Stream<Item = ()>,
    ) -> Result<Connection, ConnectionError> {
        let triggers = triggers.take_until(self.settled());
        triggers.for_each(|()| async { self.0.probe() }).await;
        self.established().await
    }

    /// Completes when the handshake has succeeded or failed.
    async fn settled(&self) -> Result<(), ConnectionError> {
        loop {
            let settled = self.0.shared().settled.notified();
            {
                let state = self.0.state();
                if state.is_connected {
                    return Ok(());
                }
                if let Some(error) = &state.ended {
                    return Err(error.clone());
                }
            }
            settled.await;
        }
    }
}
