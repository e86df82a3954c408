//! The `connections_max` of a TCP ingress, and its division among sites and targets.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use mesh_core::config::IngressProtocol;
use mesh_io::changes::Changes;
use mesh_io::slots::{Application, Slot, SlotLimit, Slots};

use super::{Ingress, IngressSettings};

/// How long a request waits when its application has its share. This serves a burst. A longer wait would occupy the
/// connections that are kept for other applications.
const SLOT_WAIT: Duration = Duration::from_secs(1);

/// An application may not take another connection of the ingress.
#[derive(Debug, thiserror::Error)]
#[error(
    "the ingress is nearly full, and its remaining connections are kept for other sites and targets; check whether this one hangs, or raise connections_max"
)]
pub(super) struct IngressFull;

/// The open connections of an ingress.
#[derive(Debug, Default)]
pub(super) struct Capacity {
    open: AtomicUsize,
    closed: Changes,
    /// Whether less than a tenth was free when the ingress last looked for room.
    was_nearly_full: AtomicBool,
    became_nearly_full: Changes,
    /// The connections that an application uses, which excludes idle ones.
    busy: Slots,
}

/// Counts a connection until it is dropped.
pub(super) struct ConnectionPermit(Arc<Ingress>);

impl Ingress {
    /// Completes when another connection may be accepted. Call it again after a reload.
    pub(super) async fn wait_for_room(&self) {
        let capacity = &self.capacity;
        let mut closed = capacity.closed.watch();
        loop {
            let is_nearly_full = self.is_nearly_full();
            if !capacity
                .was_nearly_full
                .swap(is_nearly_full, Ordering::AcqRel)
                && is_nearly_full
            {
                capacity.became_nearly_full.notify();
            }
            if capacity.open.load(Ordering::Acquire) < self.connections_max() {
                return;
            }
            closed.changed().await;
        }
    }

    pub(super) fn count_connection(self: &Arc<Self>) -> ConnectionPermit {
        self.capacity.open.fetch_add(1, Ordering::AcqRel);
        ConnectionPermit(self.clone())
    }

    /// Whether less than a tenth of the connections is free.
    pub(super) fn is_nearly_full(&self) -> bool {
        let max = self.connections_max();
        self.capacity.open.load(Ordering::Acquire) > max - max / 10
    }

    /// Like [`Self::is_nearly_full`], at the last call of [`Self::wait_for_room`].
    pub(super) fn was_nearly_full(&self) -> bool {
        self.capacity.was_nearly_full.load(Ordering::Acquire)
    }

    /// Completes when the ingress has become nearly full.
    pub(super) async fn nearly_full(&self) {
        let mut changes = self.capacity.became_nearly_full.watch();
        while !self.was_nearly_full() {
            changes.changed().await;
        }
    }

    /// Counts a connection as used by `application` until the slot is dropped.
    pub(super) async fn take_slot(&self, application: Application) -> Result<Slot, IngressFull> {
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
        self.capacity
            .busy
            .take(application, limit)
            .await
            .ok_or(IngressFull)
    }

    fn has_several_applications(&self) -> bool {
        self.settings().has_several_applications()
            || self
                .https()
                .is_some_and(|(_, https)| https.has_several_applications())
    }

    fn connections_max(&self) -> usize {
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

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.capacity.open.fetch_sub(1, Ordering::AcqRel);
        self.0.capacity.closed.notify();
    }
}
