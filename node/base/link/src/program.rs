//! The types with which an embedding program opens and uses streams. They are the same for a proxy, an agent and a user.
//!
//! | file | contents |
//! |---|---|
//! | `dialer.rs` | [`Dialer`], and the trait through which each role makes its dials |
//! | `stream.rs` | [`Stream`], which its node can end while the program holds it |
//! | `lingering.rs` | [`LingeringStreams`], which delivers the rest of a stream that the program has dropped |
//! | `error.rs` | [`DialError`], and [`Error`] for all other calls |

mod dialer;
mod error;
mod lingering;
mod stream;

pub use self::dialer::{DialSource, Dialer, ProgramDial};
pub use self::error::{DialError, Error};
pub use self::lingering::LingeringStreams;
pub use self::stream::{Stream, StreamCutter, StreamTransport};
