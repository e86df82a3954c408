//! The agents and the peers of a proxy, as far as ACME needs them.

use std::sync::Arc;

use mesh_io::changes::Watcher;
use mesh_link::quic::frames::FrameReader;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::wire::acme::{AcmeQuery, AcmeReport, PeerOpening};
use mesh_proto::wire::{Answer, Service};

use crate::context::environment::Environment;
use crate::directory::AgentDirectory;
use crate::directory::peer_links::{PeerLink, PeerLinks};

/// Lists the agents at this proxy, whose services can need certificates, and queries the peers that share certificates.
#[derive(Debug)]
pub struct ClusterView {
    pub(crate) env: Arc<Environment>,
    pub(crate) directory: Arc<AgentDirectory>,
    pub(crate) links: Arc<PeerLinks>,
}

impl ClusterView {
    /// Returns the agents that are connected to this proxy.
    pub fn agents(&self) -> Vec<NodeName> {
        self.directory.connections.names()
    }

    /// Returns the services that `agent` has announced on the connection that its dials use.
    pub fn services_of(&self, agent: &NodeName) -> Vec<Service> {
        let connections = self
            .directory
            .connections
            .reachable(&AgentName::from(agent));
        let first = connections.first();
        first.map_or_else(Vec::new, |connection| connection.services())
    }

    pub fn agent_changes(&self) -> Watcher {
        self.directory.changes.watch()
    }

    /// Returns the connection to each peer.
    pub fn peers(&self) -> Vec<Arc<PeerLink>> {
        self.links.all()
    }

    pub fn peer_changes(&self) -> Watcher {
        self.links.changes()
    }

    /// Sends `query` to a peer, which answers with [`super::SiteCertificates::answer_peer`]. Returns `None` if the peer
    /// is silent or refuses. It has no time limit.
    pub async fn query_peer(&self, link: &PeerLink, query: AcmeQuery) -> Option<AcmeReport> {
        if link.connection.is_silent() {
            return None;
        }
        let bytes = self.env.hooks.encode(&PeerOpening::Acme(query)).ok()?;
        let _in_use = link.connection.streams.token();
        let (mut send, mut recv) = link.connection.open_bi().await.ok()?;
        send.write_all(&bytes).await.ok()?;
        let _ = send.finish();
        let mut reader = FrameReader::default();
        match reader.next::<Answer>(&mut recv).await.ok()? {
            Answer::Opened(_) => reader.next::<AcmeReport>(&mut recv).await.ok(),
            Answer::Refused(_) => None,
        }
    }
}
