//! The steps `deny` and `refused`. A test dial presents no certificate, so it can succeed for a user who is locked out.

use std::time::Duration;

use certs::{Identity, format_utc};
use mesh_api::admin_api::StepState;
use mesh_config::DenyEntry;
use mesh_link::denied;
use mesh_proto::principal::Principal;

use crate::report::ProxyReporter;
use crate::report::steps::Steps;

/// The most entries of the deny list, and the most refusals, that an explanation lists.
const LISTED_MAX: usize = 5;

/// Older refusals are not listed.
const AGE_MAX: Duration = Duration::from_secs(15 * 60);

impl ProxyReporter {
    /// Lists the deny entries and the recent refusals of a user or an agent. They are warnings, because the principal
    /// may have another certificate.
    pub(in crate::report) fn explain_refusals(&self, steps: &mut Steps, principal: &Principal) {
        let Some(identity) = denied::identity_of(principal, &self.settings.cluster) else {
            return;
        };
        self.explain_denials(steps, principal, &identity);
        let refusals = self.router.refusals.of(principal, AGE_MAX);
        for refusal in refusals.into_iter().take(LISTED_MAX) {
            let ago =
                humantime::format_duration(Duration::from_secs(refusal.last.elapsed().as_secs()));
            let what = match &refusal.dial {
                Some((agent, target)) => format!("a dial of {principal} to {target} of {agent}"),
                None => format!("a connection of {principal}"),
            };
            let times = match refusal.count {
                1 => String::new(),
                count => format!(" ({count} times in all)"),
            };
            let event = format!("{what} was refused {ago} ago{times}");
            steps.add_diagnosis(
                "refused",
                StepState::Warning,
                &refusal.diagnosis.context(&event),
            );
        }
    }

    fn explain_denials(&self, steps: &mut Steps, principal: &Principal, identity: &Identity) {
        let config = self.settings.config();
        let entries = config.deny.all().into_iter();
        // The latest time comes first, because it covers the earlier ones.
        let found = entries
            .rev()
            .filter_map(|entry| describe(entry, principal, identity));
        for (text, remedy) in found.take(LISTED_MAX) {
            let found = format!("the deny list has the entry `{text}`");
            steps.add("deny", StepState::Warning, found, Some(remedy.into()));
        }
    }
}

/// Returns an entry as operators write it, and the remedy, if the entry names `identity`.
fn describe(
    entry: &DenyEntry,
    principal: &Principal,
    identity: &Identity,
) -> Option<(String, &'static str)> {
    match entry {
        DenyEntry::Identity(who) if who == identity => Some((
            principal.to_string(),
            "every certificate of this name is refused: use another name, or lift the entry with `mesh certs deny --remove`",
        )),
        DenyEntry::IssuedBefore(who, time) if who == identity => Some((
            format!("{principal} issued-before {}", format_utc(*time)),
            "only a later certificate is accepted: check the one in use with `mesh certs show`",
        )),
        DenyEntry::Identity(_)
        | DenyEntry::IssuedBefore(..)
        | DenyEntry::Serial(_)
        | DenyEntry::EnrolledBy(_) => None,
    }
}
