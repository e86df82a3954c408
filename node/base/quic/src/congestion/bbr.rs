//! A congestion controller that follows a model of the path, after the design of BBR (draft-ietf-ccwg-bbr).
//!
//! A controller that takes each loss for congestion is slow on links with random loss. This one measures the path
//! instead. quinn-proto calls it through the [`Governor`](super::Governor), which bounds its window further, and
//! `driver/pacer.rs` applies its pace.
//!
//! # The model
//!
//! The model ([`path`]) is measured in *rounds* of about one round trip ([`round`]):
//!
//! | term | meaning | example |
//! |---|---|---|
//! | *rate* | how fast the path delivers data | 10 MB/s |
//! | *base* | the lowest round-trip time | 20 ms |
//! | *jitter* | how much longer packets take even without a queue | 0 ms |
//! | *capacity* | the data that the path holds without a queue: the bandwidth-delay product | about 200 kB |
//!
//! Two limits follow from the model:
//!
//! - **The pace** is about the rate. It is lower while more than the capacity is in flight, which keeps the queue
//!   short. It is higher in every few rounds, called *probes*, which find a higher rate if there is one. It is also
//!   higher while the path is *calm*, that is, has shown no congestion for many rounds.
//! - **The window** is the capacity and a *surplus* of one more round trip, so that late acknowledgements and the
//!   queues of other senders do not stop this one.
//!
//! # Loss
//!
//! A loss means one of three things:
//!
//! - Without a queue, it is *random*, and lowers nothing.
//! - With a queue, it is an *overflow* of the bottleneck's buffer. That lowers the [`ceiling`], an upper limit for the
//!   window that leaves room for other senders. While the ceiling is low, this sender *competes* as CUBIC would: only
//!   the window limits it, and it is not paced at the rate. The ceiling also falls, by less, if an overflow hits only
//!   other senders.
//! - *Heavy* loss, above a tenth of the delivered data, lowers the rate, because a policer or a tiny buffer shows no
//!   queue. ECN marks lower the rate too.
//!
//! # Phases
//!
//! | phase | in BBR | when | what it does |
//! |---|---|---|---|
//! | *search* | Startup | at the start, or when the path has changed | grows the window exponentially, unpaced |
//! | steady | ProbeBW | once the rate stops rising, or after heavy loss | applies the two limits, and probes |
//! | *drain* | ProbeRTT | when the base has expired | briefly shrinks the window, to measure the base anew |
//! | *emptying* | | when the whole model is outdated | drains with the minimum window; a search follows |

mod ceiling;
mod path;
mod round;

use std::any::Any;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerMetrics};
use quinn_proto::RttEstimator;

use self::ceiling::{Ceiling, Overflow};
use self::path::PathModel;
use self::round::{Ack, Round};
use super::{ACK_WAIT_MAX, Signals};

/// The window before the first acknowledgement, from RFC 9002, section 7.2.
const INITIAL_WINDOW_BYTES: u64 = 14_720;

/// Minimum window in packets. quinn leaves the last packet of a window unused, and receivers acknowledge only every
/// second packet.
const WINDOW_PACKETS_MIN: f64 = 5.0;

/// The window of a search while the rate rises, in round trips at the known rate.
const RISING_GAIN: f64 = 3.0;

/// The window of a search after a round in which the rate has not risen, in the same unit.
const STALLED_GAIN: f64 = 1.5;

/// The rate counts as risen if it has grown by this factor.
const RISE: f64 = 1.15;

/// A search ends after this many rounds in which the rate has not risen.
const STALLED_ROUNDS: u8 = 3;

/// The pace that probes for a higher rate, as a multiple of the rate.
const PROBING_GAIN: f64 = 1.25;

/// The pace that holds the rate despite random loss, as a multiple of the rate.
const HOLDING_GAIN: f64 = 1.01;

/// The pace that shortens a queue, as a multiple of the rate.
const SHORTENING_GAIN: f64 = 0.85;

