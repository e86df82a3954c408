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
//! | open a stream to a target behind an agent | [`Dialer`] |
//! | send requests with hyper or tonic | [`Connector`] |
//! | accept agents on the port of your web server | [`Proxy::service`] |
//! | admit agents, authorize dials, store certificates | [`hooks::Hooks`] |
//! | follow the agents that are online, or remove one | [`Proxy::events`], [`Proxy::disconnect`] |
//! | serve from the agent's own process | [`app::Parts::listen`] |
//! | issue and renew certificates | [`certs::Authority`], [`config::Settings::serve_renewals`] |
//! | read config files and join files | [`config::load`] |
//!
//! This crate knows nothing of the command line. Your program keeps its own threads, signals and log.

mod connector;
mod exports;

pub use mesh_agent::Agent;
pub use mesh_link::program::{DialError, Dialer, Error, Stream};
#[cfg(feature = "proxy")]
pub use mesh_proxy::Proxy;

pub use self::connector::Connector;
pub use self::exports::*;
