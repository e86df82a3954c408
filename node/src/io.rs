//! Sockets, the clock and tasks, and the copying of bytes.
//!
//! | file | contents |
//! |---|---|
//! | `net.rs` | sockets and name resolution, behind the trait `Network` |
//! | `ports.rs` | the limit of open files, and how many listening ports need |
//! | `dns.rs` | sends DNS messages to the name servers of this host |
//! | `forward.rs` | copies bytes between streams and sockets |
//! | `clock.rs` | the wall clock, which tests replace |
//! | `tasks.rs` | tasks with an owner |
//! | `live.rs`, `changes.rs` | values that are replaced while in use; notifications of changes, in a repeatable order |
//! | `slots.rs` | divides connections, streams and requests among applications |
//! | `throttle.rs` | limits how often a repeated failure is logged |
//! | `escape.rs` | keeps others' text from controlling a terminal |
//! | `message.rs` | bounds the size of errors, and formats remedies for pasting |

pub(crate) mod changes;
pub mod clock;
pub(crate) mod dns;
pub(crate) mod escape;
pub mod forward;
pub(crate) mod live;
pub(crate) mod message;
pub mod net;
pub(crate) mod ports;
pub(crate) mod slots;
pub(crate) mod tasks;
pub(crate) mod throttle;
