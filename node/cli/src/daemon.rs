//! A running node: its start, its reloads, and its service manager.

mod clock;
mod enrol;
mod reload;
pub(crate) mod run;
pub(crate) mod service;
mod supervisor;
