//! Samples the agents and the requests of each site. Problems, metrics and the page show the latest sample.

mod outcomes;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::config::{AgentSelector, Site};
use mesh_io::live::Live;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::target::Target;
use tokio::time::Instant;

use self::outcomes::History;
pub(super) use self::outcomes::{Outcome, OutcomeCounters, Tally};
use super::directory::AgentDirectory;
use super::lifecycle::{Lifecycle, Phase};
use super::metrics::ProxyMetrics;
use super::router::{Condition, Destination, Router};
use super::settings::ProxySettings;

/// The time between samples. A site must also lack agents for this long, so that a restart is not a problem.
const INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a sample lasts at least this multiple of the sample's duration, because thousands of patterns can
/// match thousands of agents each.
const PAUSE_FACTOR: u32 = 20;

/// The agents of a site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub(crate) struct SiteAgents {
    pub(super) healthy: usize,
    /// Connected here, but silent, without the service, or failing its check.
    pub(super) unhealthy: usize,
    /// Connected only to peers, or in another cluster, whatever their health. Alerts add up the proxies that hold them.
    pub(super) remote: usize,
}

/// The state of a site in a sample.
#[derive(Debug, Clone, Default)]
pub(super) struct SiteHealth {
    pub(super) label: String,
    /// As in `service:web of a1`.
    pub(super) destination: String,
    /// `None` if the site is not monitored, clients choose the agent, or the proxy dials the target itself.
    pub(super) agents: Option<SiteAgents>,
    /// It has had neither a healthy nor a remote agent for [`INTERVAL`].
    pub(super) is_unavailable: bool,
    pub(super) recent: Tally,
    /// The time from the first to the latest failure, while most requests fail.
    pub(super) failing_for: Option<Duration>,
}

/// What earlier samples have shown about a site.
#[derive(Debug, Default)]
struct SiteRecord {
    history: History,
    unavailable_since: Option<Instant>,
}

/// By label and destination, so that a site with a new destination starts without failures.
type SiteRecords = BTreeMap<(String, String), SiteRecord>;

/// Takes the samples.
#[derive(Debug)]
pub(super) struct SiteMonitor {
    pub(super) settings: Arc<ProxySettings>,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) directory: Arc<AgentDirectory>,
    pub(super) router: Arc<Router>,
    pub(super) metrics: Arc<ProxyMetrics>,
    /// The latest sample, ordered by label.
    pub(super) sites: Arc<Live<Vec<SiteHealth>>>,
}

impl SiteMonitor {
    /// Pauses while the proxy joins, because it does not know the agents of its peers yet. Never completes.
    pub(super) async fn run(self) {
        let mut changes = self.settings.changes();
        let mut records = SiteRecords::new();
        loop {
            let joined = self.lifecycle.wait_for(|phase| phase != Phase::Joining);
            joined.await;
            let started = Instant::now();
            let sites = self.sample(&mut records, started).await;
            self.metrics.set_site_health(&self.sites.now(), &sites);
            self.sites.replace(sites);
            let pause = INTERVAL.max(started.elapsed() * PAUSE_FACTOR);
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = tokio::time::sleep(pause), if !records.is_empty() => {}
            }
        }
    }

    async fn sample(&self, records: &mut SiteRecords, now: Instant) -> Vec<SiteHealth> {
        let config = self.settings.config();
        let mut configured: Vec<&Site> = config.sites.iter().collect();
        configured.sort_by_key(|site| &site.label);
        let mut earlier = std::mem::take(records);
        let mut by_destination = HashMap::new();
        let mut sites = Vec::with_capacity(configured.len());
        for site in configured {
            let (label, destination) = (site.label.clone(), site.destination());
            let agents = by_destination
                .entry(destination.clone())
                .or_insert_with(|| self.count_agents(site));
            let agents = agents.filter(|_| site.is_monitored);
            let key = (label.clone(), destination.clone());
            let mut record = earlier.remove(&key).unwrap_or_default();
            let tally = self
                .metrics
                .site_outcomes(&label)
                .map(|outcomes| outcomes.take(site.is_templated(), site.target_http2));
            record.history.add(tally.unwrap_or_default(), now);
            // The site is reported as unavailable, and these failures must not outlast that.
            if agents == Some(SiteAgents::default()) {
                record.history = History::default();
            }
            record.unavailable_since = agents
                .filter(|agents| agents.healthy + agents.remote == 0)
                .map(|_| record.unavailable_since.unwrap_or(now));
            sites.push(SiteHealth {
                label,
                destination,
                agents,
                is_unavailable: record
                    .unavailable_since
                    .is_some_and(|since| now - since >= INTERVAL),
                recent: record.history.recent(),
                failing_for: record.history.failing_for().filter(|_| site.is_monitored),
            });
            records.insert(key, record);
            tokio::task::yield_now().await;
        }
        sites
    }

    /// Returns `None` if the site needs no agent, or clients choose it.
    fn count_agents(&self, site: &Site) -> Option<SiteAgents> {
        let (selector, target) = site.fixed_parts();
        let mut agents = SiteAgents::default();
        match selector? {
            AgentSelector::Pattern(pattern) => {
                for name in self.router.connected_agents(pattern) {
                    self.count_agent(&mut agents, &name, target);
                }
            }
            AgentSelector::One(agent) => match self.router.resolve(agent) {
                Some(Destination::Here) => return None,
                Some(Destination::Agent(name)) => {
                    self.count_agent(&mut agents, &name, target);
                }
                Some(Destination::Cluster(cluster)) => {
                    agents.remote = self.directory.is_connected(&(&cluster).into()).into();
                }
                None => {}
            },
        }
        Some(agents)
    }

    fn count_agent(&self, agents: &mut SiteAgents, name: &NodeName, target: Option<&Target>) {
        let is_here = self.directory.connections.has(&AgentName::from(name));
        let worst = if is_here {
            Condition::Leaving
        } else {
            Condition::FailsCheck
        };
        let is_usable = match target {
            Some(target) => self.router.reported_condition(name, target) <= worst,
            None => self.directory.is_connected(&name.into()),
        };
        match (is_here, is_usable) {
            (true, true) => agents.healthy += 1,
            (true, false) => agents.unhealthy += 1,
            (false, true) => agents.remote += 1,
            (false, false) => {}
        }
    }
}
