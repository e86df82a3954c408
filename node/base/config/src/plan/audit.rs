//! Writes to the audit log the access that a running node has changed. The lines are those of a plan.

use mesh_io::message::shortened;

use super::access::{self, AccessChange, AccessEffect};
use crate::{AgentSpec, DenyList, ProxySpec};

/// The most changes that one reload logs. Together with [`FIELD_BYTES_MAX`], they fit into the buffer of the log.
const CHANGES_MAX: usize = 1000;

/// The longest list of clients or of things that they reach.
const FIELD_BYTES_MAX: usize = 1024;

impl ProxySpec {
    /// Logs who has gained or lost what since `before`. `keys` are those that the reload has reported as changed.
    pub fn log_access_since(&self, before: &Self, keys: &[String]) {
        log(access::of_proxy(keys, before, self));
    }
}

impl AgentSpec {
    /// Logs who has gained or lost what since `before`. `keys` are those that the reload has reported as changed.
    pub fn log_access_since(&self, before: &Self, keys: &[String]) {
        log(access::of_agent(keys, before, self));
    }
}

impl DenyList {
    /// Logs the lines of `tls.deny` that have changed since `before`, ahead of a reload.
    pub fn log_access_since(&self, before: &Self) {
        log(access::of_deny_list(before, self));
    }
}

fn log(mut changes: Vec<AccessChange>) {
    if changes.len() > CHANGES_MAX {
        // A removal of many rights must not hide a new one.
        changes.sort_by_key(|change| matches!(change.effect, AccessEffect::Loses));
    }
    let omitted = changes.len().saturating_sub(CHANGES_MAX);
    for change in changes.into_iter().take(CHANGES_MAX) {
        tracing::info!(
            target: "audit",
            who = "reload",
            action = "access",
            effect = change.effect.as_str(),
            clients = shortened(change.who, FIELD_BYTES_MAX),
            what = shortened(change.what, FIELD_BYTES_MAX),
            "access has changed"
        );
    }
    if omitted > 0 {
        tracing::info!(target: "audit", who = "reload", action = "access", omitted, "further changes of access are not listed");
    }
}
