//! The optional fields of a dial that travel to the next node in its [`Dial`] frame.
//!
//! [`DialExtensions::write`] runs when this proxy passes a dial on, and [`DialExtensions::read`] when it receives one.
//! Not every node may see or set every field, so both depend on the kind of [`Neighbour`]. Both conversions are here,
//! so that a new field is written and read in one place.

use std::net::IpAddr;
use std::sync::Arc;

use mesh_config::AliasRule;
use mesh_io::slots::ApplicationId;
use mesh_proto::wire::Dial;

/// The optional facts about a dial that the next node may need.
#[derive(Debug, Clone)]
pub(crate) struct DialExtensions {
    /// Whether the agent accepts a target that is only an alias, a second name of one of its services.
    pub(crate) aliases: AliasRule,
    /// The address of the ingress's client, which distinguishes clients of one principal.
    pub(crate) client: Option<IpAddr>,
    /// A hash of the site, or of the target if there is no site. Dials with the same value share one limit of streams,
    /// so that they cannot fill a QUIC connection.
    pub(super) application: Option<ApplicationId>,
    /// Identifies the *backend* of a site: its agents and its target. If one client address holds most streams to a
    /// backend, a proxy may end one of them to *make room* for another client (see `stream/room.rs`).
    pub(super) backend: Option<ApplicationId>,
    /// For the client of an ingress: whether a site or a port has chosen the target, which a reload can then move.
    pub(super) is_published: Option<bool>,
    /// The dial is a *probe*, which only tests the path, as for `mesh explain`. Its result is logged, but it is not
    /// counted, and a refusal is not remembered.
    pub(crate) is_probe: bool,
    /// The caller that has requested the probe, for the log. If it is set without `is_probe`, another cluster has
    /// marked the dial as a probe, and this proxy logs that claim without trusting it.
    pub(crate) requester: Option<Arc<str>>,
    /// The stream will carry no bytes, so the last node only [probes](mesh_io::net::Network::probe) the target's port.
    pub(crate) is_connect_only: bool,
}

/// The node at the other end of a hop. It decides which extensions are sent to it, and which of its own are believed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Neighbour {
    /// Another proxy of this cluster.
    Peer,
    /// A proxy of another cluster.
    Cluster,
    /// An agent or a user.
    Client,
}

impl DialExtensions {
    pub(super) const fn new(aliases: AliasRule) -> Self {
        Self {
            aliases,
            client: None,
            application: None,
            backend: None,
            is_published: None,
            is_probe: false,
            requester: None,
            is_connect_only: false,
        }
    }

    /// Reads the extensions that `sender` may set.
    pub(super) fn read(dial: &Dial, sender: Neighbour) -> Self {
        let mut read = Self::new(if dial.forbids_only_port_alias() {
            AliasRule::ForbidPort
        } else if dial.forbids_alias() {
            AliasRule::Forbid
        } else {
            AliasRule::Allow
        });
        // A client could evade the limit of streams by sending a new id with each dial, so the id is computed here.
        if sender == Neighbour::Client {
            read.application = Some(ApplicationId::of((&dial.agent, &dial.target)));
        } else {
            read.application = dial.application().map(ApplicationId);
            read.requester = dial.probe_by().map(Arc::from);
            read.is_connect_only = dial.is_connect_only();
        }
        // Any other sender could disguise its traffic as a probe, or as that of another address.
        if sender == Neighbour::Peer {
            read.is_probe = dial.is_probe();
            read.client = dial.client();
            read.is_published = dial.has_published_target();
            read.backend = dial.backend().map(ApplicationId);
        }
        read
    }

    /// Adds the extensions that `receiver` needs. `makes_room` returns whether a peer may end a stream of another
    /// client to make room for this one.
    pub(super) fn write(
        &self,
        mut dial: Dial,
        receiver: Neighbour,
        makes_room: impl FnOnce() -> bool,
    ) -> Dial {
        match self.aliases {
            AliasRule::Allow => {}
            AliasRule::ForbidPort => dial.forbid_port_alias(),
            AliasRule::Forbid => dial.forbid_alias(),
        }
        if let Some(client) = self.client.filter(|_| receiver == Neighbour::Peer) {
            dial = dial.with_client(client);
            // The presence of the backend is what permits the peer to end streams for this client.
            if let Some(backend) = self.backend.filter(|_| makes_room()) {
                dial = dial.with_backend(backend.0);
            }
        }
        if let Some(is_published) = self.is_published.filter(|_| receiver == Neighbour::Peer) {
            dial = dial.with_published_target(is_published);
        }
        if let Some(application) = self.application.filter(|_| receiver != Neighbour::Client) {
            dial = dial.with_application(application.0);
        }
        if self.is_probe {
            dial = dial.as_probe_by(self.requester.as_deref().unwrap_or_default());
        }
        if self.is_connect_only {
            dial = dial.as_connect_only();
        }
        dial
    }
}
