//! Reports that a reload has given a kind of principal its default right to dial everything.

use mesh_core::api::admin_api::{DEFAULT_ACCESS, Problem};
use mesh_proto::grant::Policy;
use parking_lot::Mutex;

/// The kinds of principals that were restricted since the start of the proxy, and no longer are.
#[derive(Debug, Default)]
pub(super) struct DefaultAccess(Mutex<Vec<&'static str>>);

impl DefaultAccess {
    /// Records a change of the policy.
    pub(super) fn record(&self, before: &Policy, after: &Policy) {
        let (before, after) = (before.unrestricted_kinds(), after.unrestricted_kinds());
        self.0.lock().retain(|kind| after.contains(kind));
        for kind in after.into_iter().filter(|kind| !before.contains(kind)) {
            self.0.lock().push(kind);
            let Problem { what, remedy, .. } = problem(kind);
            tracing::warn!(target: "node::app", "{what}; {remedy}");
            tracing::info!(target: "audit", who = "reload", action = DEFAULT_ACCESS, kind, "{what}");
        }
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        self.0.lock().iter().copied().map(problem).collect()
    }
}

fn problem(kind: &str) -> Problem {
    Problem::named(
        DEFAULT_ACCESS,
        format!(
            "the last grant of \"dial\" for {kind}:* was removed, or proxy.dial_needs_grant was, so every {kind} may now dial every agent"
        ),
        format!(
            "to deny that, set proxy.dial_needs_grant = true; if it is intended, add a grant with who = [\"{kind}:*\"] and may = [\"dial\"]"
        ),
    )
}
