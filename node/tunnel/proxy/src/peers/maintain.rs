//! Decides which peers to connect to and when, so that this proxy has a connection to each.
//!
//! A proxy that starts knows only its *seeds*, the addresses in `proxy.peers`. A seed may lead to several proxies,
//! through DNS or a load balancer, or to this proxy itself. After the first connection, gossip supplies the names and
//! addresses of the other proxies, the *members*. [`Peers::run`] spawns these tasks, which connect through
//! [`super::connect`]:
//!
//! | task | when it tries to connect |
//! |---|---|
//! | one for each seed | at once, and then at growing intervals to find further proxies |
//! | one for each member | while that member has no connection, with backoff |
//! | [`Peers::poll_while_superseded`] | while this proxy is superseded, when the other tasks pause |
//! | [`super::source_connect`] | while a proxy that shares its config is not connected to one that copies it |
//!
//! A proxy is *superseded* while another process uses its name: see [`mesh_proto::membership`]. All tasks end when
//! `lifecycle.cut` is cancelled, at the end of a drain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::race::Race;
use mesh_io::tasks::{Tasks, sleep_until};
use mesh_io::throttle::Throttle;
use mesh_link::connect::{AddressUse, Remote};
use mesh_link::quic::Endpoint;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use mesh_proto::wire::{MemberState, Profile};
use mesh_quic::keys::EndpointKeys;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::Peers;
use super::connect::{ClientEndpoints, OutgoingPeer, list};
use super::hello::PeerError;
use crate::context::member_state::is_active;
use crate::log_target;

/// The upper bound of the first wait after a failed connection attempt.
const BACKOFF_FIRST: Duration = Duration::from_millis(500);

/// The upper bound of any wait after a failed attempt, so that proxies reconnect within this time after a network
/// failure.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// How often the addresses of the config are resolved and tried again while their proxies are connected, because they
/// may lead to other proxies by now.
const SEED_INTERVAL: Duration = Duration::from_secs(30);

/// The first interval between attempts to connect to a seed, and the next one after a new proxy was found. It doubles
/// up to [`SEED_INTERVAL`].
const SEED_INTERVAL_FIRST: Duration = Duration::from_secs(1);

/// How long the proxy with the higher name waits for the other one to connect.
const CONNECT_DELAY: Duration = Duration::from_secs(1);

/// How long a superseded proxy waits before it asks a peer whether the *later start*, the other process of its name, is
/// still running. The wait doubles up to [`SEED_INTERVAL`].
const POLL_INTERVAL_FIRST: Duration = Duration::from_secs(3);

/// The most addresses that a superseded proxy tries concurrently when it asks for the later start.
const POLL_ADDRESSES_MAX: usize = 4;

/// The most resolved addresses of one seed for which this proxy remembers which proxy has answered there.
const SEED_ADDRESSES_MAX: usize = 256;

impl Peers {
    /// Maintains the connections until the proxy ends. `endpoint` is the one on which it listens, if any.
    pub(crate) async fn run(self: Arc<Self>, endpoint: Option<Endpoint>) {
        let endpoints = Arc::new(ClientEndpoints {
            endpoint,
            keys: EndpointKeys::random(&mut self.env.random.generator()),
        });
        let mut tasks = Tasks::new("connection to a peer");
        let mut config = self.settings.changes();
        let mut seeds = BTreeMap::new();
        self.update_seeds(&endpoints, &mut seeds, &mut tasks);
        tasks.spawn(
            self.clone()
                .maintain_source_and_followers(endpoints.clone()),
        );
        tasks.spawn_until(
            &self.lifecycle.cut,
            self.clone().poll_while_superseded(endpoints.clone()),
        );

        let mut changes = self.membership.changes();

        let mut maintained = MaintainedMembers::default();
        loop {
            changes.mark_unchanged();
            let members = self.membership.members();
            let names = members.iter().map(|known| &known.profile.name);
            for (name, running) in maintained.add_missing(names) {
                let peers = self.clone();
                let endpoints = endpoints.clone();
                tasks.spawn(async move {
                    Box::pin(peers.maintain_member(endpoints, name)).await;
                    drop(running);
                });
            }
            tokio::select! {
                biased;
                () = self.lifecycle.cut.cancelled() => break,
                () = config.changed() => self.update_seeds(&endpoints, &mut seeds, &mut tasks),
                () = changes.changed() => {}
                () = tasks.reap() => {}
            }
        }
        tasks.join_all().await;
    }

