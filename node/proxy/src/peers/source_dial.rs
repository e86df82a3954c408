//! Dials the source of a follower without backoff. A source that starts waits only `proxy.join_deadline` for followers
//! with a newer config, and may have lost their addresses.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::link::connect::AddressUse;
use mesh_io::tasks::Tasks;
use mesh_proto::name::NodeName;
use tokio::time::{Instant, sleep_until};

use super::Peers;
use super::dial::{DialEndpoints, list};
use super::maintain::LOG_TARGET;

/// Attempts overlap, because a handshake repeats its packets ever more slowly. `quic.handshake_timeout` ends each one.
const INTERVAL: Duration = Duration::from_secs(2);

/// The wait before the first attempt, in which the usual dials may succeed.
const FIRST_DELAY: Duration = Duration::from_millis(250);

/// A source that has lost its keys cannot reset its old connections, and gossip does not make them silent.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

impl Peers {
    /// Dials the proxy of `proxy.follow` while no connection to it responds, until this proxy ends.
    pub(super) async fn maintain_source(self: Arc<Self>, endpoints: Arc<DialEndpoints>) {
        let mut tasks = Tasks::new("connection to a peer");
        let (mut config, mut links) = (self.settings.changes(), self.links.changes());
        let (mut due, mut turn) = (Instant::now() + FIRST_DELAY, 0_usize);
        let mut probe_at = Instant::now();
        while self.wait_until_active().await {
            let source = self.settings.config().follow.clone();
            let link = source.as_ref().and_then(|it| self.links.answering(it));
            let missing = source.filter(|_| link.is_none());
            if let Some(link) = &link
                && probe_at <= Instant::now()
            {
                link.connection.probe();
                probe_at = Instant::now() + PROBE_INTERVAL;
            }
            if let Some(source) = &missing
                && due <= Instant::now()
            {
                (due, turn) = (Instant::now() + INTERVAL, turn.wrapping_add(1));
                self.dial_source(&endpoints, source, turn, &mut tasks);
            }
            tokio::select! {
                biased;
                () = self.lifecycle.cut.cancelled() => break,
                () = config.changed() => {}
                () = links.changed() => {}
                () = tasks.reap() => {}
                () = sleep_until(due), if missing.is_some() => {}
                () = sleep_until(probe_at), if link.is_some() => {}
            }
            if missing.is_none() {
                due = due.max(Instant::now() + FIRST_DELAY);
            }
        }
        tasks.join_all().await;
    }

    /// Starts an attempt at the last addresses of the source. It may have moved, or advertise none, so another attempt
    /// goes to the next address of `proxy.peers` that no known proxy has. A third goes to the next former peer that
    /// gossip does not know, because `proxy.peers` often names only the source.
    fn dial_source(
        self: &Arc<Self>,
        endpoints: &Arc<DialEndpoints>,
        source: &NodeName,
        turn: usize,
        tasks: &mut Tasks,
    ) {
        let mut attempt = |addresses: &[String], usage, name: Option<NodeName>| {
            let addresses = Vec::from_iter(addresses.iter().map(|it| (it.clone(), usage)));
            let (peers, endpoints) = (self.clone(), endpoints.clone());
            tasks.spawn(async move {
                let dial = Box::pin(peers.dial(&endpoints, &addresses, name.as_ref()));
                match peers.lifecycle.cut.run_until_cancelled(dial).await {
                    Some(Ok(peer)) => {
                        let address = peer.authority.clone();
                        peers.serve_dialled(&endpoints, &address, peer).await;
                    }
                    Some(Err(error)) => {
                        tracing::debug!(target: LOG_TARGET, address = list(&addresses), %error, "a peer cannot be reached");
                    }
                    None => {}
                }
            });
        };
        let (known, own) = (self.history.peers(), self.mesh.own());
        if let Some(peer) = known.iter().find(|it| it.name == *source) {
            attempt(
                &peer.addresses,
                AddressUse::Advertised,
                Some(source.clone()),
            );
        }
        let mut others = self.settings.config().peers.clone();
        others.retain(|address| {
            !super::peer_addresses(&own).contains(address)
                && !known.iter().any(|it| it.addresses.contains(address))
        });
        if let Some(at) = turn.checked_rem(others.len()) {
            attempt(&others[at..=at], AddressUse::Configured, None);
        }
        let (members, mut former) = (self.mesh.members(), known);
        former.retain(|peer| {
            peer.name != *source && members.iter().all(|it| it.profile.name != peer.name)
        });
        if let Some(at) = turn.checked_rem(former.len()) {
            let peer = &former[at];
            attempt(
                &peer.addresses,
                AddressUse::Advertised,
                Some(peer.name.clone()),
            );
        }
    }
}
