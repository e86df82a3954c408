//! The QUIC layer of the mesh. It is the only crate of the product that depends on quinn, and it knows nothing of
//! roles, routes or config files.
//!
//! | step | interface |
//! |---|---|
//! | carry packets | a [`PacketSocket`], such as that of [`udp::bind`] |
//! | create an endpoint on it | [`endpoint::create`], with [`keys::EndpointKeys`] and [`transport::Limits`] |
//! | connect or accept | [`Endpoint::connect_with`] with [`endpoint::client_config`]; [`Endpoint::accept`] with [`endpoint::server_config`] |
//! | authenticate the peer, and raise its limits | [`identity`], [`transport::admit`] |
//! | exchange frames | [`open::open_stream`], [`Connection::accept_bi`], [`frames`] |
//! | carry payload | [`TunnelStream`], which [`meter`] counts and [`stall`] limits |
//! | carry UDP packets | [`flow::TunnelFlow`] |
//! | handle the end of a connection | [`CloseReason`] |
//!
//! # Other transports
//!
//! Only [`udp`] uses the operating system's sockets. [`websocket`] implements [`PacketSocket`] over a byte stream,
//! and the simulator of the tests over a network in memory.
//!
//! # Logs
//!
//! Events have targets below `node::quic` and `node::net`, because operators name these in `log.level`.

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod close;
mod congestion;
mod connection_id;
pub mod driver;
pub mod endpoint;
pub mod flow;
pub mod frames;
pub mod identity;
pub mod keys;
mod log_target;
pub mod meter;
pub mod open;
mod padding;
pub mod random;
mod session;
pub mod stall;
pub mod stream;
pub mod timers;
pub mod transport;
pub mod udp;
pub mod websocket;

pub use close::CloseReason;
pub use driver::{Connection, Endpoint, Incoming, RecvStream, SendStream};
// The types of quinn that occur in this crate's signatures.
pub use quinn::{
    AsyncUdpSocket as PacketSocket, ClientConfig, ConnectError, ConnectionError, ReadError,
    Runtime, SendDatagramError, TokioRuntime, TransportConfig, WriteError,
};
pub use stream::{StreamError, TunnelRecv, TunnelSend, TunnelStream};
