//! The problems of sites and ports, and their lists for the page.

pub(super) mod access;
pub(super) mod faults;
pub(super) mod list;
mod merge;
mod tls;

use std::collections::HashMap;

use mesh_api::admin_api::{SiteAccess, SiteState};
use serde::{Deserialize, Serialize};

use self::list::Catalog;
use super::ProxyReporter;
use crate::health::sites::{SiteAgents, SiteHealth, Standby};
use crate::site_certificates::CertificateState;

/// The maximum number of sites in a report, which the page receives every other second.
const SITES_MAX: usize = 200;

/// The sites or the ports of a proxy: those with a problem first, and then by name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SitesReport {
    /// Includes the sites that are not listed.
    count: usize,
    sites: Vec<SiteReport>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct SiteReport {
    site: String,
    /// Absent for a port, a wildcard, and a site that no ingress serves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    destination: String,
    state: SiteState,
    access: SiteAccess,
    agents: Option<SiteAgents>,
    /// The recent requests.
    requests: u64,
    failed: u64,
    /// The mean time to the head of a response, without the failed requests.
    mean_seconds: Option<f64>,
    /// In a report of the whole mesh, the proxies whose requests the row adds up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    proxies: Vec<String>,
    /// Of those, the one with the highest mean time, and that time in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    slowest: Option<(String, f64)>,
}

/// Returns the state by the agents and the requests alone.
fn health_state(site: &SiteHealth) -> SiteState {
    if site.agents.is_some_and(|it| it.healthy + it.remote == 0) || site.is_unavailable {
        SiteState::Unavailable
    } else if site.failing_for.is_some() {
        SiteState::Failing
    } else if site.agents.is_some_and(|it| it.unhealthy > 0)
        || site.recent.mostly_fails()
        || site.standby.and_then(Standby::fault).is_some()
    {
        SiteState::Degraded
    } else if site.is_monitored {
        SiteState::Ok
    } else {
        SiteState::Unknown
    }
}

impl ProxyReporter {
    /// The sites of the latest sample.
    pub fn sites(&self) -> SitesReport {
        let config = self.settings.config();
        let catalog = Catalog::new(self, &config);
        report(&self.sites.now(), &|health| {
            let (name, path) = health.label.split_at(health.label.find('/')?);
            let site = config.sites.lookup(name)?.for_path(path)?;
            let entry = (site.label == health.label).then(|| catalog.site(site, Some(health)))?;
            Some((entry.state, entry.access, catalog.site_url(site)))
        })
    }

    /// The `tcp` and `udp` ingresses of the latest sample.
    pub fn ports(&self) -> SitesReport {
        let config = self.settings.config();
        let catalog = Catalog::new(self, &config);
        let ports = catalog.ports.iter();
        let ports: HashMap<_, _> = ports.map(|it| (it.0.name.to_string(), it)).collect();
        report(&self.ports.now(), &|health| {
            let entry = catalog.port(ports.get(&health.label)?, Some(health));
            Some((entry.state, entry.access, None))
        })
    }
}

/// The text is the URL. Returns `None` for a site that a reload has removed since the sample.
type Describe<'a> = &'a dyn Fn(&SiteHealth) -> Option<(SiteState, SiteAccess, Option<String>)>;

/// Chooses the sites by the sample, and describes only those.
fn report(sites: &[SiteHealth], describe: Describe<'_>) -> SitesReport {
    let mut ordered: Vec<&SiteHealth> = sites.iter().collect();
    ordered.sort_by_key(|site| {
        health_state(site).min(match site.certificate {
            CertificateState::Missing => SiteState::NoCertificate,
            CertificateState::NotRenewed => SiteState::Degraded,
            CertificateState::Ok => SiteState::Ok,
        })
    });
    let reports = ordered.into_iter().take(SITES_MAX).filter_map(|site| {
        let ((state, access, url), recent) = (describe(site)?, site.recent);
        Some(SiteReport {
            site: site.label.clone(),
            url,
            destination: site.destination.clone(),
            state,
            access,
            agents: site.agents,
            requests: recent.requests(),
            failed: recent.failed,
            mean_seconds: (recent.served > 0)
                .then(|| recent.served_time.as_secs_f64() / recent.served as f64),
            proxies: Vec::new(),
            slowest: None,
        })
    });
    let mut reports = Vec::from_iter(reports);
    reports.sort_by_key(|site| site.state.min(SiteState::Ok));
    SitesReport {
        count: sites.len(),
        sites: reports,
    }
}

#[cfg(test)]
mod tests {
    use mesh_api::admin_api::AccessLevel;

    use super::*;

    #[test]
    fn broken_sites_are_reported_among_thousands() {
        let site = |number| SiteHealth {
            label: format!("s{number:04}/"),
            destination: "service:web of a1".into(),
            is_unavailable: number >= 4084,
            failing_for: (number >= 4083).then(Default::default),
            ..SiteHealth::default()
        };
        let sites: Vec<_> = (0..4096).map(site).collect();
        let report = report(&sites, &|site| {
            let access = SiteAccess {
                level: AccessLevel::Public,
                protected_by: Vec::new(),
                sso: false,
                detail: None,
            };
            Some((health_state(site), access, None))
        });
        assert_eq!((report.count, report.sites.len()), (4096, SITES_MAX));
        let names = [0, 12, 13].map(|index| report.sites[index].site.as_str());
        assert_eq!(names, ["s4084/", "s4083/", "s0000/"]);

        let problems: Vec<_> = faults::find(&sites, &[])
            .iter()
            .map(|it| it.problem().what)
            .collect();
        assert!(problems[0].starts_with("12 sites have no healthy agent: s4084/ (service:web"));
        assert!(problems[0].ends_with(" and 2 more"));
        assert!(problems[1].starts_with("a site fails most of its requests: s4083/"));
        assert_eq!(faults::find(&sites[..4083], &[]).len(), 0);
    }
}
