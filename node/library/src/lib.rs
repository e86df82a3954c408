//! Reverse tunnels over QUIC, inside your program.
//!
//! An **agent** runs next to services that do not accept connections from outside, and dials out to **proxies**. A
//! proxy then reaches those services. [`app::start`] starts either one.
//!
//! This program starts both, serves HTTP inside the agent, and requests a page through the proxy:
//!
//! ```
#![doc = include_str!("../examples/dial.rs")]
//! ```
//!
//! | task | item |
//! |---|---|
//! | open a stream to a target behind an agent | [`Proxy::dialer`], [`Agent::dialer`] |
//! | send requests with hyper or tonic | [`Connector`] |
//! | serve from the agent's own process | [`Agent::listen`] |
//! | wait for an agent | [`Proxy::wait_for`] |
//! | refuse a dial | [`hooks::Authorizer`] |
//! | read config files and join files | [`config::load`] |
//! | issue certificates | [`certs`] |
//!
//! This crate knows nothing of the command line. Your program keeps its own threads, signals and log.

mod connector;
mod exports;

pub use certs;
/// Names, targets, principals and grants.
pub use mesh_proto as proto;
pub use mesh_quic::random;

pub use self::agent::Agent;
pub use self::connector::{Connector, ConnectorError, ConnectorStream};
pub use self::exports::*;
pub use self::proxy::Proxy;