    /// Starts a task for each new address of `proxy.peers`, and ends the connection attempts to each removed one.
    /// `seeds` has the token that ends the connection attempts to each address.
    fn update_seeds(
        self: &Arc<Self>,
        endpoints: &Arc<ClientEndpoints>,
        seeds: &mut BTreeMap<String, CancellationToken>,
        tasks: &mut Tasks,
    ) {
        let config = self.settings.config();
        seeds.retain(|address, removed| {
            if !config.peers.contains(address) {
                removed.cancel();
            }
            !removed.is_cancelled()
        });
        for address in &config.peers {
            if seeds.contains_key(address) {
                continue;
            }
            let removed = CancellationToken::new();
            seeds.insert(address.clone(), removed.clone());
            let peers = self.clone();
            let endpoints = endpoints.clone();
            let address = address.clone();
            tasks.spawn(async move {
                let mut connections = Tasks::new("connection to a peer");
                let attempts =
                    Box::pin(peers.maintain_seed(&endpoints, &address, &mut connections));
                removed.run_until_cancelled(attempts).await;
                peers.links.clear_failure(&address);
                // The proxies at a removed address remain members, so their open connections are served until they end.
                connections.join_all().await;
            });
        }
    }

    /// Waits while this proxy is superseded. Returns `false` when the proxy ends.
    pub(super) async fn wait_until_active(&self) -> bool {
        let mut starts = self.membership.starts();
        let active = starts.wait_for(|start| !start.is_superseded());
        matches!(
            self.lifecycle.cut.run_until_cancelled(active).await,
            Some(Ok(_))
        )
    }

