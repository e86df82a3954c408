//! The members of the mesh: which proxies exist, and whether they are alive. Proxies learn that by gossip.
//!
//! Each proxy announces a *profile*, with its name and addresses. Its *epoch* numbers the starts of that name. If two
//! running processes have the same name, one of them is *superseded*: it takes no part in the mesh.
//!
//! The protocol is the state machine in [`mesh_proto::membership`]. This file connects it to the rest of the proxy:
//!
//! - [`SharedMembership`] holds the state machine behind a lock. The tasks of peer connections pass it their events and
//!   datagrams, and the tasks of agents read the list of proxies from it.
//! - [`run`] is the *driver*: the one task that runs the timers, sends the datagrams, and applies the events to routes
//!   and metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_io::changes::{Changes, Watcher};
use mesh_io::clock::whole_ms;
use mesh_proto::membership::{
    Event, GossipError, KnownMember, Membership, Output, PeerAdmission, Settings,
};
use mesh_proto::name::NodeName;
use mesh_proto::time::Time;
use mesh_proto::wire::{Member, MemberState, Profile, ProfileError, RoutesHead};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::AgentDirectory;
use super::peer_links::PeerLinks;
use crate::context::member_state::{is_active, state_name};
use crate::context::metrics::ProxyMetrics;
use crate::context::settings::ProxySettings;
use crate::log_target;

/// How long agents keep an entry about a proxy without an update.
pub(crate) const MEMBER_TTL: Duration = Duration::from_secs(180);

/// How often agents receive all entries again, so that none expires while they are connected.
pub(crate) const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// How long agents still receive the entry of a proxy that left or is down, so that each of them learns of its end.
const GONE_FOR: Duration = MEMBER_TTL;

/// How long the routes of a proxy are kept after its end, because it may return at once.
const ROUTES_GRACE: Duration = Duration::from_secs(2);

/// One start of this proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Start {
    /// The number of this start. Later starts of a proxy with the same name have higher epochs.
    pub epoch: u64,
    /// The epoch of a later start of the same name. While it is set, this proxy takes no part in the mesh.
    pub superseded_by: Option<u64>,
}

impl Start {
    fn of(core: &Membership) -> Self {
        Self {
            epoch: core.own().epoch,
            superseded_by: core.superseded_by(),
        }
    }

    /// Whether another process uses this proxy's name, so that this one takes no part in the mesh.
    pub fn is_superseded(&self) -> bool {
        self.superseded_by.is_some()
    }

    /// The epoch of the later start, whose end this proxy awaits to rejoin the mesh.
    ///
    /// Returns `None` if this proxy is not superseded, or if both starts have the same epoch. In that case the
    /// superseded one needs a restart.
    pub(crate) fn waits_for(&self) -> Option<u64> {
        self.superseded_by.filter(|later| *later > self.epoch)
    }
}

/// The [`Membership`] state machine, shared between tasks.
///
/// Any task may pass it an event. Each such call is one *step*: it takes the lock, updates the state machine, and wakes
/// the driver ([`run`]). Only the driver handles the output, so no datagram is sent unless it runs. The lock is never
/// held across an await.
#[derive(Debug)]
pub(crate) struct SharedMembership {
    core: Mutex<Membership>,
    /// The zero of the state machine's clock.
    created: Instant,
    /// Wakes the driver after a step.
    wake_driver: Notify,
    /// Changes of which agents and peers must be notified.
    changes: Changes,
    /// The start as of the last step of `core`.
    start: watch::Sender<Start>,
    /// Whether a peer has sent gossip to this proxy.
    is_accepted: AtomicBool,
    /// When another process of this proxy's name, a *namesake*, was last connected.
    namesake_met_at: Mutex<Option<Instant>>,
}

impl SharedMembership {
    /// Creates a membership that contains only this proxy.
    pub(crate) fn new(own: Profile, seed: u64) -> Result<Self, ProfileError> {
        let core = Membership::new(own, seed, Settings::default())?;
        Ok(Self {
            start: watch::Sender::new(Start::of(&core)),
            core: Mutex::new(core),
            created: Instant::now(),
            wake_driver: Notify::new(),
            changes: Changes::default(),
            is_accepted: AtomicBool::new(false),
            namesake_met_at: Mutex::new(None),
        })
    }

