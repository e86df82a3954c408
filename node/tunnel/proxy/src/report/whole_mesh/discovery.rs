//! `/discovery`: the agents of the cluster as targets for Prometheus, in the format of its `http_sd`.
//!
//! The metrics listener has no authentication, so a request never causes a read of a peer. Instead, a task copies what
//! the peers know in the background, and the list is built from this proxy's directory.
//!
//! Prometheus drops each target that an answer lacks, but keeps its former list after an error. A proxy that may lack
//! agents therefore returns an error.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use mesh_api::admin_api::MissingProxy;
use mesh_proto::grant::DialScope;
use mesh_proto::name::NodeName;
use serde::Serialize;

use super::agents::AGENTS_PER_TURN;
use super::{Query, Reader};
use crate::clients::administer::Caller;
use crate::context::lifecycle::Phase;
use crate::context::member_state::is_active;
use crate::directory::known_services::ServicesPage;
use crate::directory::peer_links::PeerLink;
use crate::peers::reads::ReadError;
use crate::report::{ProxyReporter, View};

/// The pause between two rounds of copies.
const COPY_INTERVAL: Duration = Duration::from_secs(5);

/// The most pages that a round reads from one peer. A full table has half as many.
const PAGES_MAX: usize = 128;

/// Why a proxy does not list the targets.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DiscoveryError {
    #[error("incomplete: this proxy has not read the agents of its peers yet")]
    Starting,
    #[error("incomplete: the agents of {} are unknown, because {}", .0.proxy, .0.why)]
    Peer(MissingProxy),
    #[error("cannot encode the targets: {0}")]
    Encoding(String),
}

/// How far the services of a peer have been copied.
struct Cursor {
    /// Versions count from the start of the peer's process, so a cursor ends with its link.
    link: Weak<PeerLink>,
    version: u64,
}

#[derive(Serialize)]
struct TargetGroup<'a> {
    targets: [&'a str; 1],
    labels: Labels<'a>,
}

#[derive(Serialize)]
struct Labels<'a> {
    #[serde(rename = "__meta_mesh_cluster")]
    cluster: &'a str,
    #[serde(rename = "__meta_mesh_connected")]
    connected: &'static str,
    #[serde(rename = "__meta_mesh_expected")]
    expected: &'static str,
    /// `None` if they are unknown.
    #[serde(rename = "__meta_mesh_services")]
    #[serde(skip_serializing_if = "Option::is_none")]
    services: Option<String>,
    #[serde(rename = "__meta_mesh_sets")]
    sets: String,
}

impl ProxyReporter {
    /// Whether `metrics.discovery` is set.
    pub fn serves_discovery(&self) -> bool {
        let config = self.settings.config();
        let metrics = config.common.metrics.as_ref();
        metrics.is_some_and(|metrics| metrics.discovery)
    }

    /// Returns the JSON of `/discovery`, with one target for each agent.
    pub async fn discovery(&self) -> Result<Vec<u8>, DiscoveryError> {
        Result::clone(&self.discovery_state.now())?;
        let config = self.settings.config();
        let cluster = &self.settings.cluster;
        let sets = config.sets.of_agents();
        let expected = self.directory.absent.expected();

        let mut json = vec![b'['];
        for (index, agent) in self.directory.all_agents().iter().enumerate() {
            if index % AGENTS_PER_TURN == AGENTS_PER_TURN - 1 {
                tokio::task::yield_now().await;
            }
            let own_sets: Vec<&str> = sets
                .iter()
                .filter(|(_, members)| members.covers(DialScope::Agent(agent), cluster))
                .map(|(name, _)| *name)
                .collect();
            let services = self.directory.services.of(agent);
            let group = TargetGroup {
                targets: [agent.as_str()],
                labels: Labels {
                    cluster: cluster.as_str(),
                    connected: flag(self.directory.is_connected(&agent.into())),
                    expected: flag(expected.contains(agent)),
                    services: services.map(|services| enclosed(&services.names)),
                    sets: enclosed(&own_sets.join(",")),
                },
            };
            if index > 0 {
                json.push(b',');
            }
            serde_json::to_writer(&mut json, &group)
                .map_err(|error| DiscoveryError::Encoding(error.to_string()))?;
        }
        json.push(b']');
        Ok(json)
    }

