//! Identities, handshakes, and the targets that an agent allows.
//!
//! | file | subject |
//! |---|---|
//! | `names` | validation of agents' names |
//! | `targets` | the targets that an agent allows |
//! | `handshakes` | certificates that each kind of connection accepts |
//! | `resumption` | no resumption of TLS sessions |
//! | `hooks` | hooks of an application that embeds a node |
//! | `support` | certificates, refused connections and dials for these tests |

mod handshakes;
mod hooks;
mod names;
mod peers;
mod resumption;
mod support;
mod targets;
