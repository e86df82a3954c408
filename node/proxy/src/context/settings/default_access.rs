//! Reports that a reload has given principals a default right back: to dial everything, or to see all activity.

use mesh_config::ProxySpec;
use mesh_config::api::admin_api::{KnownKind, Problem};
use mesh_proto::grant::Policy;
use parking_lot::Mutex;

/// A right that needs no grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DefaultRight {
    /// That of a kind of principal.
    Dial(&'static str),
    /// That of users.
    Read,
}

impl DefaultRight {
    /// Returns the default rights of a config, which has this policy.
    pub(crate) fn all_of(config: &ProxySpec, policy: &Policy) -> Vec<Self> {
        let dials = policy.unrestricted_kinds().into_iter().map(Self::Dial);
        dials
            .chain((!config.read_needs_grant).then_some(Self::Read))
            .collect()
    }

    fn kind(self) -> &'static str {
        match self {
            Self::Dial(kind) => kind,
            Self::Read => "user",
        }
    }

    fn problem(self) -> Problem {
        let (what, remedy) = match self {
            Self::Dial(kind) => (
                format!(
                    "the last grant of \"dial\" for {kind}:* was removed, or proxy.dial_needs_grant was, so every {kind} may now dial every agent"
                ),
                format!(
                    "to deny that, set proxy.dial_needs_grant = true; if it is intended, add a grant with who = [\"{kind}:*\"] and may = [\"dial\"]"
                ),
            ),
            Self::Read => (
                "proxy.read_needs_grant was removed, so every user may now see the activity of all others".into(),
                "set proxy.read_needs_grant = true; if the change is intended, also add a grant with who = [\"user:*\"] and may = [\"read\"]".into(),
            ),
        };
        Problem::new(KnownKind::DefaultAccess, what, remedy)
    }
}

/// The default rights that were withheld at some time since the start of the proxy, and no longer are.
#[derive(Debug, Default)]
pub(crate) struct DefaultAccess(Mutex<Vec<DefaultRight>>);

impl DefaultAccess {
    /// Records a change of the policy.
    pub(crate) fn record(&self, before: &[DefaultRight], after: &[DefaultRight]) {
        self.0.lock().retain(|right| after.contains(right));
        for right in after.iter().filter(|right| !before.contains(right)) {
            self.0.lock().push(*right);
            let (Problem { what, remedy, .. }, kind) = (right.problem(), right.kind());
            tracing::warn!(target: "node::app", "{what}; {remedy}");
            tracing::info!(target: "audit", who = "reload", action = KnownKind::DefaultAccess.as_str(), kind, "{what}");
        }
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        self.0.lock().iter().map(|right| right.problem()).collect()
    }
}
