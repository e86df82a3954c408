//! The targets of this crate's log events. Operators name them in `log.level`, so they do not follow the modules.

pub(crate) const CONFIG: &str = "node::config";
pub(crate) const INGRESS: &str = "node::proxy::ingress";
pub(crate) const PEERS: &str = "node::proxy::peers";
pub(crate) const PROXY: &str = "node::proxy";
pub(crate) const ROUTER: &str = "node::proxy::router";
pub(crate) const TUNNELS: &str = "node::proxy::tunnels";
