//! How a verb reaches a node, and with which identity.

pub(crate) mod admin;
pub(crate) mod connection;
pub(crate) mod identity;
