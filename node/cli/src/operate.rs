//! The commands that examine and control running nodes.

pub(crate) mod access;
pub(crate) mod agents;
pub mod checks;
pub(crate) mod debug;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod explain;
mod forget;
pub(crate) mod log;
mod scope;
pub(crate) mod services;
pub(crate) mod show;
pub(crate) mod sites;
pub(crate) mod status;
pub(crate) mod streams;
