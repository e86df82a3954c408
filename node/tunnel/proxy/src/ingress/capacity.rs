//! The `connections_max` of a TCP ingress, and its division among sites and targets.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use mesh_config::IngressProtocol;
use mesh_io::changes::Changes;
use mesh_io::ports::file_limits;
use mesh_io::slots::{Application, ApplicationId, Slot, SlotLimit, Slots};
use mesh_io::throttle::Throttle;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::{Ingress, IngressSettings};
use crate::log_target;
use crate::router::stream::room;

/// How long a request waits when its application has its share. This serves a burst. A longer wait would occupy the
/// connections that are kept for other applications.
const SLOT_WAIT: Duration = Duration::from_secs(1);

/// The least time between two warnings that an ingress is full.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The most connections beyond `connections_max`: those that wait, and those that no site has admitted yet. They take
/// at most a quarter of the open files.
static EXTRA_MAX: LazyLock<usize> = LazyLock::new(|| {
    let files = file_limits().map_or(u64::MAX, |limits| limits.soft);
    usize::try_from(files / 4).unwrap_or(usize::MAX).min(1280)
});

/// An application may not take another connection of the ingress.
#[derive(Debug, thiserror::Error)]
#[error(
    "the ingress is nearly full, and its remaining connections are kept for other sites and targets; check whether this one hangs, or raise connections_max"
)]
pub struct IngressFull;

/// The open connections of an ingress.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    open: AtomicUsize,
    extra: AtomicUsize,
    waiting: AtomicUsize,
    front: QueueFront,
    /// Notified when the ingress may be able to accept or admit another connection.
    pub(super) changes: Changes,
    /// Whether less than a tenth was free when the ingress last looked for room.
    was_nearly_full: AtomicBool,
    became_nearly_full: Changes,
    /// The connections that an application uses, which excludes idle ones.
    busy: Slots,
    warnings: FullWarnings,
}

#[derive(Debug)]
struct FullWarnings(Mutex<Throttle>);

impl Default for FullWarnings {
    fn default() -> Self {
        Self(Mutex::new(Throttle::every(WARNING_INTERVAL)))
    }
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    pub(super) ingress: Arc<Ingress>,
    /// Set if the ingress listens on all addresses. It is boxed, because a connection's task holds several copies of
    /// the permit.
    local_ip: Option<Box<IpAddr>>,
    local_port: u16,
    gauge: IntGauge,
    /// A full `sites` ingress has accepted the connection only to learn its address.
    is_extra: AtomicBool,
}

/// One permit, which waiting connections get in the order of their arrival.
#[derive(Debug)]
struct QueueFront(Semaphore);

impl Default for QueueFront {
    fn default() -> Self {
        Self(Semaphore::new(1))
    }
}

/// Counts a waiting connection until it is dropped.
struct Waiting<'a>(&'a Capacity);

impl Ingress {
    /// Completes when another connection may be accepted. Call it again after a reload.
    pub(super) async fn wait_for_room(&self) {
        let capacity = &self.capacity;
        let mut changes = capacity.changes.watch();
        loop {
            let is_nearly_full = self.is_nearly_full();
            if !capacity
                .was_nearly_full
                .swap(is_nearly_full, Ordering::AcqRel)
                && is_nearly_full
            {
                capacity.became_nearly_full.notify();
            }
            if self.has_room()
                || (capacity.extra.load(Ordering::Acquire) < *EXTRA_MAX && self.can_make_room(None))
            {
                return;
            }
            if self.is_full() {
                self.warn_that_full();
            }
            changes.changed().await;
        }
    }

    /// Logs that clients wait or are refused. Most of them never send a request, so the access log has no line for them.
    fn warn_that_full(&self) {
        let due = self.capacity.warnings.0.lock().record((), Instant::now());
        if let Some(suppressed) = due {
            tracing::warn!(
                target: log_target::INGRESS,
                listen = %self.name, connections_max = self.connections_max(), suppressed,
                "the ingress is full, so new clients wait or are refused; check whether a target hangs, or raise connections_max"
            );
        }
    }

    pub(super) fn count_connection(
        self: &Arc<Self>,
        local: SocketAddr,
        gauge: &IntGauge,
    ) -> ConnectionPermit {
        self.capacity.extra.fetch_add(1, Ordering::AcqRel);
        let permit = ConnectionPermit {
            ingress: self.clone(),
            local_ip: (local.ip() != self.address.ip()).then(|| Box::new(local.ip())),
            local_port: local.port(),
            gauge: gauge.clone(),
            is_extra: AtomicBool::new(true),
        };
        if self.has_room()
            || !matches!(
                self.settings().config.protocol,
                IngressProtocol::Sites { .. }
            )
        {
            permit.admit();
        }
        permit
    }

    fn has_room(&self) -> bool {
        self.capacity.waiting.load(Ordering::Acquire) == 0 && !self.is_full()
    }

    pub(super) fn is_full(&self) -> bool {
        self.capacity.open.load(Ordering::Acquire) >= self.connections_max()
    }

    /// Whether less than a tenth of the connections is free.
    pub fn is_nearly_full(&self) -> bool {
        let max = self.connections_max();
        self.capacity.open.load(Ordering::Acquire) > max - max / 10
    }

    /// Like [`Self::is_nearly_full`], at the last call of [`Self::wait_for_room`].
    pub(super) fn was_nearly_full(&self) -> bool {
        self.capacity.was_nearly_full.load(Ordering::Acquire)
    }