    /// While this proxy is superseded, connects to one peer after the other. Each reports whether the later start is
    /// still running.
    async fn poll_while_superseded(self: Arc<Self>, endpoints: Arc<ClientEndpoints>) {
        let mut starts = self.membership.starts();
        let mut interval = Backoff::new(POLL_INTERVAL_FIRST, SEED_INTERVAL);
        let mut turn = 0_usize;
        loop {
            // `waits_for` is the epoch of the later start. It is also `None` if the other process has the same epoch.
            // Only a restart helps then, so there is nothing to poll.
            if self.membership.start().waits_for().is_none() {
                interval.reset();
                let superseded = starts.wait_for(|start| start.waits_for().is_some());
                if superseded.await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(interval.next_delay()).await;

            let configured = self.settings.config().peers.clone().into_iter();
            let mut addresses: Vec<_> = configured
                .map(|address| (address, AddressUse::Configured))
                .collect();
            for known in self.membership.members() {
                if is_active(known.state) {
                    addresses.extend(advertised(&known.profile));
                }
            }

            // Each round begins at the next address, so that all peers are asked in time. Without addresses, it is
            // skipped.
            turn = turn.wrapping_add(1);
            let Some(at) = turn.checked_rem(addresses.len()) else {
                continue;
            };
            addresses.rotate_left(at);
            addresses.truncate(POLL_ADDRESSES_MAX);
            match self.connect_any(&endpoints, &addresses, None).await {
                Ok(peer) => {
                    // While this proxy is superseded, serving a connection only reads the peer's report, and closes it.
                    let address = peer.authority.clone();
                    self.serve_outgoing(&endpoints, &address, peer).await;
                }
                Err(error) => {
                    tracing::debug!(target: log_target::PEERS, address = list(&addresses), %error, "a peer cannot be reached");
                }
            }
        }
    }

    /// Maintains the connection to a member, at its current addresses, while the mesh knows it.
    async fn maintain_member(self: Arc<Self>, endpoints: Arc<ClientEndpoints>, name: NodeName) {
        let mut attempts = RetryState::new(&self, name.to_string());
        let mut links = self.links.changes();
        let mut members = self.membership.changes();
        let lets_peer_connect_first = self.settings.name > name;

        // The time of the next attempt. Changes in the mesh do not reset it, because frequent ones would postpone the
        // attempt forever.
        let mut due: Option<Instant> = None;
        while self.wait_until_active().await {
            links.mark_unchanged();
            members.mark_unchanged();
            let is_connected = self.links.best(&name).is_some();
            if is_connected {
                attempts.succeeded();
            }

            let known = self
                .membership
                .members()
                .into_iter()
                .find(|known| known.profile.name == name);
            let Some(known) = known else {
                tracing::trace!(target: log_target::PEERS, peer = %name, "no longer dialling a member that the mesh has forgotten");
                return;
            };
            let addresses = advertised(&known.profile);
            // A proxy that has left connects to this one when it returns.
            let needs_no_attempt =
                is_connected || known.state == MemberState::Left || addresses.is_empty();
            if needs_no_attempt {
                tracing::trace!(target: log_target::PEERS, peer = %name, is_connected, state = ?known.state, addresses = addresses.len(), "not dialling a member");
                due = None;
            } else if due.is_none() {
                // `attempts()` counts the waits since the last success, so 0 means the first attempt.
                let wait = match attempts.backoff.attempts() {
                    0 if lets_peer_connect_first => CONNECT_DELAY,
                    _ => attempts.wait(),
                };
                tracing::trace!(target: log_target::PEERS, peer = %name, ?wait, lets_peer_dial_first = lets_peer_connect_first, backoff_step = attempts.backoff.attempts(), "scheduled the dial of a member");
                due = Some(Instant::now() + wait);
            }
            tokio::select! {
                biased;
                () = self.lifecycle.cut.cancelled() => return,
                () = links.changed() => continue,
                () = members.changed(), if needs_no_attempt => continue,
                () = sleep_until(due) => {}
            }
            due = None;
            if attempts.backoff.attempts() == 0 {
                // `CONNECT_DELAY` has not advanced the backoff. Advance it, so that only the first attempt waits for
                // the peer to connect.
                attempts.backoff.next_delay();
            }

            tracing::trace!(target: log_target::PEERS, peer = %name, address = list(&addresses), "dialling a member");
            match self.connect_any(&endpoints, &addresses, Some(&name)).await {
                Ok(peer) => {
                    attempts.succeeded();
                    let address = peer.authority.clone();
                    let error = self.serve_outgoing(&endpoints, &address, peer).await;
                    attempts.failed(&address, &error);
                }
                Err(error) => attempts.failed(&list(&addresses), &error),
            }
        }
    }

    /// Tries an address of the config until the proxy there is connected, and again from time to time, because the name
    /// may resolve to further addresses. Behind the address of a load balancer, each attempt from a new port may reach
    /// another proxy.
    async fn maintain_seed(
        self: &Arc<Self>,
        endpoints: &Arc<ClientEndpoints>,
        address: &str,
        tasks: &mut Tasks,
    ) {
        let mut attempts = RetryState::new(self, address.to_owned());

        // The proxy that last answered at each resolved address.
        let mut proxy_at: BTreeMap<Remote, NodeName> = BTreeMap::new();
        let mut interval = Backoff::new(SEED_INTERVAL_FIRST, SEED_INTERVAL);
        // The first attempt uses the listening port. Each later one uses a new port, for the sake of load balancers.
        let mut is_repeat = false;
        while self.wait_until_active().await {
            let try_seed = self.try_seed(endpoints, address, &mut proxy_at, tasks, is_repeat);
            is_repeat = true;
            let wait = match try_seed.await {
                // The seed works, but one of its proxies is lost. Retry soon, instead of after the long interval.
                Ok(SeedResult::Incomplete) => {
                    attempts.succeeded();
                    BACKOFF_MAX.mul_f64(attempts.rng.random_range(0.2..1.0))
                }
                Ok(found) => {
                    attempts.succeeded();
                    if found == SeedResult::New {
                        interval.reset();
                    }
                    let jitter = attempts.rng.random_range(0.8..1.2);
                    interval.next_delay().mul_f64(jitter)
                }
                Err(error) => {
                    attempts.failed(address, &error);
                    attempts.wait()
                }
            };

            tracing::trace!(target: log_target::PEERS, address, ?wait, backoff_step = attempts.backoff.attempts(), "scheduled the next dial of a configured address");
            let next_attempt = tokio::time::sleep(wait);
            tokio::pin!(next_attempt);
            let mut links = self.links.changes();

            // The proxies behind this seed that have been connected at some time during this wait.
            let mut once_connected = BTreeSet::new();
            loop {
                links.mark_unchanged();
                let is_connected = |name: &&NodeName| self.links.best(name).is_some();
                once_connected.extend(proxy_at.values().filter(is_connected));

                // After the loss of a peer, try this seed soon, because no other task may restore the connection:
                // - The task of a member does not try a proxy that has left, and expects it to connect when it returns.
                //   A proxy without `proxy.peers` cannot do that.
                // - If no peer is connected at all, the seeds are the only way back into the mesh.
                let has_lost_a_peer =
                    self.links.all().is_empty() || !once_connected.iter().all(is_connected);
                if has_lost_a_peer && wait > BACKOFF_MAX {
                    let soon = attempts.wait();
                    tracing::trace!(target: log_target::PEERS, address, wait = ?soon, "dialling a configured address sooner because a peer is not connected");
                    self.lifecycle
                        .cut
                        .run_until_cancelled(tokio::time::sleep(soon))
                        .await;
                    break;
                }
                tokio::select! {
                    biased;
                    () = self.lifecycle.cut.cancelled() => break,
                    () = &mut next_attempt => break,
                    () = links.changed() => {}
                    () = tasks.reap() => {}
                }
            }
        }
    }

    /// Whether a proxy advertises the seed `address`, or the `remote` to which it has resolved. Such an address leads
    /// to that proxy only, and not to a load balancer.
    fn is_advertised(&self, address: &str, remote: &Remote) -> bool {
        let remote = remote.to_string();
        let members = self.membership.members();
        let own = self.membership.own();
        let profiles = members.iter().map(|known| &*known.profile);
        profiles.chain([&own]).any(|profile| {
            let mut addresses = profile.addresses.iter().chain(&profile.peer_addresses);
            addresses.any(|advertised| *advertised == remote || advertised == address)
        })
    }

    /// Connects to all proxies behind a configured address that are not connected yet, and serves them in `tasks`.
    ///
    /// `proxy_at` records which proxy has answered at each resolved address. With `fresh`, each attempt uses a new
    /// port. Returns an error only if no resolved address leads to a connected proxy or to this one.
    async fn try_seed(
        self: &Arc<Self>,
        endpoints: &Arc<ClientEndpoints>,
        address: &str,
        proxy_at: &mut BTreeMap<Remote, NodeName>,
        tasks: &mut Tasks,
        fresh: bool,
    ) -> Result<SeedResult, PeerError> {
        let timeout = self.settings.handshake_timeout();
        let mut resolved = self
            .transports
            .resolve(address, AddressUse::Configured, timeout)
            .await?;
        // The best outcome so far: `New` overrides `Known`, which overrides any error.
        let mut result = Err(PeerError::NoAddress(address.to_owned()));
        let own = &self.settings.name;
        let is_connected = |remote: &Remote| {
            let name = proxy_at.get(remote);
            name.is_some_and(|name| name == own || self.links.best(name).is_some())
        };
        if resolved.iter().any(is_connected) {
            result = Ok(SeedResult::Known);
        }

        // An address whose proxy is connected is tried again, because it may be a load balancer with further proxies
        // behind it. Skip it only if a proxy advertises it as its own.
        resolved.retain(|remote| !(is_connected(remote) && self.is_advertised(address, remote)));
        tracing::trace!(target: log_target::PEERS, address, remotes = resolved.len(), fresh, "chose the resolved addresses that may lead to an unconnected proxy");

        let attempt = |remote: Remote| async move {
            let outcome = self.connect(endpoints, remote.clone(), fresh).await;
            (remote, outcome)
        };
        let mut is_incomplete = false;
        let record_outcome = |(remote, outcome): (Remote, Result<OutgoingPeer, PeerError>)| {
            // This address has failed, and the proxy that answered there before has no other connection.
            is_incomplete |= outcome
                .as_ref()
                .is_err_and(|error| !error.is_normal_close())
                && proxy_at
                    .get(&remote)
                    .is_some_and(|name| self.links.best(name).is_none());
            // A name can keep resolving to new addresses. Later attempts fill the map again.
            if proxy_at.len() >= SEED_ADDRESSES_MAX {
                proxy_at.clear();
            }
            match outcome {
                Ok(peer) => {
                    proxy_at.insert(remote, peer.hellos.peer.name.clone());
                    result = Ok(SeedResult::New);
                    let peers = self.clone();
                    let endpoints = endpoints.clone();
                    let address = address.to_owned();
                    tasks.spawn(async move {
                        peers.serve_outgoing(&endpoints, &address, peer).await;
                    });
                }
                Err(PeerError::Itself) => {
                    tracing::debug!(target: log_target::PEERS, address, %remote, "this address of proxy.peers is this proxy itself");
                    proxy_at.insert(remote, own.clone());
                    result = Ok(*result.as_ref().unwrap_or(&SeedResult::Known));
                }
                // The proxy at this address is already connected.
                Err(PeerError::Superfluous) => {
                    result = Ok(*result.as_ref().unwrap_or(&SeedResult::Known));
                }
                Err(error) if result.is_err() => result = Err(error),
                Err(error) => {
                    tracing::debug!(target: log_target::PEERS, address, %remote, %error, "a peer cannot be reached");
                }
            }
        };

        // Starts the attempts at short intervals, and calls `record_outcome` with the outcome of each.
        Race::PEERS.try_all(resolved, attempt, record_outcome).await;
        debug_assert!(proxy_at.len() <= SEED_ADDRESSES_MAX);

        result.map(|found| {
            if is_incomplete {
                SeedResult::Incomplete
            } else {
                found
            }
        })
    }
}

/// The members that have a running task.
///
/// An entry ends with its task, and not when the mesh forgets the member. The member may return before the task has
/// noticed its absence, or just after that, and must have exactly one task in both cases.
#[derive(Default)]
struct MaintainedMembers(BTreeMap<NodeName, CancellationToken>);

impl MaintainedMembers {
    /// Returns the `members` without a running task, each with the guard that its new task must hold.
    fn add_missing<'a>(
        &mut self,
        members: impl IntoIterator<Item = &'a NodeName>,
    ) -> Vec<(NodeName, DropGuard)> {
        self.0.retain(|_, ended| !ended.is_cancelled());
        let mut missing = Vec::new();
        for name in members {
            if !self.0.contains_key(name) {
                let ended = CancellationToken::new();
                self.0.insert(name.clone(), ended.clone());
                missing.push((name.clone(), ended.drop_guard()));
            }
        }
        missing
    }
}

