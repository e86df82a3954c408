//! Reports that a reload has opened the sites and ports to visitors without a grant again.

use std::sync::atomic::{AtomicBool, Ordering};

use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_proto::grant::Policy;

use crate::log_target;

const WHAT: &str = "the last grant of \"dial\" for an ingress was removed, or proxy.dial_needs_grant was, \
    so every site and port with a fixed target now admits its visitors";

const REMEDY: &str = "to deny that, set proxy.dial_needs_grant = true; if it is intended, add a grant of \"dial\" \
    for these ingresses";

/// Whether the default was withheld at some time since the start of the proxy, and no longer is.
#[derive(Debug, Default)]
pub(crate) struct DefaultAccess(AtomicBool);

impl DefaultAccess {
    /// Records a change of the policy.
    pub(crate) fn record(&self, before: &Policy, after: &Policy) {
        if before.has_default_dial() == after.has_default_dial() {
            return;
        }
        self.0.store(after.has_default_dial(), Ordering::Relaxed);
        if after.has_default_dial() {
            tracing::warn!(target: log_target::CONFIG, "{WHAT}; {REMEDY}");
            tracing::info!(target: "audit", who = "reload", action = ProblemKind::DefaultAccess.as_str(), kind = "ingress", "{WHAT}");
        }
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let has_returned = self.0.load(Ordering::Relaxed);
        has_returned.then(|| Problem::new(ProblemKind::DefaultAccess, WHAT.into(), REMEDY))
    }
}
