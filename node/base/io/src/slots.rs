//! Divides a limited number of connections, streams or requests among applications, so that one that hangs cannot take
//! all of them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, timeout};

/// A site may hold this many slots for each free one, that is, nine tenths of what the others leave.
const SITE_HELD_PER_FREE: usize = 9;

/// The same for all sites of a target together. It is higher, so that one of them cannot block the others.
const TARGET_HELD_PER_FREE: usize = 19;

/// After a wait for a shared slot has failed, further requests are refused at once for this time, because waiting ones
/// occupy the connections that are kept for other applications.
const REFUSAL_PERIOD: Duration = Duration::from_secs(10);

/// Identifies something that can hang by itself, such as a site or a target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ApplicationId(pub u64);

impl ApplicationId {
    /// The hash has no random key, so that the proxies of a cluster count an application together.
    pub fn of(name: impl Hash) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
    }
}

/// The two shares for which a slot counts.
#[derive(Debug, Clone, Copy)]
pub struct Application {
    /// A site can hang by itself. Without sites, each target is one.
    pub site: ApplicationId,
    /// The agent and the target, whose sites can all hang together.
    pub target: ApplicationId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Share {
    Site(ApplicationId),
    Target(ApplicationId),
}

impl Application {
    const fn shares(self) -> [Share; 2] {
        [Share::Site(self.site), Share::Target(self.target)]
    }
}

/// When an application gets another slot.
#[derive(Debug, Clone, Copy)]
pub enum SlotLimit {
    /// Always. The slot only leaves less for the others.
    Unlimited,
    /// While its site leaves a tenth of the free part of `capacity`, and its target a twentieth. The caller's own limits
    /// bound the queue.
    Shared { capacity: usize, wait: Duration },
    /// While its site holds fewer than `slots_max`, whatever the others hold.
    Own {
        slots_max: usize,
        waiting_max: usize,
        wait: Duration,
    },
}

/// The slots in use.
#[derive(Debug, Default)]
pub struct Slots(Arc<Mutex<SlotTable>>);

/// Frees its slot when it is dropped.
#[derive(Debug)]
pub struct Slot {
    table: Arc<Mutex<SlotTable>>,
    application: Application,
}

#[derive(Debug, Default)]
struct SlotTable {
    total: usize,
    /// Only shares with a slot.
    held: BTreeMap<Share, HeldSlots>,
    /// Only sites with a waiting request, and the number of those.
    queues: BTreeMap<ApplicationId, (Arc<SlotQueue>, usize)>,
}

#[derive(Debug, Default)]
struct HeldSlots {
    count: usize,
    refuses_until: Option<Instant>,
}

#[derive(Debug)]
struct SlotQueue {
    /// One permit, which waiting requests get in the order of their arrival.
    front: Semaphore,
    freed: Notify,
}

/// Counts a waiting request until it is dropped.
struct QueueEntry<'a> {
    table: &'a Mutex<SlotTable>,
    application: Application,
    queue: Arc<SlotQueue>,
}

impl Slots {
    /// Takes a slot, if necessary after a wait. Returns `None` if the application stays at its limit. Cancel safe.
    pub async fn take(&self, application: Application, limit: SlotLimit) -> Option<Slot> {
        let entry = {
            let mut table = self.0.lock();
            let waiting = table
                .queues
                .get(&application.site)
                .map_or(0, |queue| queue.1);
            if (waiting == 0 || matches!(limit, SlotLimit::Unlimited))
                && table.add(application, limit)
            {
                return Some(self.slot(application));
            }
            let may_wait = match limit {
                SlotLimit::Own { waiting_max, .. } => waiting < waiting_max,
                SlotLimit::Shared { .. } | SlotLimit::Unlimited => !table.refuses(application),
            };
            may_wait.then(|| QueueEntry {
                table: &self.0,
                application,
                queue: table.enqueue(application.site),
            })?
        };
        // Boxed, so that other requests reserve no memory for the wait.
        let has_slot = Box::pin(entry.wait(limit)).await;
        has_slot.then(|| self.slot(application))
    }

    fn slot(&self, application: Application) -> Slot {
        Slot {
            table: self.0.clone(),
            application,
        }
    }
}