    fn now(&self) -> Time {
        Time::since_start(self.created.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, Membership> {
        self.core.lock()
    }

    /// Runs one step of the state machine and wakes the driver, which handles the output.
    fn step<T>(&self, step: impl FnOnce(&mut Membership, Time) -> T) -> T {
        let result = self.quiet_step(step);
        self.wake_driver.notify_one();
        result
    }

    /// Runs one step without waking the driver, and publishes a changed [`Start`]. The driver uses it for its own
    /// steps.
    fn quiet_step<T>(&self, step: impl FnOnce(&mut Membership, Time) -> T) -> T {
        let mut core = self.lock();
        let result = step(&mut core, self.now());
        let start = Start::of(&core);
        self.start.send_if_modified(|known| {
            let is_changed = *known != start;
            *known = start;
            is_changed
        });
        result
    }

    /// Notifies of each change of a member, including this proxy.
    pub(crate) fn changes(&self) -> Watcher {
        self.changes.watch()
    }

    fn notify_changed(&self) {
        self.changes.notify();
    }

    /// This start of the proxy.
    pub(crate) fn start(&self) -> Start {
        *self.start.borrow()
    }

    /// Receives each change of [`Self::start`].
    pub(crate) fn starts(&self) -> watch::Receiver<Start> {
        self.start.subscribe()
    }

    /// Whether a peer has accepted this start of the proxy, which the first valid gossip packet shows.
    pub(crate) fn is_accepted(&self) -> bool {
        self.is_accepted.load(Ordering::Relaxed)
    }

    /// Records a connection to another process of this proxy's name, whose start has this epoch. If that start is the
    /// later one, it supersedes this proxy.
    pub(crate) fn meet_namesake(&self, epoch: u64) {
        *self.namesake_met_at.lock() = Some(Instant::now());
        // This has the same effect as a peer's report of that start. The 0 is a placeholder: the revision matters only
        // if both epochs are equal, and the caller never passes this proxy's own epoch.
        self.taken_for_dead(epoch, 0);
    }

    /// The time since the last connection to another process of this proxy's name.
    pub(crate) fn met_ago(&self) -> Option<Duration> {
        let met = *self.namesake_met_at.lock();
        met.map(|at| at.elapsed())
    }

    /// Rejoins the mesh with a higher epoch.
    pub(crate) fn resume(&self, epoch: u64) {
        self.step(|core, now| core.resume(now, epoch));
        self.notify_changed();
    }

    /// The profile of this proxy.
    pub(crate) fn own(&self) -> Profile {
        self.lock().own().clone()
    }

    /// Changes the profile of this proxy.
    ///
    /// # Errors
    /// When the profile becomes too large for gossip. It is unchanged then.
    pub(crate) fn update_own(&self, change: impl FnOnce(&mut Profile)) -> Result<(), ProfileError> {
        self.step(|core, now| core.update_own(now, change))?;
        self.notify_changed();
        Ok(())
    }

    /// Notifies agents of changed settings that they receive with the members.
    pub(crate) fn notify_agents(&self) {
        self.notify_changed();
    }

    /// Marks this proxy as draining.
    pub(crate) fn drain(&self) {
        self.announce_drain(|own| own.draining = true);
    }

    /// Announces the start or the cancellation of this proxy's *notice*: the first phase of a drain, in which it still
    /// serves.
    pub(crate) fn set_notice(&self, has_begun: bool) {
        self.announce_drain(|own| own.set_notice(has_begun));
    }

    fn announce_drain(&self, change: impl FnOnce(&mut Profile)) {
        if let Err(error) = self.update_own(change) {
            tracing::error!(target: log_target::PEERS, %error, "gossip cannot announce that this proxy drains: this is a defect of the program");
        }
    }

    /// Sets the state of this proxy's own routes that gossip announces.
    pub(crate) fn set_head(&self, head: RoutesHead) {
        self.step(|core, now| core.set_head(now, head));
    }

    /// Handles a new connection to a peer that has sent its hello.
    pub(crate) fn connected(&self, peer: Profile) -> PeerAdmission {
        self.step(|core, now| core.connected(now, peer))
    }

    /// Handles a change of a peer's profile, received from the peer itself.
    pub(crate) fn profile_changed(&self, peer: Profile) -> PeerAdmission {
        self.step(|core, now| core.profile_changed(now, peer))
    }

    /// Handles the end of the last connection to a peer.
    pub(crate) fn closed(&self, peer: &NodeName) {
        self.step(|core, now| core.closed(now, peer));
    }

    /// Handles a peer's report that it considers this proxy dead at `epoch` and `revision`, the counter of the
    /// announcements within one start. An epoch above this proxy's own supersedes this proxy.
    pub(crate) fn taken_for_dead(&self, epoch: u64, revision: u32) {
        self.step(|core, now| core.taken_for_dead(now, epoch, revision));
        self.notify_changed();
    }

    /// Handles a gossip packet of a peer.
    pub(crate) fn receive(&self, from: &NodeName, datagram: &[u8]) -> Result<(), GossipError> {
        self.step(|core, now| core.receive(now, from, datagram))?;
        self.is_accepted.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Announces the end of this proxy.
    pub(crate) fn leave(&self) {
        self.step(Membership::leave);
    }

    /// The other proxies, including dead ones that are still remembered.
    pub(crate) fn members(&self) -> Vec<KnownMember> {
        self.lock().members().cloned().collect()
    }

    /// The state of another proxy; `None` if it is unknown.
    pub(crate) fn state(&self, name: &NodeName) -> Option<MemberState> {
        self.lock().member(name).map(|known| known.state)
    }

    /// Whether another proxy can take over the clients of this one: it serves, and has not begun its
    /// [notice](Self::set_notice). If a proxy in its notice counted, two proxies whose notices end together would each
    /// leave the clients to the other.
    pub(crate) fn has_substitute(&self) -> bool {
        let core = self.lock();
        core.members().any(|known| {
            matches!(known.state, MemberState::Alive | MemberState::Suspect)
                && !known.profile.has_given_notice()
        })
    }

    /// The state of a peer's routes that gossip announced last.
    pub(crate) fn head(&self, name: &NodeName) -> Option<RoutesHead> {
        self.lock().head(name)
    }

    /// The time that has passed since `since`, a time on the state machine's clock.
    pub(crate) fn age(&self, since: Time) -> Duration {
        self.now().since(since)
    }

    /// The members that agents receive: all proxies, including this one, ordered by name. Proxies that left or are
    /// down are included for [`GONE_FOR`].
    pub(crate) fn view(&self) -> Vec<Member> {
        let core = self.lock();
        let now = self.now();
        let mut view: Vec<Member> = core
            .members()
            .filter(|known| {
                !matches!(known.state, MemberState::Left | MemberState::Down)
                    || now.since(known.since) < GONE_FOR
            })
            .map(|known| member(&known.profile, known.state))
            .collect();

        let own = core.own();
        let state = if own.draining {
            MemberState::Draining
        } else {
            MemberState::Alive
        };
        view.push(member(own, state));
        view.sort_by(|a, b| a.name.cmp(&b.name));
        view
    }
}

/// Builds the entry that agents receive about one proxy.
fn member(profile: &Profile, state: MemberState) -> Member {
    Member {
        name: profile.name.clone(),
        group: profile.group.clone(),
        generation: profile.generation,
        epoch: profile.epoch,
        addresses: profile.addresses.clone(),
        state,
        ttl_ms: whole_ms(MEMBER_TTL),
        ext: Vec::new(),
    }
}

/// The parts that [`run`] needs to send the packets of the membership, and to apply its events to routes and metrics.
#[derive(Debug)]
pub(crate) struct GossipDriver {
    pub(crate) membership: Arc<SharedMembership>,
    pub(crate) links: Arc<PeerLinks>,
    pub(crate) directory: Arc<AgentDirectory>,
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) metrics: Arc<ProxyMetrics>,
    /// Cancelled at the end of the proxy's drain.
    pub(crate) cut: CancellationToken,
}

/// Drives the membership until the proxy ends.
pub(crate) async fn run(driver: GossipDriver) {
    let membership = &driver.membership;
    // Members that left or are down, and when their routes are removed.
    let mut orphaned: Vec<(NodeName, Instant)> = Vec::new();
    let mut config = driver.settings.changes();
    update_metrics(&driver);
    loop {
        let wake = handle_output(&driver, &mut orphaned);
        let forget_at = orphaned.iter().map(|(_, at)| *at).min();
        // Converts the state machine's time, which counts from `created`, to an instant.
        let wake = wake.map(|time| membership.created + time.elapsed());
        let asleep = mesh_io::tasks::sleep_until([wake, forget_at].into_iter().flatten().min());
        tokio::select! {
            biased;
            () = driver.cut.cancelled() => break,
            () = membership.wake_driver.notified() => {}
            () = asleep => {}
            () = config.changed() => update_metrics(&driver),
        }
    }
}

/// Updates the metrics of the mesh.
fn update_metrics(driver: &GossipDriver) {
    let has_configured_peers = !driver.settings.config().peers.is_empty();
    let membership = &driver.membership;
    driver.metrics.mesh.set(
        &membership.own(),
        &membership.members(),
        has_configured_peers,
    );
}

/// Handles all pending output, and removes the routes of the `orphaned` members whose [`ROUTES_GRACE`] has passed.
/// Returns when the state machine's next timer is due.
fn handle_output(driver: &GossipDriver, orphaned: &mut Vec<(NodeName, Instant)>) -> Option<Time> {
    let membership = &driver.membership;
    let mut changed = false;
    loop {
        // The lock is released before the output is handled, because the handler may call the membership again.
        let output = membership.quiet_step(Membership::poll);
        match output {
            None => break,
            Some(Output::Send { to, datagram }) => driver.links.send_datagram(&to, datagram),
            Some(Output::Event(event)) => {
                changed |= handle_event(driver, event, orphaned);
            }
        }
    }

    let now = Instant::now();
    // A member that is active again (neither left nor down) keeps its routes, and is dropped from the list.
    orphaned.retain(|(name, at)| {
        let is_back = membership.state(name).is_some_and(is_active);
        if !is_back && *at <= now {
            driver
                .directory
                .forget_routes(name, driver.links.quiet_for(name));
        }
        !is_back && *at > now
    });

    if changed {
        membership.notify_changed();
        update_metrics(driver);
    }
    membership.lock().next_wake()
}

/// Applies one event. A member that has left or is down is added to `orphaned`, with the time at which its routes are
/// removed. Returns `true` if the list of members may have changed.
fn handle_event(
    driver: &GossipDriver,
    event: Event,
    orphaned: &mut Vec<(NodeName, Instant)>,
) -> bool {
    let membership = &driver.membership;
    match event {
        Event::Changed(name) => {
            let state = membership.state(&name);
            tracing::info!(target: log_target::PEERS, peer = %name, state = state.map_or("unknown", state_name), "a proxy of the mesh has changed");
            if !state.is_some_and(is_active) && orphaned.iter().all(|(known, _)| *known != name) {
                orphaned.push((name, Instant::now() + ROUTES_GRACE));
            }
            true
        }
        Event::Removed(name) => {
            tracing::debug!(target: log_target::PEERS, peer = %name, "removed a proxy that had left or was down");
            driver
                .directory
                .forget_routes(&name, driver.links.quiet_for(&name));
            true
        }
        Event::Head { .. } => {
            driver.directory.agent_routes.announcements.notify();
            false
        }
        Event::Superseded { epoch } => {
            tracing::error!(
                target: log_target::PEERS,
                own_epoch = membership.start().epoch,
                epoch,
                "peers report a later start of {}: this proxy takes no part in the mesh while that one runs; \
                 if it is another proxy, give each its own name, certificate and proxy.state_dir",
                driver.settings.name
            );
            true
        }
        Event::Renewed => {
            tracing::info!(target: log_target::PEERS, "peers marked this proxy dead; rejoined");
            true
        }
    }
}
