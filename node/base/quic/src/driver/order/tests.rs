//! Single rules. `tests/simulated/quic/reordering.rs` tests whole links.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const MS: Duration = Duration::from_millis(1);

/// A receiver, as the driver is one.
struct Receiver {
    order: Sequencer<u64>,
    now: Instant,
    /// The numbers that have passed, and when.
    passed: Vec<(u64, Instant)>,
    sent: u64,
}

impl Receiver {
    fn new() -> Self {
        Self {
            order: Sequencer::new(),
            now: tokio::time::Instant::now().into_std(),
            passed: Vec::new(),
            sent: 0,
        }
    }

    fn release(&mut self) {
        while let Some((number, arrival)) = self.order.pop(self.now) {
            self.order.passed(number, arrival);
            self.passed.push((number, self.now));
        }
    }

    fn advance(&mut self, to: Instant) {
        while let Some(due) = self.order.due().filter(|due| *due <= to) {
            self.now = self.now.max(due);
            self.release();
        }
        self.now = self.now.max(to);
    }

    /// Sends a packet each millisecond, which arrives once after each of its `delays`. Returns how many passed out of
    /// order, and the longest time until one passed.
    fn run(&mut self, packets: u32, mut delays: impl FnMut(u32) -> Vec<u32>) -> (usize, Duration) {
        let (start, first) = (self.now, self.sent);
        let mut arrivals = Vec::new();
        for index in 0..packets {
            let arrival = |delay| (start + (index + delay) * MS, first + u64::from(index));
            arrivals.extend(delays(index).into_iter().map(arrival));
        }
        self.sent += u64::from(packets);
        arrivals.sort();
        for (at, number) in arrivals {
            self.advance(at);
            if self.order.expected().is_some() {
                self.order.insert(at, number, 1400, number);
                self.release();
            } else {
                self.order.passed(number, Arrival::at(at));
                self.passed.push((number, at));
            }
        }
        self.advance(self.now + PATIENCE_MAX);
        let passed = std::mem::take(&mut self.passed);
        let disorder = passed.windows(2).filter(|pair| pair[1].0 < pair[0].0);
        let time = |&(number, at): &(u64, Instant)| at - start - (number - first) as u32 * MS;
        (disorder.count(), passed.iter().map(time).max().unwrap())
    }
}

fn bonded(index: u32) -> Vec<u32> {
    vec![index % 2 * 10]
}

fn lossy(index: u32) -> Vec<u32> {
    Vec::from_iter((index % 20 != 7).then_some(0))
}

#[test]
fn bonded_lines_become_one_as_slow_as_the_second() {
    let mut receiver = Receiver::new();
    receiver.run(100, bonded);
    assert_eq!(receiver.run(10_000, bonded), (0, 10 * MS));
}

#[test]
fn random_delays_leave_few_packets_out_of_order() {
    let (mut receiver, mut random) = (Receiver::new(), StdRng::seed_from_u64(1));
    let (disorder, longest) = receiver.run(10_000, |_| vec![random.random_range(0..=30)]);
    assert!(
        disorder < 100 && longest == 30 * MS,
        "{disorder}, {longest:?}"
    );
}

#[test]
fn loss_and_duplicates_cause_no_wait() {
    let mut receiver = Receiver::new();
    assert_eq!(receiver.run(1_000, lossy), (0, Duration::ZERO));
    receiver.run(1_000, |index| {
        lossy(index).into_iter().flat_map(|_| [0, 9]).collect()
    });
    assert_eq!(receiver.order.patience, Duration::ZERO);
}

#[test]
fn the_others_do_not_wait_for_a_few_very_late_packets() {
    let mut receiver = Receiver::new();
    receiver.run(10_000, |index| vec![if index % 100 == 0 { 150 } else { 0 }]);
    assert!(receiver.order.patience < 2 * MS, "{:?}", receiver.order);
}

#[test]
fn a_loss_waits_only_while_the_path_reorders() {
    let mut receiver = Receiver::new();
    receiver.run(100, bonded);
    let (_, longest) = receiver.run(2_000, lossy);
    assert!((10 * MS..15 * MS).contains(&longest), "{longest:?}");
    assert_eq!(receiver.run(100, lossy), (0, Duration::ZERO));
    assert_eq!(receiver.order.waiting.capacity(), 0);
}

#[test]
fn forged_numbers_take_bounded_memory_and_do_not_move_the_order() {
    let mut receiver = Receiver::new();
    receiver.run(100, bonded);
    let (order, now) = (&mut receiver.order, receiver.now);
    for number in 1_000..20_000 {
        order.insert(now, number, 30, number);
        while order.pop(now).is_some() {}
        assert!(order.waiting.len() <= WAITING_BYTES_MAX / PACKET_BYTES_MIN);
    }
    order.insert(now, 100, 1400, 100);
    assert_eq!(order.pop(now), Some((100, Arrival::at(now))));
    let patience = order.patience;
    order.insert(now + patience, 999, 1400, 999);
    assert_eq!(order.patience, patience);
    while order.pop(now + PATIENCE_MAX).is_some() {}
    assert_eq!((order.expected(), order.waiting_bytes), (Some(100), 0));
}

#[test]
fn whole_batches_may_take_the_second_line() {
    let batches = |index| vec![index / 40 % 2 * 60];
    let mut receiver = Receiver::new();
    receiver.run(400, batches);
    let (disorder, _) = receiver.run(8_000, batches);
    assert!(disorder < 80, "{disorder}");
}

#[test]
fn copies_of_a_late_packet_count_once() {
    let mut receiver = Receiver::new();
    receiver.run(3, |index| {
        Vec::from_iter(if index == 1 { 5..100 } else { 0..1 })
    });
    assert!(receiver.order.patience <= STEP, "{:?}", receiver.order);
}

#[test]
fn the_patience_of_a_quiet_connection_ends() {
    let mut receiver = Receiver::new();
    receiver.run(100, bonded);
    receiver.now += PATIENCE_LIFETIME;
    assert_eq!(receiver.run(20, lossy), (0, Duration::ZERO));
}

#[test]
fn gaps_take_bounded_memory() {
    let (mut order, now) = (Sequencer::<()>::new(), Receiver::new().now);
    for number in (0..10_000).step_by(2) {
        order.passed(number, Arrival::at(now));
    }
    assert_eq!(order.gaps.len(), GAPS_MAX);
}
