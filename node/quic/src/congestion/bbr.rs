//! A congestion controller that follows a model of the path, after the design of BBR (draft-ietf-ccwg-bbr).
//!
//! quinn takes a window from a controller, and no pacing rate. So where BBR cycles its pacing rate, this window is
//!
//! ```text
//! rate × (lowest round trip + jitter) + surplus
//! ```
//!
//! The first term fills the path ([`path`]). The surplus waits in its queue, and finds more capacity if there is any:
//!
//! - It is a few milliseconds of data, or as much as matches the queue of other senders.
//! - A loss behind a queue shrinks it, and it returns slowly. A loss without a queue is random, and shrinks nothing.
//! - Heavy loss and ECN marks also lower the rate, because a policer or a tiny buffer shows no queue.
//!
//! At the start, and whenever the surplus finds no queue, the window grows exponentially until the rate stops rising.

mod path;
mod round;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory};
use quinn_proto::RttEstimator;

use self::path::PathModel;
use self::round::Round;

/// RFC 9002, section 7.2.
const INITIAL_WINDOW_BYTES: u64 = 14_720;

/// Minimum window. quinn leaves its last packet unused, and receivers acknowledge each second one.
const WINDOW_PACKETS_MIN: f64 = 5.0;

/// The window of a search for the rate, in capacities of the path: while the rate rises, and after it has stalled.
const RISING_GAIN: f64 = 3.0;
const STALLED_GAIN: f64 = 1.5;

/// A search ends after this many rounds in which the rate has not risen by the factor [`RISE`].
const STALLED_ROUNDS: u8 = 3;
const RISE: f64 = 1.25;

/// A search begins after this many rounds without a queue.
const EMPTY_ROUNDS: u8 = 4;

/// The surplus has this part of the path's capacity, which replaces the packets that are lost at random.
const SURPLUS_SHARE: f64 = 1.0 / 16.0;

/// It also has this many packets for the square root of the packets that the path holds. The slower of two connections
/// thus has the larger surplus for its rate, and catches up.
const SURPLUS_ROOTS: f64 = 1.5;

/// The surplus holds at least the data of this time, for which a busy thread may not run.
const SURPLUS_TIME_MIN: Duration = Duration::from_millis(3);

/// The factor by which congestion shrinks the surplus or the rate, as in CUBIC.
const BACKOFF: f64 = 0.7;

/// The factor by which lasting ECN marks lower the rate in each round. A router marks while its queue is still short.
const MARKED_BACKOFF: f64 = 0.85;

/// The time in which the whole surplus returns. Each return may cost a CUBIC neighbour a packet, from which that needs
/// many seconds to recover.
const RECOVERY_TIME: Duration = Duration::from_secs(20);

/// The part of the surplus that returns with each round of random loss.
const RANDOM_LOSS_RECOVERY: f64 = 0.05;

/// Loss is heavy above this share of the last [`TALLY_PACKETS`], and [`HEAVY_PACKETS_MIN`] more.
const HEAVY_SHARE: f64 = 0.05;
const HEAVY_PACKETS_MIN: f64 = 5.0;
const TALLY_PACKETS: f64 = 400.0;

/// The model is outdated if even the quickest packet of a round takes this many times as long as the window explains.
const OUTDATED_FACTOR: f64 = 1.4;

/// Creates a [`Bbr`] for each path.
pub(super) struct BbrFactory;

impl ControllerFactory for BbrFactory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(Bbr::new(now, mtu.into()))
    }
}

/// The controller. All sizes are in bytes.
#[derive(Debug, Clone, Copy)]
struct Bbr {
    mtu: f64,
    window: f64,
    /// `None` until the first acknowledgement.
    path: Option<PathModel>,
    round: Round,
    /// Whether the path has limited the last round, and not the application.
    is_busy: bool,
    search: Option<Search>,
    empty_rounds: u8,
    /// The part of the surplus that congestion has left, from 0 to 1.
    surplus_left: f64,
    /// Losses of packets that were sent before the last backoff cause no further one.
    backed_off_at: Instant,
    /// The recently lost bytes, and all that were acknowledged or lost.
    tally: (f64, f64),
    /// Whether the last tally has ended with heavy loss.
    had_heavy_loss: bool,
}

