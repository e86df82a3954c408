//! Keeps a wildcard site from reaching the service of another site by its alias.

use mesh_proto::site::SiteTable;

use super::Site;

impl Site {
    /// Whether `host` must not select a service by its alias. Only agents know aliases, so this errs on the safe side.
    pub fn forbids_alias(&self, host: &str, sites: &SiteTable<Self>) -> bool {
        let target = self.parts().map(|(_, target)| target);
        let mut targets = target.into_iter().chain(&self.http_target);
        // `admin-80` would bypass the site of `admin`, and `80` would lead `service:web-{}` to `web`.
        targets.any(|it| it.fixed().is_none())
            && (sites.has_similar_name(host) || host.starts_with(|it: char| it.is_ascii_digit()))
    }
}
