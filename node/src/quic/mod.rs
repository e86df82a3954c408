//! QUIC: endpoints and their limits, keys that survive a restart, frames on streams, and streams that report each end
//! to the peer.

mod close;
mod congestion;
mod connection_id;
pub mod driver;
pub mod endpoint;
pub mod frames;
pub mod identity;
pub mod keys;
pub(crate) mod open;
pub mod stall;
pub(crate) mod state_dir;
pub mod stream;
pub mod transport;

pub use close::CloseReason;
pub use driver::{Connection, Endpoint, Incoming, RecvStream, SendStream};
pub use quinn::{
    ClientConfig, ConnectError, ConnectionError, ReadError, SendDatagramError, WriteError,
};
pub use stream::{StreamError, TunnelRecv, TunnelSend, TunnelStream};