/// The pace of short transfers, as a multiple of the rate. It is high because they may never have reached the path's
/// real rate.
const BURST_GAIN: f64 = 2.25;

/// The factor by which a probe of a calm path widens the window.
const PROBING_WINDOW_GAIN: f64 = 1.5;

/// One in this many rounds is a probe. The model keeps the rate that a probe has found for longer than such a cycle.
const CYCLE_ROUNDS: u8 = 6;

/// The rounds of the cycle that show the queue of its probe: it grows in the first, and the second shortens it.
const PROBED_ROUNDS: RangeInclusive<u8> = 1..=2;

/// A path is calm after this many rounds without congestion. They include two probes.
const CALM_ROUNDS: u8 = 2 * CYCLE_ROUNDS + 2;

/// A ceiling is *low* if it is below this fraction of the steady window.
const LOW_CEILING: f64 = 0.8;

/// Timers are coarse, so a path with a shorter round trip is paced only after congestion.
const PACED_RTT_MIN: Duration = Duration::from_millis(3);

/// The window covers this multiple of the jitter, because the model has a low estimate of it.
const JITTER_GAIN: f64 = 1.25;

/// The surplus holds at least the data of this time, for which a busy thread may not run.
const SURPLUS_TIME_MIN: Duration = Duration::from_millis(10);

/// One backoff for heavy loss or ECN marks leaves at least this fraction of the rate.
const RATE_BACKOFF: f64 = 0.7;

/// The factor by which ECN marks lower the rate. Marked packets still arrive, so the measured rate alone would not
/// fall.
const MARKED_BACKOFF: f64 = 0.85;

/// Loss is heavy if it exceeds this share of the delivered bytes by more than [`HEAVY_PACKETS_MIN`] packets.
const HEAVY_SHARE: f64 = 0.1;
const HEAVY_PACKETS_MIN: f64 = 3.0;

/// A search ignores the losses of this many rounds, if each has at most [`EXEMPT_PACKETS_MAX`] packets. Those losses
/// may not be real: on a path that reorders packets, delayed ones are reported as lost until the receiver has learned
/// to wait for them (`driver/order.rs`).
const EXEMPT_ROUNDS: u8 = 3;
const EXEMPT_PACKETS_MAX: f64 = 100.0;

/// A packet is *late* if its round trip takes more than this multiple of the time in which the path should deliver a
/// whole window. This sender's own queue cannot explain such a delay.
const LATE_FACTOR: f64 = 1.25;

/// The model is outdated if all packets are late for this time, and for [`OUTDATED_AFTER_RTTS`] round trips. A shorter
/// delay may be a fade of a radio link, or a thread that did not run.
const OUTDATED_AFTER: Duration = Duration::from_millis(800);
const OUTDATED_AFTER_RTTS: u32 = 3;

