//! Samples the agents and the requests of each site. Problems, metrics and the page show the latest sample.
//!
//! A `tcp` or `udp` ingress is sampled as a site whose requests are its connections.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use mesh_api::admin_api::SiteMistake;
use mesh_config::{AgentChoice, Site};
use mesh_io::live::Live;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::target::{DialTarget, IpProtocol};
use tokio::time::Instant;

use super::gauges;
use crate::context::environment::Environment;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::metrics::outcomes::{History, Sample, Tally};
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::ingress::RunningPort;
use crate::router::{Condition, Destination, Router};
use crate::site_certificates::{CertificateState, SiteCertificates};

/// The time between samples. A site must also lack agents for this long, so that a restart is not a problem.
const INTERVAL: Duration = Duration::from_secs(5);

/// The pause after a sample lasts at least this multiple of the sample's duration, because thousands of patterns can
/// match thousands of agents each.
const PAUSE_FACTOR: u32 = 20;

/// The agents of a site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub(crate) struct SiteAgents {
    pub(crate) healthy: usize,
    /// Connected here, but silent, without the service or its protocol, or failing its check.
    pub(crate) unhealthy: usize,
    /// Connected only to peers, or in another cluster, whatever their health. Alerts add up the proxies that hold them.
    pub(crate) remote: usize,
}

/// The standby agents of a site, at any proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Standby {
    pub(crate) healthy: usize,
    /// One is healthy, and no main agent is.
    pub(crate) is_in_use: bool,
}

