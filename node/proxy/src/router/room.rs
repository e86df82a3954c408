//! Gives a visitor a slot of a site whose share another address has taken.

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Weak;

use futures_util::FutureExt as _;
use mesh_io::slots::{Application, ApplicationId, Slot, SlotLimit, Slots};

use super::{DialRequest, Router};

/// The ingresses, which know the visitors that use the streams.
pub(crate) trait MakeRoom: Debug + Send + Sync {
    /// Closes a connection of an address other than `client` that has over half of `capacity` streams to `target`.
    /// Returns whether there was one.
    fn free_stream(&self, target: ApplicationId, capacity: usize, client: IpAddr) -> bool;
}

impl Router {
    pub(super) fn free_stream(&self, request: &DialRequest, capacity: usize) -> bool {
        let client = request.client.filter(|_| request.site().is_some());
        let ingresses = self.room.get().and_then(Weak::upgrade);
        ingresses.zip(client).is_some_and(|(ingresses, client)| {
            ingresses.free_stream(request.backend, capacity, client)
        })
    }
}

/// Takes a slot if that needs no wait, or if `make_room` frees one of the capacity that it receives. The caller then
/// passes the queue, in which the displaced address would get its slot back.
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
