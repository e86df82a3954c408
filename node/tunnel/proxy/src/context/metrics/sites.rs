//! The metrics of sites, of failover between agents, and of the PROXY protocol.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{Site, SiteScheme};
use mesh_io::live::Live;
use mesh_link::observe::metrics::MetricsError;
use mesh_proto::labels;
use mesh_proto::refusal::Reason;
use prometheus::{
    Counter, CounterVec, Histogram, HistogramVec, IntCounter, IntCounterVec, Registry,
};

use super::outcomes::{Outcome, OutcomeCounters};
use super::{ABANDONED, ProxyMetrics, RequestEnd, catalog};

const CLASSES: [&str; 5] = ["2xx", "3xx", "4xx", "5xx", ABANDONED];

/// The maximum number of sites with a histogram, which has 17 series. They are the first by name, so that proxies with
/// the same sites select the same ones.
const HISTOGRAMS_MAX: usize = 100;

#[derive(Debug, Clone)]
pub(super) struct SiteMetrics {
    requests: IntCounterVec,
    seconds: CounterVec,
    durations: HistogramVec,
    /// The series of the configured sites. A request that outlives its site must not create them again.
    by_site: Arc<Live<BTreeMap<String, SiteSeries>>>,
    failovers: IntCounterVec,
    proxy_headers: IntCounterVec,
}

#[derive(Debug)]
struct SiteSeries {
    outcomes: Arc<OutcomeCounters>,
    /// `None` for a passthrough site.
    http: Option<HttpSeries>,
}

#[derive(Debug)]
struct HttpSeries {
    requests: [IntCounter; CLASSES.len()],
    seconds: Counter,
    durations: Option<Histogram>,
}

impl SiteMetrics {
    pub(super) fn new(registry: &Registry) -> Result<Self, MetricsError> {
        Ok(Self {
            requests: catalog::SITE_REQUESTS.register(registry)?,
            seconds: catalog::SITE_REQUEST_SECONDS.register(registry)?,
            durations: catalog::SITE_REQUEST_DURATION_SECONDS.register(registry)?,
            by_site: Arc::new(Live::new(BTreeMap::new())),
            failovers: catalog::INGRESS_FAILOVERS.register(registry)?,
            proxy_headers: catalog::INGRESS_PROXY_HEADERS.register(registry)?,
        })
    }

    fn set_sites<'a>(&self, sites: impl Iterator<Item = (&'a str, SiteScheme)>) {
        let before = self.by_site.now();
        let mut histograms = 0..HISTOGRAMS_MAX;
        let mut new = BTreeMap::new();
        for (label, scheme) in sites.collect::<BTreeMap<_, _>>() {
            let http = (scheme != SiteScheme::Passthrough).then(|| HttpSeries {
                requests: CLASSES.map(|class| self.requests.with_label_values(&[label, class])),
                seconds: self.seconds.with_label_values(&[label]),
                durations: histograms
                    .next()
                    .map(|_| self.durations.with_label_values(&[label])),
            });
            let outcomes = before.get(label).map(|series| series.outcomes.clone());
            let outcomes = outcomes.unwrap_or_default();
            new.insert(label.to_owned(), SiteSeries { outcomes, http });
        }
        // A removal fails only if the series does not exist.
        for label in before.keys() {
            let http = new.get(label).and_then(|series| series.http.as_ref());
            if http.is_none_or(|http| http.durations.is_none()) {
                let _ = self.durations.remove_label_values(&[label]);
            }
            if http.is_none() {
                let _ = self.seconds.remove_label_values(&[label]);
                for class in CLASSES {
                    let _ = self.requests.remove_label_values(&[label.as_str(), class]);
                }
            }
        }
        self.by_site.replace(new);
    }

    fn record(&self, label: &str, end: RequestEnd, outcome: Option<Outcome>, duration: Duration) {
        let by_site = self.by_site.now();
        let Some(series) = by_site.get(label) else {
            return;
        };
        if let Some(outcome) = outcome {
            series.outcomes.record(outcome, duration);
        }
        if let Some(http) = &series.http {
            let class = match end {
                RequestEnd::Status(status) => usize::from((status / 100).clamp(2, 5) - 2),
                RequestEnd::Abandoned => CLASSES.len() - 1,
            };
            http.requests[class].inc();
            http.seconds.inc_by(duration.as_secs_f64());
            if let Some(durations) = &http.durations {
                durations.observe(duration.as_secs_f64());
            }
        }
    }
}

labels! {
    /// The result of reading a PROXY header.
    #[derive(Debug, Clone, Copy)]
    pub(crate) enum ProxyHeaderResult {
        Ok = "ok",
        Missing = "missing",
        Malformed = "malformed",
        Timeout = "timeout",
    }
    pub(super) const ALL;
}

impl ProxyMetrics {
    /// Creates the series of new sites, and removes those of sites that are not listed.
    pub(crate) fn set_sites<'a>(&self, sites: impl Iterator<Item = &'a Site>) {
        self.sites
            .set_sites(sites.map(|site| (site.label.as_str(), site.scheme)));
    }

    /// Counts a request of a site, or a connection of a passthrough site, whose client has waited for `duration`.
    pub fn site_request(
        &self,
        label: &str,
        end: RequestEnd,
        outcome: Option<Outcome>,
        duration: Duration,
    ) {
        self.sites.record(label, end, outcome, duration);
    }

    /// Returns the counters of a configured site.
    pub fn site_outcomes(&self, label: &str) -> Option<Arc<OutcomeCounters>> {
        Some(self.sites.by_site.now().get(label)?.outcomes.clone())
    }

    /// Counts a dial that moves on to another agent.
    pub(crate) fn failover(&self, reason: Reason) {
        self.sites
            .failovers
            .with_label_values(&[reason.as_str()])
            .inc();
    }

    pub(crate) fn proxy_header(&self, result: ProxyHeaderResult) {
        self.sites
            .proxy_headers
            .with_label_values(&[result.as_str()])
            .inc();
    }
}

#[cfg(test)]
mod tests {
    use mesh_link::observe::metrics;

    use super::*;

    #[test]
    fn series_are_bounded_and_removed_with_their_sites() {
        let registry = Registry::new();
        let sites = SiteMetrics::new(&registry).unwrap();
        let labels: Vec<_> = (0..4096).map(|number| format!("s{number:04}/")).collect();
        let set = |labels: &[String]| {
            sites.set_sites(labels.iter().map(|it| (it.as_str(), SiteScheme::Http)));
        };
        let lines = |part: &str| metrics::encode(&registry).unwrap().matches(part).count();
        set(&labels[1..]);
        assert_eq!((lines("s0100/"), lines("s0101/")), (6 + 17, 6));
        set(&labels);
        assert_eq!(lines("site=\""), 4096 * 6 + 100 * 17);

        sites.record(
            "s4095/",
            RequestEnd::Status(200),
            None,
            Duration::from_millis(1500),
        );
        assert_eq!(lines("seconds_total{site=\"s4095/\"} 1.5\n"), 1);
        set(&labels[..1]);
        sites.record("s4095/", RequestEnd::Abandoned, None, Duration::ZERO);
        assert_eq!(lines("site=\""), 6 + 17);
    }
}