impl Standby {
    pub(crate) fn fault(self) -> Option<StandbyFault> {
        match self.healthy {
            0 => Some(StandbyFault::Missing),
            _ => self.is_in_use.then_some(StandbyFault::InUse),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StandbyFault {
    InUse,
    Missing,
}

/// The state of a site in a sample.
#[derive(Debug, Clone, Default)]
pub(crate) struct SiteHealth {
    pub(crate) label: String,
    /// As in `service:web of a1`.
    pub(crate) destination: String,
    pub(crate) is_monitored: bool,
    /// `None` if the site is not monitored, clients choose the agent, or the proxy dials the target itself.
    pub(crate) agents: Option<SiteAgents>,
    /// It has had neither a healthy nor a remote agent for [`INTERVAL`].
    pub(crate) is_unavailable: bool,
    /// `None` if the site has no standby, or is not monitored.
    pub(crate) standby: Option<Standby>,
    /// The fault of the standby, if it has lasted for [`INTERVAL`].
    pub(crate) standby_problem: Option<StandbyFault>,
    pub(crate) recent: Tally,
    /// The time from the first to the latest failure, while most requests fail.
    pub(crate) failing_for: Option<Duration>,
    pub(crate) certificate: CertificateState,
    /// An agent that is connected here offers the service for the other protocol.
    pub(crate) mistake: Option<SiteMistake>,
}

/// What earlier samples have shown about a site.
#[derive(Debug, Default)]
struct SiteRecord {
    history: History,
    unavailable_since: Option<Instant>,
    standby_fault: Option<(StandbyFault, Instant)>,
}

impl SiteRecord {
    /// Adds a sample, and returns the state after it.
    fn add(
        &mut self,
        (label, destination): (String, String),
        (agents, standby): (Option<SiteAgents>, Option<Standby>),
        sample: Sample,
        is_monitored: bool,
        now: Instant,
    ) -> SiteHealth {
        let agents = agents.filter(|_| is_monitored);
        let standby = standby.filter(|_| is_monitored);
        self.standby_fault = standby.and_then(Standby::fault).map(|fault| {
            let earlier = self.standby_fault.filter(|(earlier, _)| *earlier == fault);
            earlier.unwrap_or((fault, now))
        });
        self.history.add(sample, now);
        // The site is reported as unavailable, and these failures must not outlast that.
        if agents == Some(SiteAgents::default()) {
            self.history = History::default();
        }
        self.unavailable_since = agents
            .filter(|agents| agents.healthy + agents.remote == 0)
            .map(|_| self.unavailable_since.unwrap_or(now));
        SiteHealth {
            label,
            destination,
            is_monitored,
            agents,
            is_unavailable: self
                .unavailable_since
                .is_some_and(|since| now - since >= INTERVAL),
            standby,
            standby_problem: self
                .standby_fault
                .and_then(|(fault, since)| (now - since >= INTERVAL).then_some(fault)),
            recent: self.history.recent(),
            failing_for: self.history.failing_for().filter(|_| is_monitored),
            certificate: CertificateState::Ok,
            mistake: None,
        }
    }
}

/// By label and destination, so that a site with a new destination starts without failures.
type SiteRecords = BTreeMap<(String, String), SiteRecord>;

/// Takes the samples.
#[derive(Debug)]
pub(crate) struct SiteMonitor {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) directory: Arc<AgentDirectory>,
    pub(crate) router: Arc<Router>,
    pub(crate) env: Arc<Environment>,
    pub(crate) certificates: Arc<dyn SiteCertificates>,
    pub(crate) running_ports: Arc<Live<Vec<RunningPort>>>,
    /// The latest sample, ordered by label.
    pub(crate) sites: Arc<Live<Vec<SiteHealth>>>,
    /// The same of the ports, in the order of the config.
    pub(crate) ports: Arc<Live<Vec<SiteHealth>>>,
}

impl SiteMonitor {
    /// Pauses while the proxy joins, because it does not know the agents of its peers yet. Never completes.
    pub(crate) async fn run(self) {
        let (mut changes, mut port_changes) =
            (self.settings.changes(), self.running_ports.changes());
        let (mut records, mut port_records) = (SiteRecords::new(), SiteRecords::new());
        loop {
            let joined = self.lifecycle.wait_for(|phase| phase != Phase::Joining);
            joined.await;
            let started = Instant::now();
            changes.mark_unchanged();
            port_changes.mark_unchanged();
            let sites = self.sample(&mut records, started).await;
            gauges::export(&self.env.metrics.site_health, &self.sites.now(), &sites);
            self.sites.replace(sites);
            let ports = self.sample_ports(&mut port_records, started).await;
            gauges::export(&self.env.metrics.port_health, &self.ports.now(), &ports);
            self.ports.replace(ports);
            let pause = INTERVAL.max(started.elapsed() * PAUSE_FACTOR);
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = port_changes.changed() => {}
                () = tokio::time::sleep(pause), if !records.is_empty() || !port_records.is_empty() => {}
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
            let key = (site.label.clone(), site.destination());
            let standby = site.standby.as_ref().map(ToString::to_string);
            let entry = by_destination.entry((key.1.clone(), standby));
            let (agents, mistake) = entry.or_insert_with(|| {
                let Some(choice) = site.choice() else {
                    return ((None, None), None);
                };
                let target = site.fixed_parts().1.map(|it| IpProtocol::Tcp.to(it));
                let agents = self.count(choice, target.as_ref());
                let agent =
                    target.and_then(|target| self.find_wrong_protocol(choice, &target, agents.0));
                (agents, agent.as_ref().map(mistake_of_site))
            });
            let mut record = earlier.remove(&key).unwrap_or_default();
            let outcomes = self.env.metrics.site_outcomes(&site.label);
            let counts_unsupported = site.target_http2 && !site.clients_choose_tls_name();
            let sample = outcomes.map(|it| it.take(site.is_templated(), counts_unsupported));
            sites.push(SiteHealth {
                certificate: self
                    .certificates
                    .state_of(&site.name, self.env.clock.unix_time()),
                mistake: mistake.clone(),
                ..record.add(
                    key.clone(),
                    *agents,
                    sample.unwrap_or_default(),
                    site.is_monitored,
                    now,
                )
            });
            records.insert(key, record);
            tokio::task::yield_now().await;
        }
        sites
    }

    async fn sample_ports(&self, records: &mut SiteRecords, now: Instant) -> Vec<SiteHealth> {
        let (mut earlier, mut ports) = (std::mem::take(records), Vec::new());
        let running = self.running_ports.now();
        for RunningPort {
            label,
            spec,
            outcomes,
        } in running.iter()
        {
            let key = (label.clone(), spec.destination());
            let target = spec.targets.at(0);
            let agents = self.count(spec.choice(), Some(&target));
            let agent = self.find_wrong_protocol(spec.choice(), &target, agents.0);
            let mut record = earlier.remove(&key).unwrap_or_default();
            let sample = outcomes.take_of_port();
            ports.push(SiteHealth {
                mistake: agent.map(|agent| mistake_of_port(&agent, target.protocol)),
                ..record.add(key.clone(), agents, sample, spec.is_monitored, now)
            });
            records.insert(key, record);
            tokio::task::yield_now().await;
        }
        ports
    }

    /// The agents include those on standby. They are `None` if the proxy dials the target itself.
    fn count(
        &self,
        choice: AgentChoice<'_>,
        dial: Option<&DialTarget>,
    ) -> (Option<SiteAgents>, Option<Standby>) {
        let mut agents = SiteAgents::default();
        if let Some(agent) = choice.only_agent() {
            match self.router.access.resolve(agent) {
                Some(Destination::Here) => return (None, None),
                Some(Destination::Agent(name)) => self.count_agent(&mut agents, &name, dial),
                Some(Destination::Cluster(cluster)) => {
                    agents.remote = self.directory.is_connected(&(&cluster).into()).into();
                }
                None => {}
            }
            return (Some(agents), None);
        }
        let [main, standby] = self.router.balancer.connected_agents(choice);
        for name in main.iter().chain(&standby) {
            self.count_agent(&mut agents, name, dial);
        }
        let is_ready = |name: &NodeName| {
            dial.is_none_or(|dial| self.router.balancer.condition(name, dial) == Condition::Ready)
        };
        let standby = choice.standby.map(|_| {
            let healthy = standby.iter().filter(|it| is_ready(it)).count();
            let is_working =
                |name| dial.is_none_or(|dial| self.router.balancer.is_working(name, dial));
            let is_in_use = healthy > 0 && !main.iter().any(is_working);
            Standby { healthy, is_in_use }
        });
        (Some(agents), standby)
    }

    /// Returns the first agent that offers `target` for the other protocol. `counted` has it among the unhealthy ones.
    fn find_wrong_protocol(
        &self,
        choice: AgentChoice<'_>,
        target: &DialTarget,
        counted: Option<SiteAgents>,
    ) -> Option<NodeName> {
        if counted?.unhealthy == 0 {
            return None;
        }
        let mut agents = self
            .router
            .balancer
            .connected_agents(choice)
            .into_iter()
            .flatten();
        agents.find(|name| {
            self.router.balancer.reported_condition(name, target) == Condition::WrongProtocol
        })
    }

    fn count_agent(&self, agents: &mut SiteAgents, name: &NodeName, target: Option<&DialTarget>) {
        let is_here = self.directory.connections.has(&AgentName::from(name));
        let worst = if is_here {
            Condition::Leaving
        } else {
            Condition::FailsCheck
        };
        let is_usable = match target {
            Some(target) => self.router.balancer.reported_condition(name, target) <= worst,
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

fn mistake_of_site(agent: &NodeName) -> SiteMistake {
    SiteMistake {
        what: format!("{agent} offers the service over UDP, but a site needs TCP"),
        remedy:
            "give the site another target, or correct the `protocol` of the agent's [[service]]"
                .into(),
    }
}

fn mistake_of_port(agent: &NodeName, protocol: IpProtocol) -> SiteMistake {
    let (what, remedy) = match protocol {
        IpProtocol::Tcp => (
            "over UDP, but the port is for TCP",
            "to reach a UDP service, set kind = \"udp\" in the [[ingress]], and write `udp:` before its target, \
             or else correct the `protocol` of the agent's [[service]]",
        ),
        IpProtocol::Udp => (
            "over TCP, but the port is for UDP",
            "to serve a UDP port, set protocol = \"udp\" in the agent's [[service]], \
             or else set kind = \"tcp\" in the [[ingress]], and remove `udp:` from its target",
        ),
    };
    SiteMistake {
        what: format!("{agent} offers the service {what}"),
        remedy: remedy.into(),
    }
}
