//! Combines the sites of several proxies for the page.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::admin_api::SiteState;

use super::{SITES_MAX, SiteReport, SitesReport};
use crate::report::whole_mesh::add_name;

impl SitesReport {
    /// Makes one row of a site for the proxies at which it has the same destination, state and access.
    ///
    /// A site that does not work at one proxy is `unknown` at those where no recent request has tested it.
    pub(in crate::report) fn merge<'a>(parts: impl Iterator<Item = (&'a str, &'a Self)>) -> Self {
        let parts: Vec<_> = parts.collect();
        let broken: BTreeSet<_> = parts
            .iter()
            .flat_map(|(_, part)| &part.sites)
            .filter(|site| site.state.may_concern_all_proxies())
            .map(|site| (&site.site, &site.destination))
            .collect();

        let mut rows = BTreeMap::new();
        let mut unlisted = 0;
        for (proxy, part) in parts {
            unlisted = unlisted.max(part.count.saturating_sub(part.sites.len()));
            for site in &part.sites {
                let is_untested = site.state == SiteState::Ok && site.requests == 0;
                let state = match is_untested && broken.contains(&(&site.site, &site.destination)) {
                    true => SiteState::Unknown,
                    false => site.state,
                };
                let access = (site.access.level as u8, &site.access.detail);
                let key = (&site.site, state, &site.destination, access);
                let row = rows.entry(key).or_insert_with(|| SiteReport {
                    state,
                    requests: 0,
                    failed: 0,
                    mean_seconds: None,
                    proxies: Vec::new(),
                    slowest: None,
                    ..site.clone()
                });
                row.add(proxy, site);
            }
        }
        let mut sites = Vec::from_iter(rows.into_values());
        let count = sites.len().saturating_add(unlisted);
        sites.sort_by_key(|site| site.state.min(SiteState::Ok));
        sites.truncate(SITES_MAX);
        Self { count, sites }
    }
}

impl SiteReport {
    fn add(&mut self, proxy: &str, other: &Self) {
        if let Some(mean) = other.mean_seconds {
            let [before, more] =
                [&*self, other].map(|it| it.requests.saturating_sub(it.failed) as f64);
            let sum = self.mean_seconds.unwrap_or_default() * before + mean * more;
            self.mean_seconds = Some(sum / (before + more).max(1.0));
            if self.slowest.as_ref().is_none_or(|(_, it)| *it < mean) {
                self.slowest = Some((proxy.to_owned(), mean));
            }
        }
        self.url = self.url.take().or_else(|| other.url.clone());
        self.requests = self.requests.saturating_add(other.requests);
        self.failed = self.failed.saturating_add(other.failed);
        add_name(&mut self.proxies, proxy);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn times_are_weighted_and_a_fault_keeps_its_own_row() {
        let report = |state: &str, requests: u64, mean: f64| -> SitesReport {
            let site = json!({
                "site": "a.test/", "destination": "service:web of a1", "state": state, "requests": requests,
                "failed": 1, "mean_seconds": mean, "access": { "level": "public", "protected_by": [] },
            });
            serde_json::from_value(json!({"count": 1, "sites": [site]})).unwrap()
        };
        let parts = [
            report("ok", 4, 1.0),
            report("ok", 2, 5.0),
            report("failing", 2, 9.0),
        ];
        let merged = SitesReport::merge(["p1", "p2", "p3"].into_iter().zip(&parts));
        let (failing, ok) = (&merged.sites[0], &merged.sites[1]);
        assert_eq!((merged.count, failing.proxies.join(",")), (2, "p3".into()));
        assert_eq!((ok.requests, ok.failed, ok.mean_seconds), (6, 2, Some(2.0)));
        assert_eq!(ok.slowest, Some(("p2".into(), 5.0)));
    }
}
