//! Keeps a wildcard site from reaching the service of another site by its alias.

use mesh_proto::site::NameMatch;

use super::Site;
use crate::AliasRule;

impl Site {
    /// Returns whether the host of `found` may select a service by its alias. Only agents know aliases, so this errs on the
    /// safe side.
    pub fn alias_rule(&self, found: &NameMatch<'_, Self>) -> AliasRule {
        let target = self.parts().map(|(_, target)| target);
        let mut targets = target.into_iter().chain(&self.http_target);
        let host_selects_target = targets.any(|target| target.fixed().is_none());
        // `admin-80` would bypass the site of `admin`, and `80` would lead `service:web-{}` to `web`.
        let may_be_alias = || {
            let begins_with_digit = found
                .host()
                .starts_with(|first: char| first.is_ascii_digit());
            begins_with_digit || found.has_similar_name()
        };
        if host_selects_target && may_be_alias() {
            AliasRule::Forbid
        } else {
            AliasRule::Allow
        }
    }
}