/// The controller of one connection. All sizes are in bytes, and rates in bytes per second.
///
/// quinn-proto reports an ACK frame with one `on_ack` for each packet, which only collects the packets, and then calls
/// `on_end_acks`. That runs [`Self::acknowledged`], which updates the model and computes the window and the pace.
/// Losses and ECN marks are only counted when they are reported; the controller responds to them at the end of the
/// round. The exception is persistent congestion, which resets the controller at once.
#[derive(Debug, Clone)]
pub(super) struct Bbr {
    /// The state shared with the driver, which reports whether the peer sends bulk data too.
    signals: Arc<Signals>,
    mtu: f64,
    /// The window in force. It is at most `undrained_window`.
    window: u64,
    /// What the window would be without a drain.
    undrained_window: f64,
    /// The rate at which to send. With `None`, as in a search, the pacer derives a rate from the window.
    pace: Option<f64>,
    path: PathModel,
    /// The ACK frame that quinn is reporting, packet by packet.
    ack: Option<Ack>,
    /// The round in progress.
    round: Round,
    /// Whether the sender was *busy* in the last round: it had enough data, so that the path was the limit.
    is_busy: bool,
    /// While all packets are late (see [`LATE_FACTOR`]): since when, and the bytes that were acknowledged since.
    late: Option<(Instant, u64)>,
    /// The search in progress, if any.
    search: Option<Search>,
    /// The rounds since the last search ended.
    rounds_since_search: u8,
    /// The position in the cycle of [`CYCLE_ROUNDS`]. The round at 0 is the probe, unless it meets a drain.
    cycle_position: u8,
    /// The rounds since the last congestion: heavy loss, an ECN mark or an overflow.
    calm_rounds: u8,
    ceiling: Ceiling,
    /// The recently lost bytes above [`HEAVY_SHARE`].
    excess_loss: f64,
    /// How many more rounds may have their losses ignored, out of [`EXEMPT_ROUNDS`].
    exempt_rounds_left: u8,
    /// Whether heavy loss or a mark has lowered the rate. A search clears it, and so does a long calm. While it is set,
    /// short transfers do not get [`BURST_GAIN`].
    had_heavy_loss: bool,
    /// When the controller last responded to congestion. Losses of packets that were sent earlier are ignored, so that
    /// one episode of congestion causes only one backoff.
    backed_off_at: Instant,
}

/// The search for the rate of a path, which corresponds to slow start.
#[derive(Debug, Default, Clone, Copy)]
struct Search {
    /// The rate at the last rise, against which the next rise is measured.
    rate: f64,
    /// The rounds since that rise which have tested the path.
    stalled_rounds: u8,
}

impl Search {
    /// Returns the state of the search after a round, or `None` if the search has ended. A round without a rise counts
    /// only if it `has_tested` the path, that is, has sent enough to find a higher rate.
    fn after_round(mut self, rate: f64, has_tested: bool) -> Option<Self> {
        if rate >= RISE * self.rate {
            self.rate = rate;
            self.stalled_rounds = 0;
        } else if has_tested {
            self.stalled_rounds += 1;
        }
        (self.stalled_rounds < STALLED_ROUNDS).then_some(self)
    }
}

impl Bbr {
    pub(super) fn new(now: Instant, mtu: f64, signals: Arc<Signals>) -> Self {
        Self {
            signals,
            mtu,
            window: INITIAL_WINDOW_BYTES,
            undrained_window: INITIAL_WINDOW_BYTES as f64,
            pace: None,
            path: PathModel::new(now),
            ack: None,
            round: Round::new(now),
            is_busy: false,
            late: None,
            search: Some(Search::default()),
            rounds_since_search: 0,
            cycle_position: 0,
            calm_rounds: CALM_ROUNDS,
            ceiling: Ceiling::new(now),
            excess_loss: 0.0,
            exempt_rounds_left: EXEMPT_ROUNDS,
            had_heavy_loss: false,
            backed_off_at: now,
        }
    }

