//! The commands that install a mesh.

pub(crate) mod certs;
pub(crate) mod config;
pub(crate) mod demo;
pub(crate) mod setup;
pub(crate) mod tunnel;
