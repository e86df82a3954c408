//! The manager's steps for the [choice] of a challenge.

use instant_acme::ChallengeType;

use super::{CHALLENGES, OrderManager};
use crate::acme::choice;
use crate::acme::failure::AcmeFailure;
use crate::acme::state::ChallengesFile;

impl OrderManager {
    /// A new name begins with the challenge of its latest sibling, which is probably behind the same CDN.
    pub(super) fn choose_challenge(&mut self, name: &str) -> ChallengeType {
        let known = self.names.get(name);
        if known.is_some_and(|it| it.certificate.is_none() && it.challenges.failed == 0) {
            let siblings = self.names.iter();
            let latest = siblings
                .filter(|(other, it)| it.wait.is_none() && parent(other) == parent(name))
                .filter_map(|(_, it)| {
                    Some((it.certificate.as_ref()?.not_before, it.challenges.failed))
                })
                .max();
            self.raise_failed_challenges(name, latest.map_or(0, |(_, failed)| failed));
        }
        self.preferred_challenge(name)
    }

    /// Returns the next challenge, if the failure has changed it.
    pub(super) fn count_challenge(
        &mut self,
        name: &str,
        failure: Option<&AcmeFailure>,
    ) -> Option<ChallengeType> {
        let before = self.preferred_challenge(name);
        if failure.is_some_and(choice::is_counted) {
            self.raise_failed_challenges(name, self.failed_challenges(name).saturating_add(1));
        }
        Some(self.preferred_challenge(name)).filter(|next| *next != before)
    }

    pub(super) fn raise_failed_challenges(&mut self, name: &str, failed: u32) {
        let path = self.path(name, CHALLENGES);
        if let Some(known) = self.names.get_mut(name)
            && known.challenges.failed < failed
        {
            known.challenges = ChallengesFile { failed };
            self.files.queue(path, Some(&known.challenges));
        }
    }

    fn preferred_challenge(&self, name: &str) -> ChallengeType {
        choice::preferred(self.failed_challenges(name), self.wanted.expects_http)
    }

    fn failed_challenges(&self, name: &str) -> u32 {
        self.names.get(name).map_or(0, |it| it.challenges.failed)
    }
}

fn parent(name: &str) -> Option<&str> {
    Some(name.split_once('.')?.1)
}