impl Slot {
    /// Lets the slot count for another site of its target, unless that site has used up its share. Returns
    /// whether it does.
    pub fn move_to(&mut self, site: ApplicationId, limit: SlotLimit) -> bool {
        if self.application.site == site {
            return true;
        }
        let mut table = self.table.lock();
        if table.is_used_up(Share::Site(site), limit) {
            return false;
        }
        table.held.entry(Share::Site(site)).or_default().count += 1;
        let previous = std::mem::replace(&mut self.application.site, site);
        table.release(Share::Site(previous));
        if let Some((queue, _)) = table.queues.get(&previous) {
            queue.freed.notify_one();
        }
        true
    }
}

impl SlotTable {
    /// Counts another slot if the limit permits it.
    fn add(&mut self, application: Application, limit: SlotLimit) -> bool {
        let shares = application.shares();
        if shares.iter().any(|share| self.is_used_up(*share, limit)) {
            return false;
        }
        for share in shares {
            self.held.entry(share).or_default().count += 1;
        }
        self.total += 1;
        true
    }

    fn release(&mut self, share: Share) {
        if let Entry::Occupied(mut held) = self.held.entry(share) {
            held.get_mut().count -= 1;
            if held.get().count == 0 {
                held.remove();
            }
        }
    }

    fn is_used_up(&self, share: Share, limit: SlotLimit) -> bool {
        // An application with few slots is not the cause of a shortage.
        let free = |capacity: usize| capacity.saturating_sub(self.total).max(1);
        let allowed = match (limit, share) {
            (SlotLimit::Unlimited, _) | (SlotLimit::Own { .. }, Share::Target(_)) => return false,
            (SlotLimit::Own { slots_max, .. }, Share::Site(_)) => slots_max,
            (SlotLimit::Shared { capacity, .. }, Share::Site(_)) => {
                free(capacity).saturating_mul(SITE_HELD_PER_FREE)
            }
            (SlotLimit::Shared { capacity, .. }, Share::Target(_)) => {
                free(capacity).saturating_mul(TARGET_HELD_PER_FREE)
            }
        };
        self.held.get(&share).map_or(0, |held| held.count) >= allowed
    }

    /// Returns whether a share of `application` is in its [`REFUSAL_PERIOD`].
    fn refuses(&self, application: Application) -> bool {
        application.shares().iter().any(|share| {
            let until = self.held.get(share).and_then(|held| held.refuses_until);
            until.is_some_and(|until| Instant::now() < until)
        })
    }

    /// Begins the [`REFUSAL_PERIOD`] of the shares that have made a wait fail.
    fn begin_refusals(&mut self, application: Application, limit: SlotLimit) {
        for share in application.shares() {
            // A busy site can fail while its share has room, because each freed slot goes to an earlier request.
            let is_cause = matches!(share, Share::Site(_)) || self.is_used_up(share, limit);
            if is_cause && let Some(held) = self.held.get_mut(&share) {
                held.refuses_until = Some(Instant::now() + REFUSAL_PERIOD);
            }
        }
    }

    fn enqueue(&mut self, site: ApplicationId) -> Arc<SlotQueue> {
        let (queue, waiting) = self.queues.entry(site).or_insert_with(|| {
            let (front, freed) = (Semaphore::new(1), Notify::new());
            (Arc::new(SlotQueue { front, freed }), 0)
        });
        *waiting += 1;
        queue.clone()
    }
}