/// The search for the rate of a path.
#[derive(Debug, Default, Clone, Copy)]
struct Search {
    rate: f64,
    stalled_rounds: u8,
}

impl Bbr {
    fn new(now: Instant, mtu: f64) -> Self {
        Self {
            mtu,
            window: INITIAL_WINDOW_BYTES as f64,
            path: None,
            round: Round::new(now),
            is_busy: false,
            search: Some(Search::default()),
            empty_rounds: 0,
            surplus_left: 1.0,
            backed_off_at: now,
            tally: (0.0, 0.0),
            had_heavy_loss: false,
        }
    }

    fn acknowledged(&mut self, now: Instant, sent: Instant, bytes: u64, is_app_limited: bool) {
        let rtt = now.saturating_duration_since(sent);
        let mut path = self.path.unwrap_or_else(|| PathModel::new(now, rtt));
        if let Some(round) = self.round.end(now, sent) {
            self.round_ended(now, &round, &mut path);
        }
        self.round.acknowledged(bytes, rtt, is_app_limited);
        path.acknowledged(now, sent);
        // An idle connection has no queue to drain, and its first packets after a pause measure the path anyway.
        if self.is_busy && self.search.is_none() && path.is_base_expired(now) {
            path.begin_drain(now);
        }
        // The window at most doubles in a round trip, and shrinks at once.
        let window = (self.window + bytes as f64).min(self.target(now, &path));
        self.window = window.max(WINDOW_PACKETS_MIN * self.mtu);
        self.path = Some(path);
    }

    /// Returns the window that the model calls for.
    fn target(&self, now: Instant, path: &PathModel) -> f64 {
        if let Some(window) = path.drain_window() {
            return window;
        }
        let Some(search) = self.search else {
            return self.steady_window(path);
        };
        let gain = match search.stalled_rounds {
            0 => RISING_GAIN,
            _ => STALLED_GAIN,
        };
        let (base, jitter) = (path.base(), path.jitter());
        let rate = path.rate().max(self.round.rate(now, base + jitter));
        let time = base.mul_f64(gain) + jitter + SURPLUS_TIME_MIN;
        rate * time.as_secs_f64() + INITIAL_WINDOW_BYTES as f64
    }

    fn steady_window(&self, path: &PathModel) -> f64 {
        // A receiver holds back its acknowledgement until the second packet, which is jitter too.
        let for_jitter = path.bytes_in(path.jitter()).max(2.0 * self.mtu);
        path.bytes_in(path.base()) + for_jitter + self.surplus(path)
    }

    fn surplus(&self, path: &PathModel) -> f64 {
        let capacity = path.bytes_in(path.base());
        let alone = SURPLUS_SHARE * capacity + SURPLUS_ROOTS * (capacity * self.mtu).sqrt();
        let alone = alone.max(path.bytes_in(SURPLUS_TIME_MIN));
        alone.max(path.competing_bytes()) * self.surplus_left
    }

