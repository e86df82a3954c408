//! Delays the readiness of a proxy until it has *joined* the mesh, that is, knows the agents and the deny lists of its
//! peers.
//!
//! Before that, the proxy would refuse requests for streams to agents that exist, and could admit revoked certificates.
//! A proxy joins after its start, and again after it was *superseded* by another process of its name (see
//! [`mesh_proto::membership`]). It waits for at most `proxy.join_deadline`. `start/tasks.rs` spawns
//! [`JoinMonitor::run`].

use std::sync::Arc;
use std::time::Duration;

use crate::context::lifecycle::Lifecycle;
use crate::context::member_state::is_active;
use crate::context::settings::ProxySettings;
use crate::directory::members::{SharedMembership, Start};
use crate::directory::peer_links::PeerLinks;
use crate::directory::route_tables::RouteTable;
use crate::log_target;

/// How long the agents of all peers must be known, with no new peer, before this proxy has joined. The first peer
/// reports only the members that it knows; further members connect to this proxy when they learn of it.
const SETTLE: Duration = Duration::from_secs(1);

/// Decides when the proxy has joined the mesh.
#[derive(Debug)]
pub(crate) struct JoinMonitor {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) membership: Arc<SharedMembership>,
    /// Has this proxy's copy of each peer's routes, which list the agents at that peer.
    pub(crate) routes: Arc<RouteTable>,
    /// Shows whose deny lists have arrived and are in force.
    pub(crate) links: Arc<PeerLinks>,
}

impl JoinMonitor {
    /// Sets the proxy ready when it has joined, and not ready while it is superseded.
    pub(crate) async fn run(self) {
        let mut starts = self.membership.starts();
        loop {
            // A proxy can begin as joined, and then skips the first wait.
            if !self.lifecycle.is_joined() {
                tokio::select! {
                    biased;
                    _ = starts.wait_for(Start::is_superseded) => {}
                    () = self.join() => {}
                }
            }
            // Cannot fail: `self.membership` owns the sender.
            let _ = starts.wait_for(Start::is_superseded).await;
            self.lifecycle.set_joined(false);
            let _ = starts.wait_for(|start| !start.is_superseded()).await;
        }
    }

    /// Waits until the agents of all peers are known, but at most `proxy.join_deadline`. Then sets the proxy ready,
    /// unless it drains.
    async fn join(&self) {
        let config = self.settings.config();
        let deadline = config.join_deadline;
        let joined = tokio::time::timeout(deadline, self.all_known()).await;

        let missing = self.missing();
        // A proxy without configured peers may be the only one.
        if !self.settings.has_peer_denials.is_cancelled() && !config.peers.is_empty() {
            tracing::warn!(
                target: log_target::PEERS,
                ?deadline,
                peers = missing.as_ref().map(|peers| peers.join(", ")),
                "not all deny lists of peers have arrived within proxy.join_deadline: this proxy serves, and may admit revoked certificates until they do"
            );
        }

        // Releases the clients whose connections are held until the deny lists have arrived.
        self.settings.has_peer_denials.cancel();
        // `set_joined` returns `false` if the phase of the proxy stays the same, as in a drain. The warnings below
        // would then wrongly state that it serves.
        if self.lifecycle.set_joined(true) && joined.is_err() {
            match missing {
                // A proxy without configured peers may be the only one.
                None if config.peers.is_empty() => {}
                None => tracing::warn!(
                    target: log_target::PEERS,
                    ?deadline,
                    "no peer of proxy.peers has been reached within proxy.join_deadline: this proxy serves, but only knows its own agents"
                ),
                // All agents are known, but members kept changing, so that `SETTLE` never passed.
                Some(peers) if peers.is_empty() => {}
                Some(peers) => tracing::warn!(
                    target: log_target::PEERS,
                    ?deadline,
                    peers = peers.join(", "),
                    "the agents of these peers are still unknown after proxy.join_deadline: this proxy serves without them; see their addresses in `mesh peers`"
                ),
            }
        }
    }

    /// Completes when the agents and the deny lists of all live peers have been known for [`SETTLE`]. Does not complete
    /// while no peer is known.
    async fn all_known(&self) {
        let mut members = self.membership.changes();
        let mut copies = self.routes.copied.watch();
        let mut deny_lists = self.links.changes();
        loop {
            members.mark_unchanged();
            copies.mark_unchanged();
            deny_lists.mark_unchanged();
            if self.has_deny_lists() {
                self.settings.has_peer_denials.cancel();
            }
            if self.missing().is_some_and(|peers| peers.is_empty()) {
                tokio::select! {
                    biased;
                    () = members.changed() => {}
                    () = tokio::time::sleep(SETTLE) => return,
                }
            } else {
                tokio::select! {
                    biased;
                    () = members.changed() => {}
                    () = copies.changed() => {}
                    () = deny_lists.changed() => {}
                }
            }
        }
    }

    /// Whether a peer is known, and the deny lists of all live ones are in force.
    fn has_deny_lists(&self) -> bool {
        let mut members = self.membership.members();
        members.retain(|member| is_active(member.state));
        let mut names = members.iter().map(|member| &member.profile.name);
        !members.is_empty() && names.all(|name| self.links.has_merged_denials(name))
    }

    /// The live peers whose agents or deny lists are not known; `None` if no peer is known.
    fn missing(&self) -> Option<Vec<String>> {
        let mut knows_a_peer = false;
        let mut missing = Vec::new();
        for member in self.membership.members() {
            let name = &member.profile.name;
            // The *head* is the version of the copy of the peer's routes. It is `None` until the copy is complete.
            let has_routes = self.routes.copy_head(name).is_some();
            knows_a_peer |= has_routes || is_active(member.state);
            if is_active(member.state) && !(has_routes && self.links.has_merged_denials(name)) {
                missing.push(name.to_string());
            }
        }
        knows_a_peer.then_some(missing)
    }
}
