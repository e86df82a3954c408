//! The problems of sites and ports, and their lists for the page.

use mesh_core::api::admin_api::{
    PORTS_FAILING, PORTS_UNAVAILABLE, Problem, SITES_FAILING, SITES_UNAVAILABLE,
};
use mesh_core::observe::problems::listed;
use mesh_proto::sorted::Sort as _;
use serde::Serialize;

use super::Observer;
use crate::acme::CertificateState;
use crate::health::sites::{SiteAgents, SiteHealth};

/// The maximum number of sites in a report, which the page receives every other second.
const SITES_MAX: usize = 200;

/// The sites or the ports of a proxy: those with a problem first, and then by name.
#[derive(Debug, Default, Serialize)]
pub struct SitesReport {
    /// Includes the sites that are not listed.
    count: usize,
    sites: Vec<SiteReport>,
}

#[derive(Debug, Serialize)]
struct SiteReport {
    site: String,
    destination: String,
    state: SiteState,
    agents: Option<SiteAgents>,
    /// The recent requests.
    requests: u64,
    failed: u64,
    /// The mean time to the head of a response, without the failed requests.
    mean_seconds: Option<f64>,
}

/// The worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum SiteState {
    Unavailable,
    Failing,
    NoCertificate,
    /// Some of its agents are unhealthy, its certificate was not renewed, or most requests fail without a problem being reported.
    Degraded,
    Ok,
}

impl SiteState {
    fn of(site: &SiteHealth) -> Self {
        if site.is_unavailable {
            Self::Unavailable
        } else if site.failing_for.is_some() {
            Self::Failing
        } else if site.certificate == CertificateState::Missing {
            Self::NoCertificate
        } else if site.agents.is_some_and(|agents| agents.unhealthy > 0)
            || site.certificate == CertificateState::NotRenewed
            || site.recent.mostly_fails()
        {
            Self::Degraded
        } else {
            Self::Ok
        }
    }
}

impl Observer {
    /// The sites, as of the latest sample.
    pub fn sites(&self) -> SitesReport {
        report(&self.sites.now())
    }

    /// The `tcp` and `udp` ingresses, as of the latest sample.
    pub fn ports(&self) -> SitesReport {
        report(&self.ports.now())
    }
}

fn report(sites: &[SiteHealth]) -> SitesReport {
    let mut ordered: Vec<&SiteHealth> = sites.iter().collect();
    ordered.order_by_key(|site| SiteState::of(site));
    let reports = ordered.into_iter().take(SITES_MAX).map(|site| {
        let recent = site.recent;
        SiteReport {
            site: site.label.clone(),
            destination: site.destination.clone(),
            state: SiteState::of(site),
            agents: site.agents,
            requests: recent.requests(),
            failed: recent.failed,
            mean_seconds: (recent.served > 0)
                .then(|| recent.served_time.as_secs_f64() / recent.served as f64),
        }
    });
    SitesReport {
        count: sites.len(),
        sites: reports.collect(),
    }
}

/// The words in which the problems of sites and of ports differ.
struct Wording {
    noun: &'static str,
    uses: &'static str,
    /// The arguments of `mesh explain`.
    explain: &'static str,
    logged: &'static str,
    unavailable: &'static str,
    failing: &'static str,
}

pub(super) fn site_problems(sites: &[SiteHealth]) -> impl Iterator<Item = Problem> + use<> {
    let wording = Wording {
        noun: "site",
        uses: "requests",
        explain: "URL",
        logged: "the status and reason of each request",
        unavailable: SITES_UNAVAILABLE,
        failing: SITES_FAILING,
    };
    problems(sites, &wording, |site| {
        format!("{} of {}", site.recent.failed, site.recent.requests())
    })
}

pub(super) fn port_problems(ports: &[SiteHealth]) -> impl Iterator<Item = Problem> + use<> {
    let wording = Wording {
        noun: "port",
        uses: "connections",
        explain: "AGENT TARGET",
        logged: "the result of each dial",
        unavailable: PORTS_UNAVAILABLE,
        failing: PORTS_FAILING,
    };
    problems(ports, &wording, |port| {
        let (failed, all) = (port.recent.failed, port.recent.requests());
        format!("{failed} of {all}, to {}", port.destination)
    })
}

/// Returns at most one problem of each kind. A site without an agent is not also reported as failing.
fn problems(
    sites: &[SiteHealth],
    wording: &Wording,
    failures: fn(&SiteHealth) -> String,
) -> impl Iterator<Item = Problem> + use<> {
    let Wording {
        noun,
        uses,
        explain,
        logged,
        ..
    } = wording;
    let describe = |state, detail: fn(&SiteHealth) -> String| {
        let matching = sites.iter().filter(|site| SiteState::of(site) == state);
        let texts: Vec<String> = matching
            .map(|site| format!("{} ({})", site.label, detail(site)))
            .collect();
        Some((texts.len(), listed(&texts)?))
    };
    let unavailable = describe(SiteState::Unavailable, |site| site.destination.clone());
    let unavailable = unavailable.map(|(count, names)| {
        let what = match count {
            1 => format!("a {noun} has no healthy agent: {names}"),
            _ => format!("{count} {noun}s have no healthy agent: {names}"),
        };
        let remedy = format!("check that the agents run, offer the service and pass its health check; `mesh explain {explain}` shows which step fails");
        Problem::named(wording.unavailable, what, remedy)
    });
    let failing = describe(SiteState::Failing, failures);
    let failing = failing.map(|(count, names)| {
        let what = match count {
            1 => format!("a {noun} fails most of its {uses}: {names}"),
            _ => format!("{count} {noun}s fail most of their {uses}: {names}"),
        };
        let remedy = format!("run `mesh explain {explain}`; if it reaches the target, read the target's log; the access log has {logged}");
        Problem::named(wording.failing, what, remedy)
    });
    unavailable.into_iter().chain(failing)
}

#[cfg(test)]
mod tests {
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
        let report = report(&sites);
        assert_eq!((report.count, report.sites.len()), (4096, SITES_MAX));
        let names = [0, 12, 13].map(|index| report.sites[index].site.as_str());
        assert_eq!(names, ["s4084/", "s4083/", "s0000/"]);

        let problems: Vec<_> = site_problems(&sites).map(|problem| problem.what).collect();
        assert!(problems[0].starts_with("12 sites have no healthy agent: s4084/ (service:web"));
        assert!(problems[0].ends_with(" and 2 more"));
        assert!(problems[1].starts_with("a site fails most of its requests: s4083/"));
        assert_eq!(site_problems(&sites[..4083]).count(), 0);
    }
}
