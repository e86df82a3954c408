//! The QUIC layer ([`mesh_quic`]), set up with a node's config, credentials and state directory.

#[doc(hidden)]
pub mod endpoint;
#[doc(hidden)]
pub mod state_dir;
#[cfg(test)]
pub(crate) mod testing;
#[doc(hidden)]
pub mod transport;

pub(crate) use mesh_quic::open;
pub use mesh_quic::{
    ClientConfig, CloseReason, ConnectError, Connection, ConnectionError, Endpoint, Incoming,
    ReadError, RecvStream, SendDatagramError, SendStream, StreamError, TunnelRecv, TunnelSend,
    TunnelStream, WriteError, stream,
};
#[doc(hidden)]
pub use mesh_quic::{driver, frames, identity, stall};
