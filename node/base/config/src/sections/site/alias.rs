//! Keeps a wildcard site from reaching the service of another site by its alias, or by the name of a port.

use mesh_proto::name::ServiceName;
use mesh_proto::site::NameMatch;

use super::{Site, SiteIngresses};
use crate::{AliasRule, IngressAuth};

impl Site {
    /// Returns whether the host of `found` may select a service by its alias. Only agents know aliases, so this errs on the
    /// safe side.
    pub fn alias_rule(&self, found: &NameMatch<'_, Self>) -> AliasRule {
        // `admin-80` would bypass the site of `admin`, and `80` would lead `service:web-{}` to `web`.
        let may_be_alias = || {
            let begins_with_digit = found
                .host()
                .starts_with(|first: char| first.is_ascii_digit());
            begins_with_digit || found.has_similar_name()
        };
        if self.host_selects_target() && may_be_alias() {
            AliasRule::Forbid
        } else {
            AliasRule::Allow
        }
    }

    /// Whether the host of `found` is `NAME-PORT`, and a site for `NAME` has a protection that this one lacks.
    pub fn may_bypass_site(&self, found: &NameMatch<'_, Self>) -> bool {
        if !self.host_selects_target() || !found.has_similar_name() {
            return false;
        }
        let Ok(name) = found.covered.parse::<ServiceName>() else {
            return false;
        };
        let is_stricter = |other: &Self| {
            (other.auth != self.auth && other.auth != Some(IngressAuth::Open))
                || (other.has_networks()
                    && (other.allow_from != self.allow_from || other.deny_from != self.deny_from))
                || (other.ingresses != self.ingresses
                    && matches!(other.ingresses, SiteIngresses::Named(_)))
        };
        name.without_port()
            .any(|plain| found.sites_beside(plain.as_str()).any(is_stricter))
    }

    fn host_selects_target(&self) -> bool {
        let target = self.parts().map(|(_, target)| target);
        let mut targets = target.into_iter().chain(&self.http_target);
        targets.any(|target| target.fixed().is_none())
    }
}