/// The retries of one member or seed. Computes waits with exponential backoff and full jitter, and logs each new
/// failure once.
///
/// Report each attempt with [`Self::succeeded`] or [`Self::failed`]. The backoff rises with each [`Self::wait`], and a
/// success resets it.
struct RetryState<'a> {
    peers: &'a Peers,
    /// The peer's name, or the address of the config.
    peer_or_address: String,
    rng: StdRng,
    backoff: Backoff,
    warnings: Throttle<String>,
}

impl<'a> RetryState<'a> {
    fn new(peers: &'a Peers, peer_or_address: String) -> Self {
        Self {
            peers,
            peer_or_address,
            rng: peers.env.random.generator(),
            backoff: Backoff::new(BACKOFF_FIRST, BACKOFF_MAX),
            warnings: Throttle::once(),
        }
    }

    fn succeeded(&mut self) {
        self.backoff.reset();
        self.warnings.reset();
        self.peers.links.clear_failure(&self.peer_or_address);
    }

    /// Logs why an attempt or a connection ended. Unless that is a normal end, also records it for the admin API.
    fn failed(&mut self, address: &str, error: &PeerError) {
        let peer_or_address = &self.peer_or_address;
        let message = error.to_string();
        if error.is_normal_close() || self.peers.lifecycle.cut.is_cancelled() {
            tracing::debug!(
                target: log_target::PEERS,
                peer = peer_or_address,
                address,
                "the connection to a peer ended: {message}"
            );
            return;
        }
        if self.warnings.should_report(message.clone()) {
            tracing::warn!(
                target: log_target::PEERS,
                peer = peer_or_address,
                address,
                "no connection to a peer; retrying: {message}"
            );
        }
        self.peers.links.failed(peer_or_address, message);
    }

