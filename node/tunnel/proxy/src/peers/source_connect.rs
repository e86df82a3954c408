//! Connection attempts between a source and its followers, without backoff.
//!
//! A *source* is the proxy that shares its config, and its *followers* copy that config (see [`super::snapshots`]). A
//! source that starts waits only `proxy.join_deadline` for followers with a newer config, so they must meet soon. Both
//! sides try to connect, because a source that was restored from a backup may have lost the addresses of its followers,
//! or may itself have a new one.
//!
//! [`super::maintain`] spawns this task in addition to its own attempts, which back off. Most addresses come from
//! [`super::history`], because gossip forgets a proxy that has been stopped for long.

use std::sync::Arc;
use std::time::Duration;

use mesh_io::tasks::Tasks;
use mesh_link::connect::AddressUse;
use mesh_proto::name::NodeName;
use tokio::time::{Instant, sleep_until};

use super::Peers;
use super::connect::{ClientEndpoints, list};
use crate::log_target;
use crate::peers::history::PastPeer;

/// The time between attempts. A new one starts while earlier ones still run, because a handshake repeats its packets
/// ever more slowly. `quic.handshake_timeout` ends each one.
const INTERVAL: Duration = Duration::from_secs(2);

/// The wait before the first attempt, in which those of [`super::maintain`] may succeed.
const FIRST_DELAY: Duration = Duration::from_millis(250);

/// How often a follower probes the connection to its source. A source that has restarted without its keys cannot send a
/// stateless reset, so its old connections look open, and the follower would not connect again. Unanswered gossip does
/// not mark them as [silent](mesh_proto::silence), but unanswered probes do.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

impl Peers {
    /// Tries to connect to the source of a follower, or to the followers of a source, while no connection to them
    /// responds. Ends with this proxy.
    pub(super) async fn maintain_source_and_followers(
        self: Arc<Self>,
        endpoints: Arc<ClientEndpoints>,
    ) {
        let mut tasks = Tasks::new("connection to a peer");
        let mut config = self.settings.changes();
        let mut links = self.links.changes();
        // The earliest time of the next attempt.
        let mut due = Instant::now() + FIRST_DELAY;
        let mut turn = 0_usize;
        let mut probe_at = Instant::now();
        // The loop pauses while another process uses this proxy's name.
        while self.wait_until_active().await {
            // Only a follower has a source, and only a source has followers. A peer is missing unless it has a
            // connection that is not silent.
            let source = self.settings.config().follow.clone();
            let link = source.as_ref().and_then(|name| self.links.answering(name));
            let missing_source = source.filter(|_| link.is_none());
            let mut missing_followers = self.snapshots.remembered_followers();
            missing_followers.retain(|follower| self.links.answering(&follower.name).is_none());
            let is_any_missing = missing_source.is_some() || !missing_followers.is_empty();

            if let Some(link) = &link
                && probe_at <= Instant::now()
            {
                link.connection.probe();
                probe_at = Instant::now() + PROBE_INTERVAL;
            }

            if is_any_missing && due <= Instant::now() {
                due = Instant::now() + INTERVAL;
                turn = turn.wrapping_add(1);
                tracing::trace!(target: log_target::PEERS, is_source_missing = missing_source.is_some(), missing_followers = missing_followers.len(), "dialling the source or the followers without backoff");
                if let Some(source) = &missing_source {
                    self.try_source(&endpoints, source, turn, &mut tasks);
                }
                for follower in &missing_followers {
                    self.try_remembered(&endpoints, follower, &mut tasks);
                }
            }

            tokio::select! {
                biased;
                () = self.lifecycle.cut.cancelled() => break,
                () = config.changed() => {}
                () = links.changed() => {}
                () = tasks.reap() => {}
                () = sleep_until(due), if is_any_missing => {}
                () = sleep_until(probe_at), if link.is_some() => {}
            }
            if !is_any_missing {
                // A peer may just have been lost. The usual attempts get `FIRST_DELAY` to reach it, as at the start.
                due = due.max(Instant::now() + FIRST_DELAY);
            }
        }
        tasks.join_all().await;
    }

    /// Starts up to three attempts to reach the source, directly or through a peer that knows its address:
    ///
    /// 1. at the last known addresses of the source;
    /// 2. at an address of `proxy.peers` that no known proxy has, because the source may have moved, or advertise none;
    /// 3. at a former peer that gossip does not know, because `proxy.peers` often names only the source.
    ///
    /// `turn` rises with each call, so that the last two attempts rotate through their candidates.
    fn try_source(
        self: &Arc<Self>,
        endpoints: &Arc<ClientEndpoints>,
        source: &NodeName,
        turn: usize,
        tasks: &mut Tasks,
    ) {
        let known = self.history.peers();
        if let Some(peer) = known.iter().find(|peer| peer.name == *source) {
            self.try_remembered(endpoints, peer, tasks);
        }

        let own = self.membership.own();
        let mut others = self.settings.config().peers.clone();
        others.retain(|address| {
            !super::peer_addresses(&own).contains(address)
                && !known.iter().any(|peer| peer.addresses.contains(address))
        });
        if let Some(at) = turn.checked_rem(others.len()) {
            let address = (others.swap_remove(at), AddressUse::Configured);
            self.start_attempt(endpoints, vec![address], None, tasks);
        }

        let members = self.membership.members();
        let mut former = known;
        former.retain(|peer| {
            peer.name != *source
                && members
                    .iter()
                    .all(|member| member.profile.name != peer.name)
        });
        if let Some(at) = turn.checked_rem(former.len()) {
            self.try_remembered(endpoints, &former[at], tasks);
        }
    }

    /// Starts an attempt at the last addresses of a peer.
    fn try_remembered(
        self: &Arc<Self>,
        endpoints: &Arc<ClientEndpoints>,
        peer: &PastPeer,
        tasks: &mut Tasks,
    ) {
        let addresses = peer.addresses.iter().cloned();
        let addresses = addresses.map(|address| (address, AddressUse::Advertised));
        self.start_attempt(
            endpoints,
            addresses.collect(),
            Some(peer.name.clone()),
            tasks,
        );
    }

    /// Makes one attempt in a task, which also serves the connection. With a `name`, it accepts no other proxy.
    fn start_attempt(
        self: &Arc<Self>,
        endpoints: &Arc<ClientEndpoints>,
        addresses: Vec<(String, AddressUse)>,
        name: Option<NodeName>,
        tasks: &mut Tasks,
    ) {
        let peers = self.clone();
        let endpoints = endpoints.clone();
        tasks.spawn(async move {
            let attempt = Box::pin(peers.connect_any(&endpoints, &addresses, name.as_ref()));
            match peers.lifecycle.cut.run_until_cancelled(attempt).await {
                Some(Ok(peer)) => {
                    let address = peer.authority.clone();
                    peers.serve_outgoing(&endpoints, &address, peer).await;
                }
                Some(Err(error)) => {
                    tracing::debug!(target: log_target::PEERS, address = list(&addresses), %error, "a peer cannot be reached");
                }
                None => {}
            }
        });
    }
}
