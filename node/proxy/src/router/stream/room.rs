//! Gives a visitor a stream to a site even if another client address has taken the site's whole share.
//!
//! Each site may use only a share of the streams of a QUIC connection, counted in [slots](mesh_io::slots). One address
//! could take all of them, and lock the other visitors out. To *make room*, the proxy then closes a connection of that
//! address, which is thereby *displaced*.
//!
//! A dial takes its slot with [`take_now`] before it opens its stream. Only the ingresses know which visitor uses which
//! stream, and the router must not import them, so it reaches them through [`MakeRoom`].

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::FutureExt as _;
use mesh_config::ListenRange;
use mesh_io::net::BoxFuture;
use mesh_io::slots::{Application, ApplicationId, Slot, SlotLimit, Slots};
use mesh_io::tasks::or_pending;

use crate::router::{DialEntry, DialRequest, Router};

/// The ingresses, which know the visitors that use the streams.
pub(crate) trait MakeRoom: Debug + Send + Sync {
    /// Closes a connection of an address other than `client` that has over half of `capacity` streams to `target`.
    /// Returns whether there was one.
    fn free_stream(&self, target: ApplicationId, capacity: usize, client: IpAddr) -> bool;

    /// Whether the setting `make_room` is on at an ingress. The name of an ingress is its listen address.
    fn is_enabled(&self, ingress: ListenRange) -> bool;

    /// Counts a stream that a peer has forwarded for `client`. Completes when that stream must give way.
    fn hold_forwarded(
        self: Arc<Self>,
        target: ApplicationId,
        client: IpAddr,
    ) -> BoxFuture<'static, ()>;
}

impl Router {
    /// Tries to close a connection of another address for the visitor of `request`. Returns whether it did.
    pub(in crate::router) fn free_stream(&self, request: &DialRequest, capacity: usize) -> bool {
        let visit = self.visit(request);
        visit.is_some_and(|(room, backend, client)| room.free_stream(backend, capacity, client))
    }

    /// Returns whether a peer to which the dial is forwarded must make room for this visitor, as this proxy would. The
    /// peer does not know the ingress, so the answer travels in the request.
    pub(in crate::router) fn peer_makes_room(&self, request: &DialRequest) -> bool {
        let ingress = request.ingress_and_site().0;
        let visit = self.visit(request).zip(ingress);
        visit.is_some_and(|((room, ..), ingress)| room.is_enabled(ingress))
    }

    /// Counts a stream that a peer has forwarded for a visitor, and completes when it must close to make room. Never
    /// completes for other streams.
    pub(in crate::router) fn displaced(&self, request: &DialRequest) -> impl Future<Output = ()> {
        let visit = self.visit(request);
        or_pending(visit.map(|(room, backend, client)| room.hold_forwarded(backend, client)))
    }

    /// Returns the ingresses, the id of the site's agents and target, and the visitor's address. Returns `None` unless
    /// the dial is for the visitor of a site.
    fn visit(&self, request: &DialRequest) -> Option<(Arc<dyn MakeRoom>, ApplicationId, IpAddr)> {
        // A forwarded dial names no site, but it has a `backend` only if the sender wants room made for it.
        let may_be_of_site = request.site().is_some() || matches!(request.entry, DialEntry::Peer);
        let backend = request.extensions.backend.filter(|_| may_be_of_site)?;
        Some((
            self.room.get()?.upgrade()?,
            backend,
            request.extensions.client?,
        ))
    }
}

/// Takes a slot without waiting: a free one, or one that `make_room` frees. `make_room` receives the capacity of the
/// limit, and returns whether it has closed a connection.
///
/// After a connection was closed, the slot is taken without the limit. A waiting dial would join the queue for slots,
/// in which the displaced address would get its slot back.
pub(crate) fn take_now(
    slots: &Slots,
    application: Application,
    limit: SlotLimit,
    make_room: impl FnOnce(usize) -> bool,
) -> Option<Slot> {
    let take = |limit| slots.take(application, limit).now_or_never().flatten();
    take(limit).or_else(|| {
        let SlotLimit::Shared { capacity, .. } = limit else {
            return None;
        };
        make_room(capacity).then(|| take(SlotLimit::Unlimited))?
    })
}
