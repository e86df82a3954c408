//! UDP flows. A flow is the packets of one client address and port: one dial and one stream.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Bound, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::time::Time;

/// The time without packets after which a flow ends, unless it is configured.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The idle timeouts that can be configured.
pub const IDLE_TIMEOUT_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(3600);

/// The time without packets after which a leaving node ends a flow. The next packet dials again.
pub const LEAVING_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a refused flow is not dialled again.
pub const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// The most bytes that wait in a [`PacketQueue`] before its newest packet.
const QUEUE_BYTES_MAX: usize = 64 << 10;

/// The most packets in a [`PacketQueue`]. A client such as syslog sends hundreds before its dial has ended.
const QUEUE_PACKETS_MAX: usize = 1024;

/// How many times as much a queue holds during a burst, such as a key frame of a video.
const BURST_FACTOR: usize = 16;

/// The longest burst. A queue that is full for longer would only add delay.
const BURST_MAX: Duration = Duration::from_millis(500);

/// The most queues of one [`BurstBudget`] that hold a burst.
const BURSTS_MAX: usize = 8;

/// An empty queue keeps the memory for this many packets.
const QUEUE_PACKETS_KEPT: usize = 4;

/// The time without packets after which a flow of a short exchange may be replaced.
const REPLACEABLE_AFTER: Duration = Duration::from_secs(1);

/// The same for a flow that waits for its dial, or for its answer while there is room: the timeout of resolvers.
const WAITING_REPLACEABLE_AFTER: Duration = Duration::from_secs(5);

/// How long a table stays small after another node has refused a flow as overloaded.
const RELIEF: Duration = Duration::from_secs(600);

/// The number of flows from which new ones replace others during that time.
const RELIEF_FLOWS: usize = 128;

/// The fewest short flows of a full table that are replaced before they are quiet. A few new flows among established
/// ones would only replace each other before any is established.
const QUICK_FLOWS_MIN: usize = 128;

/// The most flows that one search for a replaceable flow visits.
const VISITS_MAX: usize = 16;

/// Returns how many flows a node accepts on a connection with `streams_max` streams. The rest remains for TCP.
#[must_use]
pub const fn flows_max(streams_max: u32) -> usize {
    streams_max as usize * 3 / 4
}

/// Packets that wait for a dial, or for room on a connection. When it is full, it drops the oldest.
#[derive(Debug, Default)]
pub struct PacketQueue {
    packets: VecDeque<Bytes>,
    bytes: usize,
    burst: Burst,
}

/// Limits the queues of a connection or a port that hold a burst. Each has a clone.
#[derive(Debug, Clone, Default)]
pub struct BurstBudget(Arc<()>);

#[derive(Debug, Default)]
enum Burst {
    #[default]
    Possible,
    Held {
        until: Time,
        _share: BurstBudget,
    },
    /// Until the queue is empty.
    Over,
}

impl PacketQueue {
    /// Adds a packet, and returns the number of dropped ones. It holds more for a short time if `budget` permits it.
    #[must_use]
    pub fn push(&mut self, packet: Bytes, budget: &BurstBudget, now: impl FnOnce() -> Time) -> u64 {
        if self.is_full(1) {
            match self.burst {
                Burst::Possible if Arc::strong_count(&budget.0) <= BURSTS_MAX => {
                    self.burst = Burst::Held {
                        until: now() + BURST_MAX,
                        _share: budget.clone(),
                    };
                }
                Burst::Held { until, .. } => {
                    if now() >= until {
                        self.burst = Burst::Over;
                    }
                }
                Burst::Possible | Burst::Over => {}
            }
        }
        self.push_back(packet)
    }

    fn is_full(&self, factor: usize) -> bool {
        self.bytes > QUEUE_BYTES_MAX * factor || self.packets.len() >= QUEUE_PACKETS_MAX * factor
    }

    fn push_back(&mut self, packet: Bytes) -> u64 {
        let mut dropped = 0;
        let factor = if matches!(self.burst, Burst::Held { .. }) {
            BURST_FACTOR
        } else {
            1
        };
        while self.is_full(factor) {
            self.pop();
            dropped += 1;
        }
        self.bytes += packet.len();
        self.packets.push_back(packet);
        dropped
    }

    /// Takes the oldest packet.
    pub fn pop(&mut self) -> Option<Bytes> {
        let Some(packet) = self.packets.pop_front() else {
            self.packets.shrink_to(QUEUE_PACKETS_KEPT);
            self.burst = Burst::Possible;
            return None;
        };
        self.bytes -= packet.len();
        Some(packet)
    }

