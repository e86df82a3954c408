//! The targets of this crate's log events. Operators name them in `log.level`, so they do not follow the modules.

pub(crate) const ADMIN: &str = "node::admin";
pub(crate) const HTTP: &str = "node::http";
pub(crate) const IO: &str = "node::io";
