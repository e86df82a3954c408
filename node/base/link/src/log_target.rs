//! The targets of this crate's log events. Operators name them in `log.level`, so they do not follow the modules.

pub(crate) const CONNECT: &str = "node::connect";
pub(crate) const HOOKS: &str = "node::hooks";
#[cfg(feature = "gateway")]
pub(crate) const HTTP: &str = "node::http";
pub(crate) const INGRESS: &str = "node::proxy::ingress";
pub(crate) const IO: &str = "node::io";
pub(crate) const POOL: &str = "node::agent::pool";
pub(crate) const PROBLEMS: &str = "node::problems";
pub(crate) const RENEWAL: &str = "node::renewal";
pub(crate) const REVOCATION: &str = "node::revocation";
pub(crate) const ROUTER: &str = "node::proxy::router";