    /// Updates the model, the window and the pace for an ACK frame, which leaves `in_flight` bytes unacknowledged.
    fn acknowledged(&mut self, now: Instant, ack: Ack, in_flight: f64, is_app_limited: bool) {
        // With less than two packets in flight, the round trip includes no queue of this connection.
        let was_alone = in_flight + (ack.bytes as f64) < 2.0 * self.mtu;
        self.path.acknowledged(now, ack.last_sent, was_alone);
        self.round.add(now, ack, is_app_limited);
        if let Some(round) = self.round.end() {
            self.round_ended(now, &round);
        }

        self.renew_model(now, ack, was_alone);
        // The sender has run out of data. The pause that may follow must not count as time in which packets were late.
        self.late
            .take_if(|_| is_app_limited && in_flight < self.mtu);

        let target = match self.search {
            // The search that follows the emptying is already set, but must wait. The drain's window applies below.
            _ if self.path.is_emptying() => self.undrained_window,
            Some(search) => self.search_window(search),
            // A probe also widens the window. If acknowledgements wait in a queue in the other direction, the window is
            // the limit, and a higher pace alone would find nothing.
            None if self.is_probing() && self.is_calm() && self.late.is_none() => {
                (PROBING_WINDOW_GAIN * self.steady_window()).min(self.ceiling.bytes())
            }
            None => self.steady_window().min(self.ceiling.bytes()),
        };

        // The window at most doubles in a round trip, and shrinks at once.
        let least = WINDOW_PACKETS_MIN * self.mtu;
        self.undrained_window = target
            .min(self.undrained_window + ack.bytes as f64)
            .max(least);
        let window = self.path.drain_window().unwrap_or(f64::MAX);
        self.window = window.min(self.undrained_window).max(least) as u64;

        // A receiver lets the first packets of an acknowledgement wait for the last one. That wait is part of the measured
        // jitter, so their bytes count too. Otherwise, the sender would keep a queue of that length.
        let waited = ack.last_sent.saturating_duration_since(ack.first_sent);
        let unacknowledged = in_flight + self.path.bytes_in(waited.min(ACK_WAIT_MAX));
        self.pace = self
            .is_paced()
            .then(|| self.pacing_gain(unacknowledged) * self.path.rate());

        self.assert_invariants();
    }

    /// Checks what holds after each ACK frame.
    fn assert_invariants(&self) {
        debug_assert!(self.window <= self.undrained_window as u64);
        debug_assert!(self.cycle_position < CYCLE_ROUNDS);
        debug_assert!(self.excess_loss >= 0.0);
        if let Some(search) = self.search {
            debug_assert!(search.stalled_rounds < STALLED_ROUNDS);
            debug_assert!(self.pace.is_none(), "a search is not paced");
        }
    }

    /// Returns whether the model sets the pace.
    ///
    /// It does not in a search, or on a short and calm path. Nor does it while this sender competes for a full queue:
    /// paced packets would leave most losses to the bursts of other senders, and only those senders would slow down.
    fn is_paced(&self) -> bool {
        let is_short = self.path.base() < PACED_RTT_MIN && self.is_calm();
        self.search.is_none() && !self.competes() && !is_short
    }

    /// Begins a drain if the base has expired. If packets have been late for so long that the whole model is outdated,
    /// empties the path and begins a new search.
    fn renew_model(&mut self, now: Instant, ack: Ack, was_alone: bool) {
        let rtt = now.saturating_duration_since(ack.last_sent);
        let window = self.steady_window().max(self.undrained_window);
        // The packet does not count as late. One that was alone has met no queue of this sender, and during an emptying
        // the model is already being renewed.
        if was_alone || self.path.is_emptying() || self.path.bytes_in(rtt) <= LATE_FACTOR * window {
            self.late = None;
            // Only a busy sender needs a drain. Otherwise, a packet that travels alone renews the base.
            if self.is_busy && self.search.is_none() && self.path.is_base_expired(now) {
                self.path.begin_drain(now);
            }
            return;
        }

        let (since, bytes) = self.late.get_or_insert((now, 0));
        *bytes += ack.bytes;
        let time = now.saturating_duration_since(*since);
        if time >= OUTDATED_AFTER.max(OUTDATED_AFTER_RTTS * self.path.base()) {
            // The path is slower, longer, or shared. Only a round trip without our queue shows which.
            let rate = *bytes as f64 / time.as_secs_f64();
            self.path.set_rate(rate);
            self.path.begin_emptying(now);
            self.ceiling = Ceiling::new(now);
            self.backed_off_at = now;
            // The search begins as stalled, with the smaller window, because `rate` may already be that of the path.
            self.search = Some(Search {
                rate,
                stalled_rounds: 1,
            });
        }
    }

