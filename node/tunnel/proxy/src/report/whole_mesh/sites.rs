//! `/api/v1/mesh/sites`: one entry for the proxies that describe a site or a port in the same way.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::admin_api::{MeshSite, MeshSites, SiteEntry, SiteList, SiteState, SitesQuery};

use super::{Query, Reader, add_name};
use crate::report::ProxyReporter;

impl ProxyReporter {
    /// The sites and the ports of all proxies that `query` selects.
    pub async fn mesh_sites(&self, reader: Reader<'_>, query: SitesQuery) -> MeshSites {
        let (mut sites, mut ports) = (Entries::default(), Entries::default());
        let mut add = |proxy: &str, part: SiteList| {
            sites.add(proxy, part.sites);
            ports.add(proxy, part.ports);
        };
        let proxy = self.settings.name.to_string();
        add(&proxy, self.site_list(&query).await);
        let coverage = self.gather(reader, Query::Sites(query), add).await;
        let mut sites = sites.finish();
        let mut ports = ports.finish();
        sites.sort_by(|a, b| {
            let first = (&a.entry.name, &a.entry.path, a.entry.state, &a.proxies);
            first.cmp(&(&b.entry.name, &b.entry.path, b.entry.state, &b.proxies))
        });
        // The ports of this proxy keep the order of its config.
        ports.sort_by_key(|port| {
            (!port.proxies.contains(&proxy)).then(|| (port.entry.name.clone(), port.entry.state))
        });
        MeshSites {
            proxy,
            sites,
            ports,
            coverage,
        }
    }
}

#[derive(Default)]
struct Entries {
    list: Vec<MeshSite>,
    /// By the JSON of an entry without its times.
    positions: BTreeMap<String, usize>,
}

impl Entries {
    fn add(&mut self, proxy: &str, entries: Vec<SiteEntry>) {
        for entry in entries {
            let proxies = vec![proxy.to_owned()];
            self.insert(MeshSite { entry, proxies });
        }
    }

    /// Returns the list. A site that does not work at one proxy is `unknown` at those where no recent request has
    /// tested it.
    fn finish(self) -> Vec<MeshSite> {
        let identity = |entry: &SiteEntry| {
            let destination = (entry.agent.clone(), entry.target.clone());
            (entry.name.clone(), entry.path.clone(), destination)
        };
        let broken: BTreeSet<_> = self
            .list
            .iter()
            .filter(|site| site.entry.state.may_concern_all_proxies())
            .map(|site| identity(&site.entry))
            .collect();

        // Without `is_untested`, more entries are equal.
        let mut merged = Self::default();
        for mut site in self.list {
            let is_untested = std::mem::take(&mut site.entry.is_untested);
            if is_untested && broken.contains(&identity(&site.entry)) {
                site.entry.state = SiteState::Unknown;
            }
            merged.insert(site);
        }
        merged.list
    }

    fn insert(&mut self, MeshSite { entry, proxies }: MeshSite) {
        let mut timeless = entry.clone();
        if let Some(tls) = &mut timeless.certificate {
            (tls.expiry, tls.next_order) = (None, None);
        }
        let key = serde_json::to_string(&timeless).unwrap_or_default();
        let position = *self.positions.entry(key).or_insert(self.list.len());
        let Some(known) = self.list.get_mut(position) else {
            self.list.push(MeshSite { entry, proxies });
            return;
        };
        for proxy in &proxies {
            add_name(&mut known.proxies, proxy);
        }
        if left_seconds(&entry) < left_seconds(&known.entry) {
            known.entry = entry;
        }
    }
}

fn left_seconds(entry: &SiteEntry) -> f64 {
    let expiry = (entry.certificate.as_ref()).and_then(|tls| tls.expiry.as_ref());
    expiry.map_or(f64::INFINITY, |expiry| expiry.left_seconds)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    peer_sites,
    [
        r#"{"proxy":"p1","ports":[],"sites":[{"name":"a.test","path":"/","state":"ok","agent":"a1",
        "target":"service:web","access":{"level":"protected","protected_by":["tokens"]},
        "certificate":{"state":"valid","acme":true,"expiry":{"expires":"","left_seconds":1}}}]}"#
    ],
    |json: &[u8]| {
        let Ok(part) = serde_json::from_slice::<SiteList>(json) else {
            return;
        };
        let mut entries = Entries::default();
        entries.add("p3", part.sites.clone());
        entries.add("p2", part.sites);
        assert!(entries.finish().iter().all(|it| it.proxies == ["p2", "p3"]));
    }
);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_untested_site_is_unknown_only_while_it_fails_elsewhere() {
        let states = |at_first: &str| {
            let mut entries = Entries::default();
            for (proxy, state, is_untested) in [
                ("p1", at_first, false),
                ("p2", "ok", true),
                ("p3", "ok", false),
            ] {
                let site = json!({
                    "name": "a.test", "path": "/", "state": state, "agent": "a1", "target": "service:web",
                    "access": { "level": "public", "protected_by": [] }, "is_untested": is_untested,
                });
                entries.add(proxy, vec![serde_json::from_value(site).unwrap()]);
            }
            let describe =
                |site: MeshSite| format!("{:?} at {}", site.entry.state, site.proxies.join(","));
            entries
                .finish()
                .into_iter()
                .map(describe)
                .collect::<Vec<_>>()
        };
        assert_eq!(states("ok"), ["Ok at p1,p2,p3"]);
        assert_eq!(
            states("failing"),
            ["Failing at p1", "Unknown at p2", "Ok at p3"]
        );
    }

    #[test]
    fn equal_sites_share_an_entry_with_the_first_expiry() {
        let mut entries = Entries::default();
        for (proxy, state, left) in [("p3", "ok", 90), ("p2", "failing", 5), ("p1", "ok", 30)] {
            let site = json!({
                "name": "a.test", "path": "/", "state": state, "agent": "a1", "target": "service:web",
                "access": { "level": "public", "protected_by": [] },
                "certificate": { "state": "valid", "acme": true, "expiry": { "expires": proxy, "left_seconds": left } },
            });
            entries.add(proxy, vec![serde_json::from_value(site).unwrap()]);
        }
        let found = (entries.list.iter()).map(|it| (it.proxies.join(","), left_seconds(&it.entry)));
        assert_eq!(
            Vec::from_iter(found),
            [("p1,p3".to_owned(), 30.0), ("p2".to_owned(), 5.0)]
        );
    }
}