    /// Returns a random wait up to the current bound, and doubles the bound up to [`BACKOFF_MAX`].
    fn wait(&mut self) -> Duration {
        let bound = self.backoff.next_delay();
        self.rng.random_range(Duration::ZERO..=bound)
    }
}

/// The addresses at which other proxies connect to a proxy: those that it advertises for peers, or else those for all
/// nodes.
pub(crate) fn peer_addresses(profile: &Profile) -> &[String] {
    if profile.peer_addresses.is_empty() {
        &profile.addresses
    } else {
        &profile.peer_addresses
    }
}

/// Returns the [`peer_addresses`] in the form that [`Peers::connect_any`] takes. They are marked as advertised
/// addresses, so that they are never read as URLs.
fn advertised(profile: &Profile) -> Vec<(String, AddressUse)> {
    let addresses = peer_addresses(profile).iter().cloned();
    addresses
        .map(|address| (address, AddressUse::Advertised))
        .collect()
}

/// The result of trying a configured address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SeedResult {
    /// Some proxies are connected, but one that was connected at another resolved address does not respond.
    Incomplete,
    /// At least one proxy was newly connected.
    New,
    /// The address leads only to this proxy, or to proxies that are already connected.
    Known,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_that_returns_has_one_task() {
        let name: NodeName = "p2".parse().unwrap();
        let mut maintained = MaintainedMembers::default();
        let running = maintained.add_missing([&name]);
        assert_eq!(running.len(), 1);

        // The member is forgotten and returns while its task sleeps.
        assert!(maintained.add_missing([]).is_empty());
        assert!(maintained.add_missing([&name]).is_empty());

        // Only the task notices the next absence, and ends.
        drop(running);
        assert_eq!(maintained.add_missing([&name]).len(), 1);
    }
}