    /// Completes when the ingress has become nearly full.
    pub async fn nearly_full(&self) {
        let mut changes = self.capacity.became_nearly_full.watch();
        while !self.was_nearly_full() {
            changes.changed().await;
        }
    }

    /// Counts a connection as used by `application` until the slot is dropped.
    pub async fn take_slot(
        &self,
        application: Application,
        client: Option<IpAddr>,
    ) -> Result<Slot, IngressFull> {
        // The slots alone could overstate the use, because an HTTP/2 connection can count for several applications.
        let limit = if self.is_nearly_full() && self.has_several_applications() {
            let capacity = self.connections_max();
            SlotLimit::Shared {
                capacity,
                wait: SLOT_WAIT,
            }
        } else {
            SlotLimit::Unlimited
        };
        let make_room = |capacity| {
            client.is_some_and(|client| self.free_slot(application.target, capacity, client))
        };
        if let Some(slot) = room::take_now(&self.capacity.busy, application, limit, make_room) {
            return Ok(slot);
        }
        let slot = self.capacity.busy.take(application, limit).await;
        slot.ok_or(IngressFull)
            .inspect_err(|_| self.warn_that_full())
    }

    fn has_several_applications(&self) -> bool {
        self.settings().has_several_applications()
            || self
                .https()
                .is_some_and(|(_, https)| https.has_several_applications())
    }

    pub(super) fn connections_max(&self) -> usize {
        self.settings().config.connections_max as usize
    }
}

impl IngressSettings {
    fn has_several_applications(&self) -> bool {
        match self.config.protocol {
            IngressProtocol::Http | IngressProtocol::Socks5(_) | IngressProtocol::Connect(_) => {
                true
            }
            IngressProtocol::Tcp(_) | IngressProtocol::Udp(_) => self.config.port_count > 1,
            IngressProtocol::Sites { .. } => {
                let mut sites = self.sites.iter().filter(|site| {
                    self.config.serves(site) || self.config.serves_http_target(site)
                });
                sites.next().is_some_and(|site| site.is_templated()) || sites.next().is_some()
            }
        }
    }
}

impl ConnectionPermit {
    /// Returns the address at which the ingress has accepted the connection. A PROXY header does not change it.
    pub fn local(&self) -> SocketAddr {
        let bound = self.ingress.address.ip();
        let ip = self.local_ip.as_deref().copied().unwrap_or(bound);
        SocketAddr::new(ip, self.local_port)
    }

    pub(super) fn is_extra(&self) -> bool {
        self.is_extra.load(Ordering::Acquire)
    }

    /// Counts the connection as open, even if the ingress is full.
    pub(super) fn admit(&self) {
        if self.is_extra.swap(false, Ordering::AcqRel) {
            let capacity = &self.ingress.capacity;
            capacity.open.fetch_add(1, Ordering::AcqRel);
            capacity.extra.fetch_sub(1, Ordering::AcqRel);
            self.gauge.inc();
        }
    }

    /// Admits the connection when there is room, after those that came before it. Fails if too many wait, or if the
    /// ingress is leaving.
    pub(super) async fn wait_for_turn(&self) -> Result<(), IngressFull> {
        let (ingress, capacity) = (&self.ingress, &self.ingress.capacity);
        let (ahead, _waiting) = (
            capacity.waiting.fetch_add(1, Ordering::AcqRel),
            Waiting(capacity),
        );
        if ingress.is_full() {
            ingress.warn_that_full();
        }
        // The last fifth is for visitors from other addresses, which may be behind these in the kernel's queue.
        if ahead >= *EXTRA_MAX / 5 * 4 {
            return Err(IngressFull);
        }
        let _front = capacity.front.0.acquire().await;
        let (mut changes, mut reloads) = (capacity.changes.watch(), ingress.settings.changes());
        while self.is_extra() && ingress.is_full() {
            tokio::select! {
                biased;
                () = ingress.leaving() => return Err(IngressFull),
                () = changes.changed() => {}
                () = reloads.changed() => {}
            }
        }
        self.admit();
        Ok(())
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::AcqRel);
        self.0.changes.notify();
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let capacity = &self.ingress.capacity;
        if self.is_extra() {
            capacity.extra.fetch_sub(1, Ordering::AcqRel);
        } else {
            capacity.open.fetch_sub(1, Ordering::AcqRel);
            self.gauge.dec();
        }
        capacity.changes.notify();
    }
}

/// The sites for which a connection counts. Concurrent HTTP/2 requests to one site share a slot.
#[derive(Debug, Default)]
pub struct ConnectionSlots(Mutex<Vec<(Application, Weak<Slot>)>>);

impl ConnectionSlots {
    /// Returns the application of the current HTTP/1 request.
    pub fn application(&self) -> ApplicationId {
        self.0
            .lock()
            .last()
            .map(|(application, _)| application.site)
            .unwrap_or_default()
    }

    pub fn get(&self, application: ApplicationId) -> Option<Arc<Slot>> {
        let mut slots = self.0.lock();
        slots.retain(|(_, slot)| slot.strong_count() > 0);
        slots
            .iter()
            .find(|(other, _)| other.site == application)?
            .1
            .upgrade()
    }

    /// Visits the target of each site, with the number of its open requests.
    pub(super) fn for_each(&self, mut visit: impl FnMut(ApplicationId, usize)) {
        for (application, slot) in self.0.lock().iter() {
            visit(application.target, slot.strong_count());
        }
    }

    pub fn insert(&self, application: Application, slot: Slot) -> Arc<Slot> {
        let slot = Arc::new(slot);
        self.0.lock().push((application, Arc::downgrade(&slot)));
        slot
    }
}