    fn round_ended(&mut self, now: Instant, round: &Round, path: &mut PathModel) {
        let rate = round.rate(now, path.base());
        let has_drained = path.has_drained_since(round.began);
        let is_outdated = !has_drained && self.contradicts(round, path);
        let is_heavy = self.count_losses(round);
        // Flow control also looks like a pause of the application, even if it has let the queue fill.
        let has_filled = self.search.is_some()
            && self.is_large(round)
            && round.slowest > path.base().mul_f64(RISE) + path.jitter() + path.noise();
        self.is_busy = !round.is_app_limited || is_outdated || is_heavy;
        if (self.is_busy && !has_drained) || rate > path.rate() {
            path.add_rate(rate);
        }
        if !round.is_app_limited && !has_drained {
            path.add_spread(round.slowest - round.quickest);
        }
        if is_heavy {
            // Once may be a burst of interference.
            if std::mem::replace(&mut self.had_heavy_loss, true) {
                // Marked packets arrive, so their rate does not show that it is too high.
                let carried = if round.is_marked {
                    MARKED_BACKOFF * rate
                } else {
                    rate
                };
                path.set_rate(carried.max(BACKOFF * path.rate()));
            }
            // A few packets, such as those of the handshake, have not found the rate yet.
            if self.is_large(round) {
                self.search = None;
            }
            self.tally = (0.0, 0.0);
            self.back_off(now, BACKOFF * BACKOFF);
        } else if round.lost > 0 && self.is_large(round) && path.has_queue(round.quickest) {
            self.back_off(now, BACKOFF);
        } else {
            self.recover(now, round);
        }
        if is_outdated {
            // The path is slower, longer, or shared. Only a drain shows which.
            self.search = None;
            path.set_rate(round.rate_without_pause(now, path.base()).min(path.rate()));
            path.begin_drain(now);
        } else if (self.is_busy || has_filled) && !has_drained {
            self.continue_search(round, path);
        }
    }

    /// Returns whether the round has enough data that its delay cannot be that of an acknowledgement alone.
    fn is_large(&self, round: &Round) -> bool {
        let delivered = round.delivered as f64;
        delivered >= 4.0 * self.mtu && (!round.is_app_limited || delivered > self.window / 4.0)
    }

    /// Returns whether the round took much longer than the model predicts.
    fn contradicts(&self, round: &Round, path: &PathModel) -> bool {
        let window = self.steady_window(path).max(self.window);
        let delivered = path.bytes_in(round.quickest);
        self.is_large(round) && delivered > OUTDATED_FACTOR * window
    }

    /// Adds the round to the tally. Returns whether the path is congested, whatever its delay shows.
    fn count_losses(&mut self, round: &Round) -> bool {
        let bytes = (round.delivered + round.lost) as f64;
        let kept = (1.0 - bytes / (TALLY_PACKETS * self.mtu)).max(0.0);
        let lost = self.tally.0 * kept + round.lost as f64;
        let all = self.tally.1 * kept + bytes;
        self.tally = (lost, all);
        let is_heavy = round.lost > 0 && lost > HEAVY_SHARE * all + HEAVY_PACKETS_MIN * self.mtu;
        if !round.is_marked && lost < HEAVY_SHARE * all && all > TALLY_PACKETS / 2.0 * self.mtu {
            self.had_heavy_loss = false;
        }
        is_heavy || round.is_marked
    }

    fn back_off(&mut self, now: Instant, factor: f64) {
        self.surplus_left *= factor;
        self.backed_off_at = now;
    }

    fn recover(&mut self, now: Instant, round: &Round) {
        let time = now.saturating_duration_since(round.began);
        let mut part = time.div_duration_f64(RECOVERY_TIME);
        if round.lost > 0 {
            part += RANDOM_LOSS_RECOVERY;
        }
        self.surplus_left = (self.surplus_left + part).min(1.0);
    }

    /// Ends a search that has stalled, or begins one if the path has room.
    fn continue_search(&mut self, round: &Round, path: &PathModel) {
        let rate = path.rate();
        if let Some(search) = &mut self.search {
            if rate >= RISE * search.rate {
                (search.rate, search.stalled_rounds) = (rate, 0);
            } else {
                search.stalled_rounds += 1;
            }
            self.search
                .take_if(|search| search.stalled_rounds >= STALLED_ROUNDS);
            return;
        }
        let queue = round.quickest.saturating_sub(path.base());
        let is_empty = queue <= path.noise() && path.bytes_in(queue) <= self.surplus(path) / 4.0;
        let has_room = is_empty && self.surplus_left >= 1.0;
        self.empty_rounds = if has_room { self.empty_rounds + 1 } else { 0 };
        if self.empty_rounds >= EMPTY_ROUNDS {
            self.empty_rounds = 0;
            self.search = Some(Search {
                rate,
                stalled_rounds: 1,
            });
        }
    }
}