impl QueueEntry<'_> {
    /// Returns whether a slot was counted.
    async fn wait(&self, limit: SlotLimit) -> bool {
        let added = async {
            let _front = self.queue.front.acquire().await;
            while !self.table.lock().add(self.application, limit) {
                self.queue.freed.notified().await;
            }
        };
        let wait = match limit {
            SlotLimit::Own { wait, .. } => return timeout(wait, added).await.is_ok(),
            SlotLimit::Shared { wait, .. } => wait,
            SlotLimit::Unlimited => Duration::ZERO,
        };
        let is_added = timeout(wait, added).await.is_ok();
        if !is_added {
            self.table.lock().begin_refusals(self.application, limit);
        }
        is_added
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut queue) = self.table.lock().queues.entry(self.application.site) {
            queue.get_mut().1 -= 1;
            if queue.get().1 == 0 {
                queue.remove();
            }
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.table.lock();
        table.total -= 1;
        for share in self.application.shares() {
            table.release(share);
        }
        // A free slot raises the limit of every application.
        for (queue, _) in table.queues.values() {
            queue.freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const WEB: Application = application(1, 1);
    const SHARED: SlotLimit = SlotLimit::Shared {
        capacity: 1000,
        wait: Duration::from_secs(1),
    };

    const fn application(site: u64, target: u64) -> Application {
        Application {
            site: ApplicationId(site),
            target: ApplicationId(target),
        }
    }

    /// Takes all slots that need no wait.
    fn fill(slots: &Slots, application: Application, limit: SlotLimit) -> Vec<Slot> {
        std::iter::from_fn(|| slots.take(application, limit).now_or_never()?).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_application_leaves_a_tenth_of_the_rest() {
        let slots = Slots::default();
        let held = [1, 2, 3].map(|id| fill(&slots, application(id, id), SHARED));
        assert_eq!(held.each_ref().map(Vec::len), [900, 90, 9]);
        assert!(slots.take(WEB, SlotLimit::Unlimited).await.is_some());
        drop(held);
        let table = slots.0.lock();
        assert_eq!(
            (table.total, table.held.len(), table.queues.len()),
            (0, 0, 0)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_sites_of_a_target_leave_a_twentieth() {
        let slots = Slots::default();
        let held = [1, 2, 3].map(|site| fill(&slots, application(site, 1), SHARED));
        assert_eq!(held.each_ref().map(Vec::len), [900, 50, 0]);
        assert!(slots.take(application(3, 1), SHARED).await.is_none());
        let further_site = slots.take(application(4, 1), SHARED).now_or_never();
        assert!(matches!(further_site, Some(None)));
        assert_eq!(fill(&slots, application(5, 2), SHARED).len(), 45);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_gets_the_room_that_another_application_frees() {
        let slots = Slots::default();
        let other = fill(&slots, application(2, 2), SHARED);
        let _own = fill(&slots, WEB, SHARED);
        let (slot, ()) = tokio::join!(slots.take(WEB, SHARED), async { drop(other) });
        assert!(slot.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slot_moves_only_to_a_site_with_room() {
        let (slots, other) = (Slots::default(), application(2, 1));
        let mut held = fill(&slots, WEB, SHARED);
        let mut spare = slots.take(other, SHARED).await.unwrap();
        assert!(!spare.move_to(WEB.site, SHARED));
        assert!(held[0].move_to(WEB.site, SHARED));

        let (slot, ()) = tokio::join!(slots.take(WEB, SHARED), async {
            for slot in &mut held[..20] {
                assert!(slot.move_to(other.site, SHARED));
            }
            // A waiting request must not keep its site from idle connections.
            assert!(spare.move_to(WEB.site, SHARED));
        });
        assert!(slot.is_some());
        drop((held, spare, slot));
        assert!(slots.0.lock().held.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn requests_do_not_wait_after_a_failed_wait() {
        let slots = Slots::default();
        let _held = fill(&slots, WEB, SHARED);
        assert!(slots.take(WEB, SHARED).await.is_none());
        assert!(matches!(slots.take(WEB, SHARED).now_or_never(), Some(None)));
        tokio::time::advance(REFUSAL_PERIOD).await;
        assert!(slots.take(WEB, SHARED).now_or_never().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_queue_is_ordered_and_bounded_in_length_and_time() {
        let limit = SlotLimit::Own {
            slots_max: 1,
            waiting_max: 3,
            wait: Duration::from_secs(5),
        };
        let (slots, start) = (Slots::default(), Instant::now());
        let request = async |_| {
            let slot = slots.take(WEB, limit).await;
            let waited = start.elapsed().as_secs();
            tokio::time::sleep(Duration::from_secs(2)).await;
            (slot.is_some(), waited)
        };
        assert_eq!(
            futures_util::future::join_all((0..5).map(request)).await,
            [(true, 0), (true, 2), (true, 4), (false, 5), (false, 0)]
        );
    }
}
