//! Keeps one client address from locking the other visitors out of a site.
//!
//! A *site* is a service that an ingress (a listener of the proxy) publishes, and its clients are *visitors*. Each site
//! may use only a share of the streams of a QUIC connection, and each stream takes one [slot](mesh_io::slots) of that
//! share. If address A holds most slots and none is free for visitor B, the proxy *makes room*: it closes one
//! connection of A, which is thereby *displaced*.
//!
//! A dial takes its slot with [`take_now`] before it opens its stream. Only the ingresses know which visitor uses which
//! stream, and the router must not import them, so it reaches them through [`MakeRoom`].

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::FutureExt as _;
use mesh_config::ListenRange;
use mesh_io::net::BoxFuture;
use mesh_io::slots::{Application, ApplicationId, Slot, SlotLimit, Slots};
use mesh_io::tasks::or_pending;

use crate::router::{DialEntry, DialRequest};

/// The router's interface to the ingresses. A `backend` identifies the agents and the target of a site.
pub(crate) trait MakeRoom: Debug + Send + Sync {
    /// Looks for an address other than `client` that holds over half of the `capacity` streams to `backend`, and closes
    /// one of its connections. Returns whether it closed one.
    fn free_stream(&self, backend: ApplicationId, capacity: usize, client: IpAddr) -> bool;

    /// Whether the setting `make_room` is on at an ingress. The name of an ingress is its listen address.
    fn is_enabled(&self, ingress: ListenRange) -> bool;

    /// Counts a stream that another proxy has forwarded for `client`. Completes when that stream is displaced, and must
    /// close.
    fn hold_forwarded(
        self: Arc<Self>,
        backend: ApplicationId,
        client: IpAddr,
    ) -> BoxFuture<'static, ()>;
}

/// Makes room for the visitors of sites, through the ingresses. Until those are set, it displaces no connection.
#[derive(Debug, Default)]
pub(crate) struct RoomMaker {
    /// The ingresses use the router themselves, so the reference is weak and is set later.
    ingresses: OnceLock<Weak<dyn MakeRoom>>,
}

impl RoomMaker {
    /// Sets the ingresses. Only the first call has an effect.
    pub(crate) fn set(&self, ingresses: Weak<dyn MakeRoom>) {
        let _ = self.ingresses.set(ingresses);
    }

    /// Tries to close a connection of another address for the visitor of `request`. Returns whether it did.
    pub(in crate::router) fn free_stream(&self, request: &DialRequest, capacity: usize) -> bool {
        let visit = self.visit(request);
        visit.is_some_and(|(ingresses, backend, client)| {
            ingresses.free_stream(backend, capacity, client)
        })
    }

    /// Returns whether a peer to which the dial is forwarded must make room for this visitor, as this proxy would. The
    /// peer does not know the ingress, so the answer travels in the request.
    pub(in crate::router) fn peer_makes_room(&self, request: &DialRequest) -> bool {
        let ingress = request.ingress_and_site().0;
        let visit = self.visit(request).zip(ingress);
        visit.is_some_and(|((ingresses, ..), ingress)| ingresses.is_enabled(ingress))
    }

    /// Counts a stream that a peer has forwarded for a visitor, and completes when it must close to make room. Never
    /// completes for other streams.
    pub(in crate::router) fn displaced(&self, request: &DialRequest) -> impl Future<Output = ()> {
        let visit = self.visit(request);
        or_pending(
            visit.map(|(ingresses, backend, client)| ingresses.hold_forwarded(backend, client)),
        )
    }

    /// Returns the ingresses, the site's backend and the visitor's address. Returns `None` unless the dial is for the
    /// visitor of a site.
    fn visit(&self, request: &DialRequest) -> Option<(Arc<dyn MakeRoom>, ApplicationId, IpAddr)> {
        // A forwarded dial names no site, but it has a `backend` only if the sender wants room made for it.
        let is_site_or_forwarded =
            request.site().is_some() || matches!(request.entry, DialEntry::Peer);
        let backend = request
            .extensions
            .backend
            .filter(|_| is_site_or_forwarded)?;
        Some((
            self.ingresses.get()?.upgrade()?,
            backend,
            request.extensions.client?,
        ))
    }
}

/// Takes a slot without waiting: a free one, or one that `make_room` frees. `make_room` receives the capacity of the
/// limit, and returns whether it has closed a connection.
///
/// After `make_room` has closed a connection, this takes a slot beyond the limit. If it waited for the freed slot
/// instead, the displaced address could be ahead in the queue and get that slot back.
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