impl Controller for Bbr {
    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        _: &RttEstimator,
    ) {
        self.acknowledged(now, sent, bytes, app_limited);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        if is_persistent_congestion {
            // After an outage, it may be another path.
            *self = Self::new(now, self.mtu);
        } else if sent >= self.backed_off_at {
            self.round.lost += lost_bytes;
            self.round.is_marked |= lost_bytes == 0;
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu.into();
    }

    fn window(&self) -> u64 {
        self.window as u64
    }

    fn initial_window(&self) -> u64 {
        INITIAL_WINDOW_BYTES
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(*self)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MTU: u64 = 1_000;
    const RTT: Duration = Duration::from_millis(50);

    /// The packets that the path holds.
    const CAPACITY: u64 = 500;

    /// Sends `packets` through a path with an unlimited queue, and returns the next window in packets.
    fn send(bbr: &mut Bbr, now: &mut Instant, packets: u64, is_app_limited: bool) -> u64 {
        let rtt = RTT.mul_f64((packets as f64 / CAPACITY as f64).max(1.0));
        for _ in 0..packets {
            *now += rtt / packets as u32;
            bbr.acknowledged(*now, *now - rtt, MTU, is_app_limited);
        }
        bbr.window() / MTU
    }

    /// Returns a controller that has found the path's rate, and the time.
    fn settled() -> (Bbr, Instant) {
        let mut now = tokio::time::Instant::now().into_std();
        let (mut bbr, mut window) = (Bbr::new(now, MTU as f64), 10);
        for _ in 0..30 {
            window = send(&mut bbr, &mut now, window, false);
        }
        assert!((CAPACITY..CAPACITY * 5 / 4).contains(&window), "{window}");
        (bbr, now)
    }

    #[test]
    fn keepalives_keep_the_window() {
        let (mut bbr, mut now) = settled();
        for _ in 0..100 {
            now += Duration::from_secs(5);
            let window = send(&mut bbr, &mut now, 1, true);
            assert!((CAPACITY..CAPACITY * 5 / 4).contains(&window), "{window}");
        }
    }

    #[test]
    fn marks_take_the_window_below_the_capacity() {
        let (mut bbr, mut now) = settled();
        let mut window = bbr.window() / MTU;
        for _ in 0..12 {
            bbr.on_congestion_event(now, now, false, 0);
            window = send(&mut bbr, &mut now, window, false);
        }
        assert!(window < CAPACITY * 9 / 10, "{window}");
    }

    #[test]
    fn a_pause_after_a_delayed_burst_is_no_rate() {
        let (mut bbr, mut now) = settled();
        now += Duration::from_secs(1);
        for _ in 0..CAPACITY {
            bbr.acknowledged(now, now - 4 * RTT, MTU, true);
        }
        now += Duration::from_secs(60);
        let window = send(&mut bbr, &mut now, 1, true);
        assert!(window > CAPACITY / 8, "{window}");
    }

    #[test]
    fn lost_keepalives_leave_the_surplus() {
        let (mut bbr, mut now) = settled();
        for _ in 0..100 {
            now += Duration::from_secs(5);
            bbr.on_congestion_event(now, now, false, 50);
            bbr.acknowledged(now, now - 2 * RTT, 50, true);
        }
        assert!(bbr.surplus_left >= 1.0, "{}", bbr.surplus_left);
    }

    #[test]
    fn a_mark_in_the_handshake_does_not_end_the_search() {
        let mut now = tokio::time::Instant::now().into_std();
        let mut bbr = Bbr::new(now, MTU as f64);
        bbr.on_congestion_event(now, now, false, 0);
        for _ in 0..3 {
            send(&mut bbr, &mut now, 1, true);
        }
        assert!(bbr.search.is_some());
    }

    #[test]
    fn an_outage_starts_anew() {
        let (mut bbr, now) = settled();
        bbr.on_congestion_event(now, now, true, MTU);
        assert_eq!(bbr.window(), INITIAL_WINDOW_BYTES);
    }
}
