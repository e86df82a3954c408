//! The platform layer: what the other crates need of Linux, macOS and Windows, behind one interface. It must not know
//! the protocol, the roles or their settings.
//!
//! Each module describes its interface once, and selects its implementation from the files `linux.rs`, `unix.rs` and
//! `windows.rs` in its folder. `cfg(linux)` comes from `build.rs`.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

#[cfg(feature = "runtime")]
pub mod account;
#[cfg(feature = "runtime")]
pub mod browser;
#[cfg(feature = "runtime")]
pub mod changes;
pub mod dirs;
mod feature;
pub mod fs;
#[cfg(feature = "runtime")]
pub mod host;
#[cfg(feature = "runtime")]
pub mod kubectl;
#[cfg(feature = "runtime")]
pub mod net;
#[cfg(feature = "runtime")]
pub mod process;
#[cfg(feature = "runtime")]
pub mod service;
pub mod shell;
#[cfg(feature = "runtime")]
pub mod signals;
#[cfg(feature = "runtime")]
pub mod socket_dir;
#[cfg(feature = "runtime")]
pub mod stdio;

pub use self::feature::{Feature, Unsupported};
