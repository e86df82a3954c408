//! The targets of this crate's log events. Operators name them in `log.level`, so they do not follow the modules.

pub(crate) const ACME: &str = "node::proxy::ingress::acme";
pub(crate) const INGRESS: &str = "node::proxy::ingress";
