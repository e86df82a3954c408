//! The verbs that examine and control running nodes.

pub(crate) mod access;
pub mod agents;
pub mod checks;
pub mod debug;
pub mod doctor;
pub mod drain;
pub mod explain;
mod forget;
pub mod log;
mod scope;
pub mod services;
pub(crate) mod show;
pub(crate) mod sites;
pub mod status;
pub mod streams;
