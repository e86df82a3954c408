//! A driver for quinn-proto, the state machines of quinn. quinn-proto does no I/O, so the driver connects it to a
//! socket, to timers, and to the tasks that read and write streams.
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
//! - **Received packets are answered one turn later**, after the tasks that waited for them have run. A *turn* is one
//!   poll of the endpoint's task. One packet then carries the acknowledgement, new flow-control credit and perhaps an
//!   answer. If streams sent their data themselves, a small request would be 7 % faster, but packets would carry less,
//!   and a node would accept a third fewer connections per second.
//!
//! # Modules
//!
//! A handle changes the state of its connection under a lock, and then queues the connection for the endpoint's task.
//! Only that task sends and receives the packets of connections.
//!
//! | module | contents |
//! |---|---|
//! | `endpoint`, `connection` | the handles, and the state that they share with the endpoint's task |
//! | `send`, `recv` | the two halves of a stream |
//! | `drive`, `transmit` | the endpoint's task, and how it sends the packets of one connection |
//! | `queue` | the connections that have work for that task |
//! | `source` | reads the received bytes of a stream from quinn-proto |
//!
//! Each of the other modules adds one behaviour that quinn lacks:
//!
//! | module | behaviour |
//! |---|---|
//! | `room` | small writes do not wait behind bulk data for space in the connection's send window |
//! | `schedule` | on a fast path, small writes are sent before bulk data |
//! | `pacer` | packets leave at the rate of the congestion controller |
//! | `coalesce` | the packets of a bulk transfer are acknowledged and read together |
//! | `order` | received packets that have overtaken others wait for them |
//! | `lanes` | a fast stream on a long path gets several flow-control windows |
//! | `flows` | the datagrams of tunnelled UDP traffic do not starve streams |
//! | `tail` | the bytes that a stream carried before it failed still reach the reader |
//! | `silence` | probes detect a failed path long before the idle timeout |
//! | `peer_load` | the congestion controller learns whether the peer sends bulk data too |
//!
//! # Locks
//!
//! Locks are taken in the order endpoint, connection, queue. No lock is held while another task runs.

mod coalesce;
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
pub(crate) use drive::MessageSource;
pub use endpoint::{Endpoint, Incoming, ServerConfigs};
pub use flows::Datagrams;
pub(crate) use lanes::LaneBudget;
pub use recv::RecvStream;
pub use send::SendStream;

/// A socket returns this error from `poll_recv` when its packets take a new path, as when a WebSocket was replaced.
/// Packets in flight may be lost, so the endpoint pings all its connections.
pub(crate) const PATH_REPLACED: std::io::ErrorKind = std::io::ErrorKind::Interrupted;

/// A socket returns this error from `poll_recv` when it can no longer reach its only peer. The endpoint then ends.
pub(crate) const PATH_ENDED: std::io::ErrorKind = std::io::ErrorKind::ConnectionAborted;

#[cfg(test)]
mod tests;
