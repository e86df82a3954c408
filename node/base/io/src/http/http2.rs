//! HTTP/2 connections, on h2 without hyper. hyper's windows are either fixed, which limits a transfer over a long path,
//! or equal for a stream and its connection, so that one stalled stream blocks all others.
//!
//! | file | subject |
//! |---|---|
//! | `server` | serves the connection of a user |
//! | `client` | sends requests to a target |
//! | `receive`, `send` | messages in each direction |
//! | `inbox` | received data that was not read yet |
//! | `load`, `replay` | counts the requests of a connection; copies of their bodies |
//! | `malformed` | finds the requests that h2 resets by itself |
//! | `resets` | limits for cancelled streams |
//! | `windows` | flow-control windows that follow the path |

mod client;
mod inbox;
mod load;
pub mod malformed;
mod receive;
mod replay;
mod resets;
mod send;
mod server;
#[cfg(test)]
mod tests;
mod windows;

pub use self::client::{Attempts, Http2Sender, REQUESTS_MAX, SendFailure};
pub(crate) use self::receive::Http2Body;
pub use self::replay::ReplayBody;
pub use self::resets::{client_builder, server_builder};
pub(super) use self::server::Http2Server;

/// The maximum size of a message's head, in bytes.
const HEAD_BYTES_MAX: u32 = 64 << 10;

/// The maximum of unsent data of a stream, in bytes. Data in flight does not count, so it does not limit the rate.
const SEND_BUFFER_BYTES_MAX: usize = 256 << 10;