    /// Returns the pace as a multiple of the rate. The cases are, in this order: a short transfer, a probe or a calm
    /// path with room, a queue to shorten, and the steady state.
    fn pacing_gain(&self, in_flight: f64) -> f64 {
        // The path is full if more than about its capacity is in flight, so that the rest waits in a queue.
        let is_full = in_flight > self.path.bytes_in(self.path.base() + self.path.jitter());
        if !is_full && self.round.is_app_limited && !self.had_heavy_loss {
            BURST_GAIN
        } else if self.is_probing() || (!is_full && self.is_calm()) {
            PROBING_GAIN
        } else if is_full {
            SHORTENING_GAIN
        } else {
            HOLDING_GAIN
        }
    }

    /// Returns whether this round is a probe. The cycle waits for a drain, so the probe must wait too, or it would last
    /// for several rounds.
    fn is_probing(&self) -> bool {
        self.cycle_position == 0 && !self.path.has_drained_since(self.round.began)
    }

    /// Returns whether the queue of a probe spreads the packets of this round. If that counted as jitter, the sender
    /// would keep a queue of the same length. It does not probe while it searches or competes.
    fn shows_probe(&self) -> bool {
        PROBED_ROUNDS.contains(&self.cycle_position) && self.search.is_none() && !self.competes()
    }

    /// Returns the window during a search. It is a multiple of what the path has delivered, so it grows with the rate.
    fn search_window(&self, search: Search) -> f64 {
        let gain = match search.stalled_rounds {
            0 => RISING_GAIN,
            _ => STALLED_GAIN,
        };
        let base = self.path.base();
        let jitter = self.path.jitter();
        let rate = self.path.rate().max(self.round.rate(base + jitter));
        let time = base.mul_f64(gain) + jitter + SURPLUS_TIME_MIN;
        rate * time.as_secs_f64() + INITIAL_WINDOW_BYTES as f64
    }

    /// Returns the capacity: the smallest window that sustains the rate.
    fn capacity(&self) -> f64 {
        let time = self.path.base() + self.path.jitter().mul_f64(JITTER_GAIN);
        // A receiver holds back its acknowledgement until the second packet, which is jitter too.
        self.path.bytes_in(time) + 2.0 * self.mtu
    }

    /// Returns the window outside a search, before the ceiling applies: the capacity and the surplus.
    fn steady_window(&self) -> f64 {
        self.capacity() + self.path.bytes_in(self.path.base().max(SURPLUS_TIME_MIN))
    }

    /// Adds a completed round to the model, advances the cycle of probes and the search, and responds to the losses.
    fn round_ended(&mut self, now: Instant, round: &Round) {
        let rate = round.rate(self.path.base());
        let former_rate = self.path.rate();
        // A drain lowers the rate on purpose, so its rounds show little.
        let has_drained = self.path.has_drained_since(round.began);
        self.is_busy = !round.is_app_limited;
        self.rounds_since_search = match self.search {
            Some(_) => 0,
            None => self.rounds_since_search.saturating_add(1),
        };

        // A round that the application or a drain has limited can only show that the rate is higher than assumed.
        if self.is_busy && !has_drained {
            self.path.add_rate(rate);
            if self.late.is_none() && !self.shows_probe() {
                self.path.add_spread(round.slowest - round.quickest);
            }
        } else if rate > former_rate {
            self.path.add_rate(rate);
        }

        // The first packets after a drain meet no queue, even if the later ones overflow it.
        if !self.path.has_drained_since(round.previous_last_sent) {
            self.path.add_quickest(round.quickest);
        }
        if !has_drained {
            let has_risen = rate > RISE * former_rate;
            // A probe that has found a higher rate is repeated at once.
            self.cycle_position = if has_risen {
                0
            } else {
                (self.cycle_position + 1) % CYCLE_ROUNDS
            };
            if self.search.is_some() {
                // A search causes a queue itself, so its random losses look like overflows. The ceiling must therefore
                // not fall behind the rate that the search finds.
                self.ceiling.raise_to(self.steady_window());
            }
            self.search = self.next_search(round, has_risen);
        }

        if self.is_exempt_from_loss(round) {
            self.exempt_rounds_left -= 1;
        } else {
            self.respond_to_loss(now, round, rate);
        }
    }

