//! Keeps one address from taking a `sites` ingress.
//!
//! An address may use everything while no other needs it. When another visitor finds no room, an address that
//! holds over half loses a connection. That applies at three limits, because any of them can be reached first:
//! `connections_max`, a site's share of it, and a site's share of the streams to its agent.

mod table;

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_config::ListenRange;
use mesh_io::net::BoxFuture;
use mesh_io::slots::ApplicationId;
use mesh_io::throttle::Throttle;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub use self::table::Usage;
use self::table::{Occupant, OccupantTable, Position};
use super::capacity::{ConnectionPermit, IngressFull};
use super::{Ingress, IngressContext};
use crate::context::source::source_of;
use crate::log_target;
use crate::router::stream::room::MakeRoom;

/// The least time between two warnings of an ingress.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// How often a waiting connection checks whether another address has come to hold over half.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connections of an ingress, or the streams from peers, by their visitors.
#[derive(Debug)]
pub(crate) struct Visitors {
    table: Mutex<OccupantTable>,
    warnings: Mutex<Throttle>,
}

impl Visitors {
    pub(crate) fn new() -> Self {
        Self {
            table: Mutex::default(),
            warnings: Mutex::new(Throttle::every(WARNING_INTERVAL)),
        }
    }

    fn displace(
        &self,
        context: &IngressContext,
        listen: Option<ListenRange>,
        limit: &str,
        choose: impl FnOnce(&mut OccupantTable) -> Option<IpAddr>,
    ) -> bool {
        let Some(client) = choose(&mut self.table.lock()) else {
            return false;
        };
        context.env.metrics.displaced.inc();
        let due = self.warnings.lock().record((), Instant::now());
        if let Some(suppressed) = due {
            tracing::warn!(
                target: log_target::INGRESS,
                listen = listen.map(tracing::field::display), %client, limit, suppressed,
                "closed a connection to make room for other visitors, because its address holds over half of a limit; \
                 if it is a load balancer, add it to trusted_proxies or accept_proxy"
            );
        }
        true
    }
}

impl Ingress {
    /// Whether `client` could have a connection of another address. `None` means a new address.
    pub(super) fn can_make_room(&self, client: Option<IpAddr>) -> bool {
        let max = self.connections_max();
        self.settings().config.kind_keys.make_room
            && self
                .visitors
                .table
                .lock()
                .dominant(max, client.map(source_of))
                .is_some()
    }

    /// Closes a connection of another address that holds over half of the ingress. Returns whether there was one.
    fn make_room(&self, client: IpAddr) -> bool {
        let max = self.connections_max();
        self.displace("connections_max", |table| {
            table.displace_connection(max, source_of(client))
        })
    }

    /// Like [`Self::make_room`], for the share of a site. That address must use its connections for `target`, or else a site
    /// that hangs would take them from the others.
    pub(super) fn free_slot(&self, target: ApplicationId, capacity: usize, client: IpAddr) -> bool {
        self.can_make_room(Some(client))
            && self.displace("connections_max", |table| {
                table.displace_requests(target, capacity, source_of(client))
            })
    }

    fn displace(
        &self,
        limit: &str,
        choose: impl FnOnce(&mut OccupantTable) -> Option<IpAddr>,
    ) -> bool {
        self.settings().config.kind_keys.make_room
            && self
                .visitors
                .displace(&self.context, Some(self.name), limit, choose)
    }
}

impl MakeRoom for IngressContext {
    fn free_stream(&self, target: ApplicationId, capacity: usize, client: IpAddr) -> bool {
        const LIMIT: &str = "quic.streams_max";
        let choose = |table: &mut OccupantTable| {
            table.displace_requests(target, capacity, source_of(client))
        };
        let running = self.running.now();
        let mut ingresses = running.iter().filter_map(Weak::upgrade);
        ingresses.any(|ingress| ingress.displace(LIMIT, choose))
            || self.forwarded.displace(self, None, LIMIT, choose)
    }

    fn is_enabled(&self, ingress: ListenRange) -> bool {
        let running = self.running.now();
        let mut all = running.iter().filter_map(Weak::upgrade);
        all.any(|it| it.name == ingress && it.settings().config.kind_keys.make_room)
    }

