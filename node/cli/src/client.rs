//! How a command reaches a node, and with which identity.

pub(crate) mod admin;
pub(crate) mod connection;
pub(crate) mod identity;