    /// The number of waiting packets.
    #[must_use]
    pub fn len(&self) -> usize {
        self.packets.len()
    }

    /// Whether no packet waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.packets.is_empty()
    }
}

/// When a flow had its last packet, and how far its exchange has come.
#[derive(Debug, Clone, Copy)]
pub struct FlowActivity {
    last: Time,
    stage: Stage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Dialling,
    Unanswered,
    /// With the time of the first answer.
    Answered(Time),
    /// It has continued long after its first answer. A resolver may send a second query at once.
    Established,
}

impl FlowActivity {
    /// Begins with the client's first packet.
    #[must_use]
    pub const fn new(now: Time) -> Self {
        Self {
            last: now,
            stage: Stage::Dialling,
        }
    }

    /// Records that the dial has ended, and the first packet is sent.
    pub const fn dialled(&mut self, now: Time) {
        (self.stage, self.last) = (Stage::Unanswered, now);
    }

    /// Records packets of the client.
    pub fn client_sent(&mut self, now: Time) {
        if matches!(self.stage, Stage::Answered(first) if now.since(first) >= REPLACEABLE_AFTER) {
            self.stage = Stage::Established;
        }
        self.last = now;
    }

    /// Records packets of the target.
    pub fn target_sent(&mut self, now: Time) {
        if matches!(self.stage, Stage::Dialling | Stage::Unanswered) {
            self.stage = Stage::Answered(now);
        }
        self.client_sent(now);
    }

    /// When the flow ends unless it has another packet.
    #[must_use]
    pub fn ends_at(&self, timeout: Duration) -> Time {
        self.last + timeout
    }

    /// From when a new flow may replace this one, or `None` if never.
    fn replaceable_at(&self, is_urgent: bool) -> Option<Time> {
        match self.stage {
            Stage::Dialling => Some(self.ends_at(WAITING_REPLACEABLE_AFTER)),
            Stage::Unanswered if !is_urgent => Some(self.ends_at(WAITING_REPLACEABLE_AFTER)),
            Stage::Unanswered | Stage::Answered(_) => Some(self.ends_at(REPLACEABLE_AFTER)),
            Stage::Established => None,
        }
    }
}

/// The flows of a port, by client.
///
/// A resolver uses a new port for each query, and would fill any table within the idle timeout. So once such flows
/// are a quarter of the limit, new flows replace quiet ones that were only a short exchange. Quick queries fill the
/// table before any flow is quiet. A full table therefore replaces a short exchange as soon as it has had its answer.
#[derive(Debug)]
pub struct FlowTable<K, V> {
    /// Each flow with its time in `visits`.
    flows: BTreeMap<K, (Time, V)>,
    /// The flows that may become replaceable, by the time of their next check.
    visits: BTreeSet<(Time, K)>,
    /// The position of [`Self::take_answered`] in `visits`.
    last_searched: Option<(Time, K)>,
    flows_max: usize,
    relieves_until: Time,
}

impl<K: Ord + Copy, V> FlowTable<K, V> {
    /// Creates a table for at most `flows_max` flows.
    #[must_use]
    pub const fn new(flows_max: usize) -> Self {
        Self {
            flows: BTreeMap::new(),
            visits: BTreeSet::new(),
            last_searched: None,
            flows_max,
            relieves_until: Time::ZERO,
        }
    }

    /// The most flows that the table accepts.
    #[must_use]
    pub const fn flows_max(&self) -> usize {
        self.flows_max
    }

    /// Changes the limit. A lower one removes no flow.
    pub const fn set_flows_max(&mut self, flows_max: usize) {
        self.flows_max = flows_max;
    }

