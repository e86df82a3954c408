//! The targets of this crate's log events. Operators name them in `log.level`, so they do not follow the modules.

pub(crate) const KUBERNETES: &str = "node::agent::kubernetes";
pub(crate) const WORKLOAD: &str = "node::agent::workload";