    /// Returns whether the losses of `round` are ignored, see [`EXEMPT_ROUNDS`].
    fn is_exempt_from_loss(&self, round: &Round) -> bool {
        let is_small = (round.delivered + round.lost) as f64 <= EXEMPT_PACKETS_MAX * self.mtu;
        let may_be_reordered = round.lost > 0 && !round.is_marked;
        self.search.is_some() && self.exempt_rounds_left > 0 && is_small && may_be_reordered
    }

    /// Continues a search, or begins one if a probe has found a higher rate on a calm path.
    fn next_search(&self, round: &Round, has_risen: bool) -> Option<Search> {
        let rate = self.path.rate();
        let Some(search) = self.search else {
            return (has_risen && self.is_calm()).then_some(Search {
                rate,
                stalled_rounds: 0,
            });
        };
        // A sender that flow control blocks also looks limited by the application, even if it has filled the queue. A
        // large round that met a queue has therefore tested the path too.
        let has_filled =
            self.is_large(round) && self.path.has_queue(round.slowest.div_f64(PROBING_GAIN));
        search.after_round(rate, self.is_busy || has_filled)
    }

    /// Responds to the losses and ECN marks of a round that has delivered at `rate`, or to their absence. Heavy loss
    /// and marks lower the rate, and an overflow lowers the ceiling. In other rounds, the ceiling grows.
    fn respond_to_loss(&mut self, now: Instant, round: &Round, rate: f64) {
        let lost = round.lost as f64;
        let tolerated = HEAVY_SHARE * round.delivered as f64;
        let is_marked = round.is_marked && self.is_large(round);
        // The rounds of a slow path have too few packets to be judged alone, so a busy sender carries the excess over
        // from round to round.
        let earlier = if self.is_busy { self.excess_loss } else { 0.0 };
        self.excess_loss = (earlier + lost - tolerated).max(0.0);
        // A short response that meets a burst of losses has not tested the rate, so those losses must not lower it.
        // Short means at most an eighth of the capacity.
        let has_tested = self.is_busy || lost + round.delivered as f64 > self.capacity() / 8.0;
        let is_heavy = has_tested && self.excess_loss > HEAVY_PACKETS_MIN * self.mtu;
        let overflow = self.overflow(round);

        // A search clears the flag, and so do 255 rounds without congestion, at which `calm_rounds` saturates.
        self.had_heavy_loss &= self.search.is_none() && self.calm_rounds < u8::MAX;
        if is_heavy || is_marked {
            let gain = if is_marked { MARKED_BACKOFF } else { 1.0 };
            let least = RATE_BACKOFF * self.path.rate();
            self.path.set_rate((gain * rate).max(least));
            self.excess_loss = 0.0;
            self.had_heavy_loss = true;
            self.search = None;
        }

        // A search overflows a queue by itself, and its last losses show in the round after it. So overflows lower the
        // ceiling only from the second round after a search.
        let is_settled = self.rounds_since_search > 1;
        // If the queue is so deep that the path holds most of the steady window, that window already leaves room for
        // other senders, and the ceiling is not lowered. Near a drain, the depth is unknown, so the ceiling falls.
        let window = self.steady_window();
        if let Some(overflow) = overflow
            && is_settled
            && self.path.bytes_in(round.quickest) < LOW_CEILING * window
        {
            let window = window.min(self.undrained_window);
            self.ceiling.lower(now, window, overflow);
        } else {
            let is_random = lost > 0.0 && !is_heavy && !self.path.has_queue(round.quickest);
            self.ceiling.grow(now, self.mtu, is_random);
        }

        if self.is_noisy() {
            // The overflows may have been random losses, so the ceiling must not go below the capacity. It also leaves
            // room for a probe, or the rate could not rise.
            self.ceiling.raise_to(PROBING_GAIN * self.capacity());
            // If the peer sends bulk data, the delay may come from a queue in its direction. A lower window would not
            // shorten that queue. It would only lower the rate, and the ceiling would then fall further.
            if self.signals.is_peer_sending.load(Ordering::Relaxed) {
                self.ceiling.raise_to(self.steady_window());
            }
        }

        if is_heavy || is_marked || overflow.is_some() {
            self.backed_off_at = now;
            self.calm_rounds = 0;
        } else {
            self.calm_rounds = self.calm_rounds.saturating_add(1);
        }
    }