    /// The flow of a client.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.flows.get(key).map(|(_, flow)| flow)
    }

    /// Adds the flow of a client that has none. Returns `None` if the table is full.
    pub fn insert_with(&mut self, now: Time, key: K, flow: impl FnOnce() -> V) -> Option<&V> {
        if self.flows.len() >= self.flows_max {
            return None;
        }
        let visit = now + REPLACEABLE_AFTER;
        self.visits.insert((visit, key));
        Some(&self.flows.entry(key).or_insert((visit, flow())).1)
    }

    /// Removes the flow of a client.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (visit, flow) = self.flows.remove(key)?;
        self.visits.remove(&(visit, *key));
        Some(flow)
    }

    /// Reports that a limit further along the path is lower than that of the table, or is shared with others.
    pub fn relieve(&mut self, now: Time) {
        self.relieves_until = now + RELIEF;
    }

    /// Removes a flow that a new one should replace, if there is one. Its cost is constant.
    pub fn take_replaceable(
        &mut self,
        now: Time,
        activity: impl Fn(&V) -> FlowActivity,
    ) -> Option<V> {
        let flows_kept = match self.flows_max / 4 {
            quarter if now < self.relieves_until => quarter.min(RELIEF_FLOWS),
            quarter => quarter,
        };
        let is_nearly_full = self.flows.len() >= self.flows_max - self.flows_max / 8;
        let is_urgent = is_nearly_full || now < self.relieves_until;
        for _ in 0..VISITS_MAX {
            if self.visits.len() < flows_kept && !is_nearly_full {
                return None;
            }
            let Some(&(_, key)) = self.visits.first().filter(|(visit, _)| *visit <= now) else {
                break;
            };
            self.visits.pop_first();
            let (visit, flow) = self.flows.get_mut(&key)?;
            match activity(flow).replaceable_at(is_urgent) {
                Some(at) if at <= now => return self.remove(&key),
                Some(at) => {
                    // The end of its dial can make it replaceable earlier.
                    *visit = at.min(now + REPLACEABLE_AFTER);
                    self.visits.insert((*visit, key));
                }
                None => {}
            }
        }

        if self.flows.len() < self.flows_max || self.visits.len() < QUICK_FLOWS_MIN {
            return None;
        }
        self.take_answered(activity)
    }

    /// Removes a short exchange that has had its answer, although it is not quiet yet. The search continues where the
    /// last one has ended, so that flows that never get an answer do not hide those behind them.
    fn take_answered(&mut self, activity: impl Fn(&V) -> FlowActivity) -> Option<V> {
        let start = self.last_searched.map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.visits.range((start, Bound::Unbounded));
        let (_, key) = *later.chain(&self.visits).take(VISITS_MAX).find(|visit| {
            self.last_searched = Some(**visit);
            let flow = self.flows.get(&visit.1);
            flow.is_some_and(|(_, flow)| matches!(activity(flow).stage, Stage::Answered(_)))
        })?;
        self.remove(&key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(millis: u64) -> Time {
        Time::since_start(Duration::from_millis(millis))
    }

    #[test]
    fn a_full_queue_drops_its_oldest_packets() {
        for (bytes, count, kept) in [
            (0, 1100_u16, 1024),
            (100, 600, 600),
            (1024, 100, 65),
            (65_507, 3, 2),
        ] {
            let mut queue = PacketQueue::default();
            let packet = |number: u16| {
                let mut packet = number.to_be_bytes().to_vec();
                packet.resize(bytes, 0);
                Bytes::from(packet)
            };
            let dropped: u64 = (0..count)
                .map(|number| queue.push_back(packet(number)))
                .sum();
            assert_eq!(dropped, u64::from(count - kept), "{bytes}");
            let waiting: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
            assert_eq!(waiting, Vec::from_iter((count - kept..count).map(packet)));
            assert!(queue.packets.capacity() <= QUEUE_PACKETS_KEPT);
        }
    }

    #[test]
    fn few_queues_hold_a_burst_for_a_short_time() {
        let budget = BurstBudget::default();
        let fill = |queue: &mut PacketQueue, millis| {
            for _ in 0..2000 {
                let _ = queue.push(vec![0; 1024].into(), &budget, || at(millis));
            }
            queue.len()
        };
        let mut queues: [PacketQueue; 9] = Default::default();
        let held = queues.each_mut().map(|queue| fill(queue, 0));
        assert_eq!(held, [1025, 1025, 1025, 1025, 1025, 1025, 1025, 1025, 65]);
        assert_eq!(
            [499, 500, 9000].map(|millis| fill(&mut queues[0], millis)),
            [1025, 65, 65]
        );
        while queues[0].pop().is_some() {}
        assert_eq!(fill(&mut queues[0], 9000), 1025);
    }

    #[test]
    fn only_a_short_exchange_is_replaceable() {
        for (packets, replaceable_at) in [
            (&[][..], Some(5000)),
            (&[('c', 100)], Some(5100)),
            (&[('d', 100), ('c', 200)], Some(1200)),
            (&[('t', 100)], Some(1100)),
            (&[('t', 100), ('t', 200)], Some(1200)),
            (&[('t', 100), ('t', 1100)], None),
            (&[('t', 100), ('c', 200), ('t', 300)], Some(1300)),
            (&[('t', 100), ('c', 600), ('c', 1100)], None),
        ] {
            let mut activity = FlowActivity::new(at(0));
            for &(sender, millis) in packets {
                match sender {
                    'c' => activity.client_sent(at(millis)),
                    'd' => activity.dialled(at(millis)),
                    _ => activity.target_sent(at(millis)),
                }
                assert_eq!(activity.ends_at(IDLE_TIMEOUT), at(millis + 60_000));
            }
            assert_eq!(
                activity.replaceable_at(true),
                replaceable_at.map(at),
                "{packets:?}"
            );
        }
    }

    /// Adds a flow as a port does.
    fn add(
        table: &mut FlowTable<u64, FlowActivity>,
        now: Time,
        key: u64,
        flow: FlowActivity,
    ) -> bool {
        table.take_replaceable(now, |flow| *flow);
        table.insert_with(now, key, || flow).is_some()
    }

    #[test]
    fn queries_never_fill_the_table_or_replace_an_established_flow() {
        let mut table = FlowTable::new(4096);
        let mut tunnel = FlowActivity::new(at(0));
        tunnel.target_sent(at(1));
        tunnel.client_sent(at(1001));
        assert!(add(&mut table, at(0), 0, tunnel));
        for number in 1..120_000 {
            let now = at(number / 2);
            let mut query = FlowActivity::new(now);
            query.target_sent(now + Duration::from_millis(30));
            assert!(add(&mut table, now, number, query), "{number}");
        }
        assert!(table.get(&0).is_some());
        assert_eq!(table.visits.len() + 1, table.flows.len());
    }

    /// Ten flows begin in each millisecond, and one in twenty never gets an answer, like a line of syslog.
    #[test]
    fn quick_queries_replace_answered_ones_in_a_full_table() {
        let mut table = FlowTable::new(1024);
        for number in 0..50_000 {
            let now = at(number / 10);
            let mut flow = FlowActivity::new(now);
            flow.dialled(now);
            if number % 20 != 0 {
                flow.target_sent(now);
            }
            assert!(add(&mut table, now, number, flow), "{number}");

            let unanswered = (number - number % 20).saturating_sub(9000);
            assert!(table.get(&unanswered).is_some(), "{number}");
        }
    }

    #[test]
    fn the_last_free_place_stays_with_its_new_flow() {
        let mut answered = FlowActivity::new(at(0));
        answered.target_sent(at(0));
        let mut established = answered;
        established.client_sent(at(1000));
        let mut table = FlowTable::new(16);
        for key in 0..15 {
            assert!(add(&mut table, at(0), key, established));
        }

        answered = FlowActivity::new(at(2000));
        answered.target_sent(at(2000));
        assert!(add(&mut table, at(2000), 15, answered));
        assert!(!add(&mut table, at(2500), 16, answered));
    }

    #[test]
    fn slow_answers_are_awaited_while_there_is_room() {
        let mut established = FlowActivity::new(at(0));
        established.target_sent(at(0));
        established.client_sent(at(1000));
        let mut waiting = FlowActivity::new(at(0));
        waiting.dialled(at(0));
        for (counts, millis, is_replaced) in [
            ((300, 10), 9000, false),
            ((0, 300), 4999, false),
            ((0, 300), 5000, true),
            ((890, 10), 1000, true),
        ] {
            let mut table = FlowTable::new(1000);
            for key in 0..counts.0 + counts.1 {
                let flow = if key < counts.0 { established } else { waiting };
                assert!(table.insert_with(at(0), key, || flow).is_some());
            }
            let found = (0..100).any(|_| table.take_replaceable(at(millis), |it| *it).is_some());
            assert_eq!(found, is_replaced, "{counts:?} {millis}");
        }
    }

    #[test]
    fn an_overloaded_path_makes_a_large_table_small_for_a_while() {
        let mut table = FlowTable::new(100_000);
        for (relieved, replaced) in [(false, 0), (true, 1000 - RELIEF_FLOWS + 1)] {
            for key in table.flows.len() as u64..1000 {
                assert!(add(&mut table, at(0), key, FlowActivity::new(at(0))));
            }
            if relieved {
                table.relieve(at(0));
                assert!(table.take_replaceable(at(600_000), |flow| *flow).is_none());
            }
            let taken = std::iter::from_fn(|| table.take_replaceable(at(9000), |flow| *flow));
            assert_eq!(taken.count(), replaced);
        }
    }

    #[test]
    fn a_flood_is_refused_at_the_limit_and_an_empty_table_replaces_nothing() {
        let mut table = FlowTable::new(8);
        let mut add = |millis, key| add(&mut table, at(millis), key, FlowActivity::new(at(millis)));
        assert!(add(0, 0) && add(50_000, 1));
        assert_eq!((2..20).filter(|key| add(50_000, *key)).count(), 7);
        assert!(!add(54_999, 20));
        assert!(add(55_000, 21));
    }
}