    /// Copies the agents and services of the peers while `metrics.discovery` is set. Never completes.
    pub(crate) async fn prepare_discovery(self) {
        let mut cursors = BTreeMap::new();
        // Whether this proxy knows the offline agents from before its start, from its file or from a peer.
        let mut knows_past = self.has_agents_file;
        loop {
            let has_joined = |phase| phase != Phase::Joining;
            self.lifecycle.wait_for(has_joined).await;
            let state = if self.serves_discovery() {
                let copied = self.copy_from_peers(&mut cursors).await;
                knows_past |= !cursors.is_empty();
                copied.and_then(|()| self.check_unlinked_peers(knows_past))
            } else {
                Err(DiscoveryError::Starting)
            };
            self.discovery_state.replace(state);
            tokio::time::sleep(COPY_INTERVAL).await;
        }
    }

    /// Reads from all connected peers. Afterwards `cursors` has those from which a copy has succeeded on their link.
    async fn copy_from_peers(
        &self,
        cursors: &mut BTreeMap<NodeName, Cursor>,
    ) -> Result<(), DiscoveryError> {
        let links = self.links.all();
        let former = std::mem::take(cursors);
        let version_of = |link: &Arc<PeerLink>| {
            let cursor = former.get(&link.name)?;
            let is_same_link = cursor.link.ptr_eq(&Arc::downgrade(link));
            is_same_link.then_some(cursor.version)
        };
        let copies = links
            .iter()
            .map(|link| self.copy_from(link, version_of(link)));
        let copies = join_all(copies).await;

        let mut result = Ok(());
        for (link, copied) in links.iter().zip(copies) {
            // The link to a dead peer stays open until its idle timeout.
            if let Err(error) = &copied
                && self.membership.state(&link.name).is_none_or(is_active)
            {
                result = Err(DiscoveryError::Peer(error.at(link.name.as_str())));
            }
            if let Some(version) = copied.ok().or_else(|| version_of(link)) {
                let cursor = Cursor {
                    link: Arc::downgrade(link),
                    version,
                };
                cursors.insert(link.name.clone(), cursor);
            }
        }
        result
    }

    /// Copies the changes of a peer's services after `version`, and returns the new version. On a new link, it first
    /// copies the agents that have gone offline without this proxy noticing.
    async fn copy_from(&self, link: &PeerLink, version: Option<u64>) -> Result<u64, ReadError> {
        if version.is_none() {
            self.copy_offline_agents(link).await?;
        }
        let reader = Reader {
            caller: &Caller::Operator(String::new()),
            view: &View::Everything,
        };
        let mut version = version.unwrap_or(0);
        for _ in 0..PAGES_MAX {
            let read = Query::Services(version).to_read(reader);
            let body = match self.peer_reader.read_one(link, read).await {
                // Version 0.6.0. Its agents are listed without the label of their services, which marks those as unknown.
                Err(ReadError::TooOld) => return Ok(version),
                answer => answer?,
            };
            let page: ServicesPage =
                serde_json::from_slice(&body).map_err(|_| ReadError::Invalid)?;
            self.directory
                .import_services(page.agents, self.env.clock.unix_time());
            version = page.version;
            if !page.has_more {
                return Ok(version);
            }
        }
        Err(ReadError::TooLarge)
    }

    /// Fails if a proxy without a link may have agents that this one does not know.
    ///
    /// A proxy that is down has no connected agents, and its former ones are offline agents here. It matters only if it
    /// may be the only one that knows the past.
    fn check_unlinked_peers(&self, knows_past: bool) -> Result<(), DiscoveryError> {
        let is_running = |proxy: &str| {
            let name = proxy.parse::<NodeName>();
            name.is_ok_and(|name| self.membership.state(&name).is_some_and(is_active))
        };
        let coverage = self.peer_reader.initial_coverage(&self.links.all());
        let mut missing = coverage.missing.into_iter();
        let needed = missing.find(|peer| !knows_past || is_running(&peer.proxy));
        needed.map_or(Ok(()), |peer| Err(DiscoveryError::Peer(peer)))
    }
}

const fn flag(value: bool) -> &'static str {
    if value { "true" } else { "false" }
}

/// Encloses a list in commas, so that the regular expression `.*,NAME,.*` finds a name at any position.
fn enclosed(list: &str) -> String {
    format!(",{list},")
}
