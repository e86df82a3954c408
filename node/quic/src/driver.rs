//! A driver for quinn-proto, the state machines of quinn.
//!
//! The API is that of quinn: [`Endpoint`], [`Connection`], [`SendStream`] and [`RecvStream`], with quinn's error
//! types and its traits for sockets and timers. The implementation differs where quinn's own driver is expensive:
//!
//! - **One task for each endpoint** drives all its connections. quinn has another task for each connection, and a
//!   channel to it, which allocates space for 32 events at the start.
//! - **Buffers belong to the thread**: one for received packets, one for packets to send. quinn has a receive buffer
//!   in each endpoint, and agents have an endpoint for each connection. quinn's send buffer is in each connection,
//!   and as large as its largest batch so far.
//! - **Batches are larger** than quinn's ten packets, if the kernel supports it (UDP GSO), but never exceed the size
//!   of a UDP datagram, whatever the path's MTU.
//! - **Received packets are answered one turn later**, after the tasks that waited for them have run. One packet then
//!   carries the acknowledgement, new flow-control credit and perhaps an answer. If streams sent their data
//!   themselves, a small request would be 7 % faster, but packets would carry less, and a node would accept a third
//!   fewer connections per second.
//! - **Small writes do not wait behind bulk data** for space in the connection (`room`), and are sent before it
//!   on a fast path (`schedule`).
//! - **Packets leave at the rate of the congestion controller** (`pacer`).
//! - **Packets that overtake others wait for them** (`order`).
//! - **A fast stream on a long path gets several windows** (`lanes`).
//! - **Datagrams of UDP flows do not starve streams** (`flows`).
//!
//! Lock order: endpoint, connection, queue. No lock is held while a task runs.

mod connection;
mod drive;
mod endpoint;
mod flows;
mod lanes;
mod order;
mod pacer;
mod peer_load;
mod queue;
mod recv;
mod room;
mod schedule;
mod send;
mod silence;
mod source;
mod tail;
mod transmit;

pub(crate) use connection::WeakConnection;
pub use connection::{Connecting, Connection};
pub use endpoint::{Endpoint, Incoming, ServerConfigs};
pub use flows::Datagrams;
pub(crate) use lanes::LaneBudget;
pub use recv::RecvStream;
pub use send::SendStream;

/// A socket returns this from `poll_recv` when its packets take a new path. Those in flight may be lost.
pub(crate) const PATH_REPLACED: std::io::ErrorKind = std::io::ErrorKind::Interrupted;

/// A socket returns this from `poll_recv` when it can no longer reach its only peer.
pub(crate) const PATH_ENDED: std::io::ErrorKind = std::io::ErrorKind::ConnectionAborted;

/// The former name of [`ServerConfigs`].
#[deprecated(note = "renamed to `ServerConfigs`")]
pub type Acceptance = ServerConfigs;

#[cfg(test)]
mod tests;