    fn hold_forwarded(
        self: Arc<Self>,
        target: ApplicationId,
        client: IpAddr,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (table, occupant) = (&self.forwarded.table, Arc::<Occupant>::default());
            let _ = occupant.usage.set(Usage::Passthrough(target));
            let _counted = ForwardedStream(
                table,
                table.lock().insert(source_of(client), occupant.clone()),
            );
            occupant.displaced.notified().await;
        })
    }
}

/// Counts a stream from a peer until it is dropped.
struct ForwardedStream<'a>(&'a Mutex<OccupantTable>, Position);

impl Drop for ForwardedStream<'_> {
    fn drop(&mut self) {
        self.0.lock().remove(self.1);
    }
}

/// Counts a connection for its visitor until it is dropped.
#[derive(Debug)]
pub struct Place {
    permit: ConnectionPermit,
    peer: Option<IpAddr>,
    occupant: Arc<Occupant>,
    position: Mutex<Option<Position>>,
}

impl Place {
    pub fn new(permit: ConnectionPermit, peer: Option<IpAddr>) -> Arc<Self> {
        Arc::new(Self {
            permit,
            peer: peer.map(|peer| peer.to_canonical()),
            occupant: Arc::default(),
            position: Mutex::default(),
        })
    }

    /// Waits until the connection may be read. One that could displace another stays extra until a site has admitted its
    /// visitor, so that health checks, scanners, nodes and CAs displace no connection.
    pub async fn arrive(&self) -> Result<(), IngressFull> {
        let ingress = &self.permit.ingress;
        let may_read = || self.is_from_proxy() || ingress.can_make_room(self.peer);
        self.wait_unless(may_read).await?;
        if !self.permit.is_extra() && !self.is_from_proxy() {
            self.count_for(self.peer);
        }
        Ok(())
    }

    /// Waits until the connection is within `connections_max`, and counts it for `client`. With `is_shared`, a trusted
    /// proxy can use it for other visitors at the same time.
    pub async fn enter(&self, client: Option<IpAddr>, is_shared: bool) -> Result<(), IngressFull> {
        let ingress = &self.permit.ingress;
        let has_priority = |client| {
            if ingress.is_full() {
                ingress.make_room(client)
            } else {
                ingress.can_make_room(Some(client))
            }
        };
        if self.permit.is_extra() {
            self.wait_unless(|| client.is_some_and(has_priority))
                .await?;
            self.permit.admit();
            ingress.capacity.changes.notify();
        }
        self.count_for(client.filter(|_| !(is_shared && self.is_from_proxy())));
        Ok(())
    }

    /// Keeps an extra connection in the queue until its turn, or until `may_pass` returns true.
    async fn wait_unless(&self, may_pass: impl Fn() -> bool) -> Result<(), IngressFull> {
        // Boxed, so that other connections reserve no memory for the wait.
        let mut turn = None;
        while self.permit.is_extra() && !may_pass() {
            let turn = turn.get_or_insert_with(|| Box::pin(self.permit.wait_for_turn()));
            if let Ok(result) = Box::pin(timeout(RECHECK_INTERVAL, turn)).await {
                return result;
            }
        }
        Ok(())
    }

    fn is_from_proxy(&self) -> bool {
        let settings = self.permit.ingress.settings();
        let proxies = settings.config.trusted_proxies();
        self.peer
            .is_some_and(|peer| proxies.iter().any(|it| it.contains(&peer)))
    }

    /// A connection that counts for no address is never displaced.
    fn count_for(&self, client: Option<IpAddr>) {
        let (ingress, source) = (&self.permit.ingress, client.map(source_of));
        let mut position = self.position.lock();
        if position.map(|it| it.source) == source {
            return;
        }
        let mut table = ingress.visitors.table.lock();
        if let Some(previous) = *position {
            table.remove(previous);
        }
        *position = source.map(|source| table.insert(source, self.occupant.clone()));
        drop(table);
        if ingress.is_full() {
            ingress.capacity.changes.notify();
        }
    }

    pub fn set_usage(&self, usage: Usage) {
        let _ = self.occupant.usage.set(usage);
    }

    /// Completes when the caller must drop the connection.
    pub async fn displaced(&self) {
        self.occupant.displaced.notified().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.count_for(None);
    }
}