    /// Returns the overflow that the round shows, if any: a loss behind a standing queue, or a queue that has
    /// *collapsed* (suddenly halved) because another sender has backed off.
    fn overflow(&mut self, round: &Round) -> Option<Overflow> {
        // The flag is cleared in each round, so that a collapse cannot count in a later one.
        let has_collapsed = self.path.take_collapse();
        if !self.is_large(round) {
            return None;
        }
        if round.lost > 0 && self.path.has_standing_queue() {
            return Some(Overflow::OwnLoss);
        }
        // A queue also collapses after this sender's own backoff, so the first rounds after one do not count.
        let has_other_yielded =
            has_collapsed && self.calm_rounds >= CYCLE_ROUNDS && self.competes();
        has_other_yielded.then_some(Overflow::OtherYielded)
    }

    /// Returns whether this sender competes for a short queue: overflows keep the ceiling low, and they are not just
    /// random losses.
    fn competes(&self) -> bool {
        self.has_low_ceiling() && !self.is_noisy()
    }

    /// Returns whether the path has so much random loss or jitter that random losses often look like overflows.
    fn is_noisy(&self) -> bool {
        self.ceiling.is_lossy() || self.path.has_high_jitter()
    }

    /// Returns whether overflows have pushed the ceiling well below the steady window, see [`LOW_CEILING`].
    fn has_low_ceiling(&self) -> bool {
        self.ceiling.bytes() < LOW_CEILING * self.steady_window()
    }

    /// Returns whether the path has shown no congestion for [`CALM_ROUNDS`], and the ceiling has recovered.
    fn is_calm(&self) -> bool {
        self.calm_rounds >= CALM_ROUNDS && !self.has_low_ceiling()
    }

    /// Returns whether the round is *large* enough for its delay to show a queue. In a small round, a delayed
    /// acknowledgement could be the only cause.
    ///
    /// A large round has at least four packets. If it was application-limited, it must also exceed a quarter of the
    /// window.
    fn is_large(&self, round: &Round) -> bool {
        let delivered = round.delivered as f64;
        delivered >= 4.0 * self.mtu
            && (!round.is_app_limited || delivered > self.undrained_window / 4.0)
    }
}

impl Controller for Bbr {
    fn on_ack(&mut self, _: Instant, sent: Instant, bytes: u64, _: bool, _: &RttEstimator) {
        let ack = self.ack.get_or_insert(Ack {
            bytes: 0,
            first_sent: sent,
            last_sent: sent,
        });
        ack.bytes += bytes;
        ack.last_sent = sent;
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, _: Option<u64>) {
        if let Some(ack) = self.ack.take() {
            self.acknowledged(now, ack, in_flight as f64, app_limited);
        }
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = ControllerMetrics::default();
        metrics.congestion_window = self.window();
        // quinn expects bits per second.
        metrics.pacing_rate = self.pace.map(|bytes| (8.0 * bytes) as u64);
        metrics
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
            *self = Self::new(now, self.mtu, self.signals.clone());
        } else if sent >= self.backed_off_at {
            self.round.lost += lost_bytes;
            // quinn-proto reports an ECN mark as a congestion event without lost bytes.
            self.round.is_marked |= lost_bytes == 0;
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.mtu = mtu.into();
    }

    fn window(&self) -> u64 {
        self.window
    }

    fn initial_window(&self) -> u64 {
        INITIAL_WINDOW_BYTES
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests;
