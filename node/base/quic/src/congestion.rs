//! Congestion control for QUIC connections.
//!
//! quinn-proto builds a controller for each connection with the [`factory`], and reports sent, acknowledged and lost
//! packets to it. That controller is a [`Governor`], which wraps the configured algorithm: our own [`bbr`], or quinn's
//! CUBIC. Connections over WebSocket use [`Unlimited`] instead, because TCP already controls congestion.
//!
//! The governor adds these rules to both algorithms:
//!
//! - If packets are large, the window holds at least a few of them.
//! - The window is limited to what the path can carry and a small surplus, the *slack*. More data would wait in the
//!   peer's socket buffer and delay everything behind it.
//! - A small write, such as a request, cannot overtake bulk data that already waits in the peer's socket. So after
//!   small writes on a fast connection, bulk data *yields*: the slack shrinks, and less data is in flight.
//!   `driver/schedule.rs` counts those writes.
//! - The window grows by the size of an MTU probe while that is in flight. On loopback, such a probe is larger than the
//!   initial window, and would otherwise leave no room for data.
//! - The close of a connection and probes of a silent peer are sent immediately, even if the window is full. For this,
//!   the window is *lifted*: the governor reports one that never blocks.
//!
//! The *driver* (`driver.rs`) is the task that moves packets between quinn-proto and the socket. It reaches a
//! controller through the functions of this file, through [`SendWindow`] when it sends, and through [`AckWatch`] when
//! it checks whether the peer still responds.

mod answers;
mod bbr;
mod quality;
mod rate;
mod window;

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mesh_proto::wire::measured::LinkQuality;
use quinn::congestion::{Controller, ControllerFactory, ControllerMetrics, CubicConfig};
use quinn_proto::RttEstimator;

use self::answers::FullSizePackets;
pub(super) use self::answers::{AckWatch, Acknowledged};
use self::bbr::Bbr;
use self::quality::QualityMeter;
use self::rate::DeliveryRate;
pub(super) use self::window::SendWindow;

/// Minimum window in packets, for packets larger than those of Ethernet. RFC 9002, section 7.2 recommends two, but
/// assumes that ten packets fit into the initial window. quinn sends a packet only if another one would fit after it,
/// so that with a window of two the second packet waits for a round trip.
const LARGE_PACKETS_MIN: u64 = 4;

/// Maximum packet size of Ethernet, in bytes.
const ETHERNET_MTU: u64 = 1_500;

/// The slack holds the data that is delivered in this time. That data keeps both endpoints busy, which would otherwise
/// wait for each other. A new request has to wait behind it.
const SLACK_MILLIS: u64 = 3;

/// Maximum slack in bytes. With twice as much, the peer's socket buffer overflows. With half, bulk transfers
/// between fast processes of one host lose a fifth of their rate.
const SLACK_BYTES_MAX: u64 = 1_800_000;

/// Minimum slack in bytes, so that a slow connection can become faster.
const SLACK_BYTES_MIN: u64 = 600_000;

/// Replaces [`SLACK_MILLIS`] while bulk data yields, and is divided by the number of recent small writes. With one or
/// two of them, bulk data loses up to a fifth of its rate. With half this value, it would lose a third.
const YIELDING_SLACK_MICROS: u64 = 350;

/// Minimum slack in bytes while bulk data yields. A much smaller window halves the rate.
const YIELDING_SLACK_BYTES_MIN: u64 = 32_000;

/// The rate that the maximum window assumes for each path, in bytes per microsecond: 12 Gbit/s. A connection cannot be
/// faster, because one thread serves it on each side.
const BYTES_PER_MICRO: u64 = 1_500;

/// While bulk data yields, the assumed rate is this multiple of the measured rate. With a smaller multiple, the
/// rate could not rise.
const YIELDING_RATE_GAIN: u64 = 2;

/// The longest wait between two paced packets. With packets of Ethernet's size, this is a rate of 46 kbit/s.
pub(super) const PACING_WAIT_MAX: Duration = Duration::from_millis(250);

/// The longest time for which a receiver of bulk data delays an acknowledgement (`driver/coalesce.rs`). A sender corrects
/// its pace only that often.
pub(super) const ACK_WAIT_MAX: Duration = Duration::from_millis(3);

/// A window that never blocks. Above 4 GiB, quinn does not pace either.
const UNLIMITED_WINDOW: u64 = 1 << 40;

/// A congestion control algorithm.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// A controller after the design of BBR, which follows the rate and the round-trip time of the path.
    Tolerant,
    /// CUBIC, RFC 9438.
    Cubic,
    /// Another name for [`Self::Tolerant`].
    Bbr,
}

/// Returns the factory for the controllers of connections.
pub(super) fn factory(congestion: Algorithm) -> Arc<dyn ControllerFactory + Send + Sync> {
    Arc::new(GovernorConfig {
        is_cubic: congestion == Algorithm::Cubic,
    })
}

/// Sets whether packets are sent regardless of the window. quinn-proto applies the window to the close of a connection
/// and to pings too. If data that will not be acknowledged fills the window, they would never be sent.
pub(super) fn lift_window(controller: &dyn Controller, is_lifted: bool) {
    if let Some(signals) = signals(controller) {
        signals.is_lifted.store(is_lifted, Ordering::Relaxed);
    }
}

/// Sets the number of recent `small_writes` to which bulk data yields. The more there are, the smaller the slack. With
/// 0, bulk data does not yield.
pub(super) fn set_yielding(controller: &dyn Controller, small_writes: u8) {
    if let Some(signals) = signals(controller) {
        signals.small_writes.store(small_writes, Ordering::Relaxed);
    }
}

/// Sets whether the peer sends bulk data too. Its acknowledgements then wait behind that data, so a long round trip
/// need not mean a queue in this node's direction.
pub(super) fn set_peer_sending(controller: &dyn Controller, is_sending: bool) {
    if let Some(signals) = signals(controller) {
        signals.is_peer_sending.store(is_sending, Ordering::Relaxed);
    }
}

/// Returns how many ACK frames have acknowledged new packets, or `None` for [`Unlimited`].
pub(super) fn acknowledgements(controller: &dyn Controller) -> Option<u64> {
    signals(controller).map(|signals| signals.acknowledgements.load(Ordering::Relaxed))
}

/// Returns the recent loss and rate, for operators. Both are unknown for [`Unlimited`].
pub(super) fn link_quality(controller: &dyn Controller, now: Instant) -> LinkQuality {
    let governor = controller.clone_box().into_any().downcast::<Governor>();
    governor
        .map(|governor| governor.quality.read(now))
        .unwrap_or_default()
}

/// The state that the driver and a controller share.
///
/// quinn-proto owns the controller and exposes it only as `&dyn Controller`. The only way to the concrete type is to
/// clone the controller and downcast the clone, so all clones share one `Signals`. It is used only under the lock of
/// the connection: the atomics allow writes through a shared reference, and need no ordering.
#[derive(Debug, Default)]
struct Signals {
    /// Whether the governor reports [`UNLIMITED_WINDOW`]. Set by [`lift_window`] and by [`SendWindow`].
    is_lifted: AtomicBool,
    /// Whether the peer sends bulk data too. Set by [`set_peer_sending`], and read by [`Bbr`].
    is_peer_sending: AtomicBool,
    /// The number of recent small writes to which bulk data yields. Set by [`set_yielding`].
    small_writes: AtomicU8,
    /// The number of ACK frames that have acknowledged new packets.
    acknowledgements: AtomicU64,
    /// Tracks whether large packets are acknowledged, for [`AckWatch`].
    full_size: FullSizePackets,
    /// The bytes in flight at the last ACK frame, plus all bytes that were sent since.
    in_flight: AtomicU64,
    /// The size of the MTU probe that is in flight, or 0. It is added to the window.
    probe_bytes: AtomicU64,
    /// The number of the last packet before that probe. The probe stops counting when a later packet is acknowledged.
    before_probe: AtomicU64,
    /// Whether the governor's window was queried since [`SendWindow`] last cleared this flag.
    was_asked: AtomicBool,
}

/// Returns the shared state of a [`Governor`], or `None` for any other controller. It allocates a clone of the
/// controller, so code that runs for each packet keeps the result.
fn signals(controller: &dyn Controller) -> Option<Arc<Signals>> {
    Some(
        controller
            .clone_box()
            .into_any()
            .downcast::<Governor>()
            .ok()?
            .signals,
    )
}

/// The controller for a transport that has its own congestion control.
#[derive(Clone)]
pub(super) struct Unlimited;

impl ControllerFactory for Unlimited {
    fn build(self: Arc<Self>, _: Instant, _: u16) -> Box<dyn Controller> {
        Box::new(Self)
    }
}

impl Controller for Unlimited {
    fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {}

    fn on_mtu_update(&mut self, _: u16) {}

    fn window(&self) -> u64 {
        UNLIMITED_WINDOW
    }

    fn initial_window(&self) -> u64 {
        UNLIMITED_WINDOW
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self)
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

/// Builds a [`Governor`] around CUBIC or [`Bbr`].
struct GovernorConfig {
    is_cubic: bool,
}

impl ControllerFactory for GovernorConfig {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let signals = Arc::<Signals>::default();
        let inner: Box<dyn Controller> = if self.is_cubic {
            Arc::new(CubicConfig::default()).build(now, current_mtu)
        } else {
            Box::new(Bbr::new(now, current_mtu.into(), signals.clone()))
        };
        Box::new(Governor {
            inner,
            mtu: current_mtu.into(),
            min_rtt: None,
            is_cubic: self.is_cubic,
            rate: DeliveryRate::new(now),
            quality: QualityMeter::new(now),
            signals,
        })
    }
}

/// Wraps the controller of an algorithm, and bounds its window by the rules at the top of this file.
///
/// quinn-proto calls `on_sent` when it sends. For each ACK frame, it calls `on_ack` for each newly acknowledged packet,
/// and then `on_end_acks`. It reports losses and ECN marks with `on_congestion_event`. The governor takes its own
/// measurements from these calls, and passes each call on to `inner`.
struct Governor {
    inner: Box<dyn Controller>,
    /// Packet size in bytes.
    mtu: u64,
    /// Lowest round-trip time so far. If a client moves to a longer path and keeps the connection, the window is
    /// still at least [`SLACK_BYTES_MIN`] per round trip there.
    min_rtt: Option<Duration>,
    is_cubic: bool,
    /// The recent delivery rate, from which the slack is computed.
    rate: DeliveryRate,
    /// The loss and the rate for operators. They do not affect the window.
    quality: QualityMeter,
    signals: Arc<Signals>,
}

impl Governor {
    /// Returns the maximum window in bytes: the assumed rate times the lowest round-trip time, plus the slack.
    /// There is no maximum before the first acknowledgement.
    ///
    /// On a short path, flow control allows far more than the path holds. Without this limit, eight parallel downloads
    /// left 8 MB waiting in a socket, and a small request behind them took 200 ms.
    fn window_max(&self) -> u64 {
        self.min_rtt.map_or(u64::MAX, |min_rtt| {
            let micros = u64::try_from(min_rtt.as_micros()).unwrap_or(u64::MAX);
            let per_milli = self.rate.per_milli();
            // `per_micro` is the assumed rate in bytes per microsecond. Without small writes, it is a constant.
            // While bulk data yields, it follows the measured rate, so that less data waits.
            let (per_micro, slack) = match self.signals.small_writes.load(Ordering::Relaxed) {
                0 => {
                    let slack = per_milli.saturating_mul(SLACK_MILLIS);
                    (
                        BYTES_PER_MICRO,
                        slack.clamp(SLACK_BYTES_MIN, SLACK_BYTES_MAX),
                    )
                }
                writes => {
                    let slack = per_milli.saturating_mul(YIELDING_SLACK_MICROS) / 1000;
                    let slack = slack / u64::from(writes);
                    (
                        BYTES_PER_MICRO.min(per_milli.saturating_mul(YIELDING_RATE_GAIN) / 1000),
                        slack.clamp(YIELDING_SLACK_BYTES_MIN, SLACK_BYTES_MAX),
                    )
                }
            };

            micros.saturating_mul(per_micro).saturating_add(slack)
        })
    }
}

impl Controller for Governor {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.signals.in_flight.fetch_add(bytes, Ordering::Relaxed);
        // quinn-proto does not report an MTU probe here, so its packet number is unknown. `before_probe` follows the
        // sent packets instead, and does not change while a probe is in flight.
        if self.signals.probe_bytes.load(Ordering::Relaxed) == 0 {
            self.signals
                .before_probe
                .store(last_packet_number, Ordering::Relaxed);
        }
        self.inner.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(
        &mut self,
        now: Instant,
        sent: Instant,
        bytes: u64,
        app_limited: bool,
        rtt: &RttEstimator,
    ) {
        self.signals.full_size.acknowledged(sent, bytes);
        self.min_rtt = Some(rtt.min());
        self.rate.acknowledged(now, bytes);
        self.quality.acknowledged(bytes);

        // CUBIC's window must not grow while it is not used, because it would then take many losses to reduce the rate.
        // Reporting the sender as limited by the application stops that growth. BBR's window follows its measurements,
        // which must continue at the maximum.
        let is_unused = self.is_cubic && self.inner.window() >= self.window_max();
        self.inner
            .on_ack(now, sent, bytes, app_limited || is_unused, rtt);
    }

    fn on_end_acks(
        &mut self,
        now: Instant,
        in_flight: u64,
        app_limited: bool,
        largest_packet_num_acked: Option<u64>,
    ) {
        self.signals
            .acknowledgements
            .fetch_add(1, Ordering::Relaxed);
        self.signals.in_flight.store(in_flight, Ordering::Relaxed);
        // The MTU probe or a later packet was acknowledged, so the window no longer needs room for the probe.
        if largest_packet_num_acked > Some(self.signals.before_probe.load(Ordering::Relaxed)) {
            self.signals.probe_bytes.store(0, Ordering::Relaxed);
        }
        self.quality.end_acks(now, in_flight, app_limited);
        self.inner
            .on_end_acks(now, in_flight, app_limited, largest_packet_num_acked);
    }

    fn on_congestion_event(
        &mut self,
        now: Instant,
        sent: Instant,
        is_persistent_congestion: bool,
        lost_bytes: u64,
    ) {
        self.quality.lost(lost_bytes);
        self.inner
            .on_congestion_event(now, sent, is_persistent_congestion, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.mtu = new_mtu.into();
        self.inner.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        // `SendWindow` learns from this flag that quinn-proto has data to send, and that this controller is still the
        // current one.
        self.signals.was_asked.store(true, Ordering::Relaxed);
        if self.signals.is_lifted.load(Ordering::Relaxed) {
            return UNLIMITED_WINDOW;
        }

        let least = if self.mtu > ETHERNET_MTU {
            LARGE_PACKETS_MIN * self.mtu
        } else {
            0
        };
        let probe = self.signals.probe_bytes.load(Ordering::Relaxed);
        self.inner.window().min(self.window_max()).max(least) + probe
    }

    fn metrics(&self) -> ControllerMetrics {
        self.inner.metrics()
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(Self {
            inner: self.inner.clone_box(),
            signals: self.signals.clone(),
            ..*self
        })
    }

    fn initial_window(&self) -> u64 {
        self.inner.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;

    const MTU: u64 = 1_452;

    /// Counts congestion events, and has a small window.
    #[derive(Debug, Clone, Default)]
    struct EventCounter(Arc<AtomicU64>);

    impl Controller for EventCounter {
        fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn on_mtu_update(&mut self, _: u16) {}

        fn window(&self) -> u64 {
            2 * MTU
        }

        fn clone_box(&self) -> Box<dyn Controller> {
            Box::new(self.clone())
        }

        fn initial_window(&self) -> u64 {
            10 * MTU
        }

        fn into_any(self: Box<Self>) -> Box<dyn Any> {
            self
        }
    }

    fn governor(events: &EventCounter) -> Governor {
        let now = tokio::time::Instant::now().into_std();
        Governor {
            inner: events.clone_box(),
            mtu: MTU,
            min_rtt: None,
            is_cubic: true,
            rate: DeliveryRate::new(now),
            quality: QualityMeter::new(now),
            signals: Arc::default(),
        }
    }

    #[test]
    fn ecn_marks_and_persistent_congestion_are_forwarded() {
        let now = tokio::time::Instant::now().into_std();
        let events = EventCounter::default();
        let mut governor = governor(&events);
        governor.on_congestion_event(now, now, false, 0);
        assert_eq!(events.0.load(Ordering::Relaxed), 1);
        governor.on_congestion_event(now, now, true, MTU);
        assert_eq!(events.0.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn window_holds_a_few_large_packets() {
        let mut governor = governor(&EventCounter::default());
        assert_eq!(governor.window(), 2 * MTU);
        governor.on_mtu_update(8_952);
        assert_eq!(governor.window(), 4 * 8_952);
    }

    #[test]
    fn window_is_limited_to_the_path_and_a_surplus() {
        let mut governor = governor(&EventCounter::default());
        assert_eq!(governor.window_max(), u64::MAX, "before anything is known");
        let mut now = tokio::time::Instant::now().into_std();
        for (mbit_per_second, slack) in [
            (0, 600_000),
            (100, 600_000),
            (1_600, 600_000),
            (2_000, 750_000),
            (4_000, 1_500_000),
            (10_000, 1_800_000),
        ] {
            let time = Duration::from_secs(1);
            now += time;
            governor.rate = DeliveryRate::new(now - time);
            governor.rate.acknowledged(now, mbit_per_second * 125_000);
            for (micros, travelling) in [(100, 150_000), (1_000, 1_500_000), (50_000, 75_000_000)] {
                governor.min_rtt = Some(Duration::from_micros(micros));
                let max = governor.window_max();
                assert_eq!(max, travelling + slack, "{mbit_per_second}, {micros} us");
            }
        }
    }

    #[test]
    fn the_surplus_shrinks_with_the_number_of_small_writes() {
        let mut governor = governor(&EventCounter::default());
        let now = tokio::time::Instant::now().into_std();
        governor.rate = DeliveryRate::new(now);
        let second = Duration::from_secs(1);
        governor.rate.acknowledged(now + second, 500_000_000);
        governor.min_rtt = Some(Duration::ZERO);
        for (writes, slack) in [(1, 175_000), (2, 87_500), (32, 32_000), (0, 1_500_000)] {
            set_yielding(&governor, writes);
            assert_eq!(governor.window_max(), slack, "{writes}");
        }
        governor.min_rtt = Some(Duration::from_micros(100));
        set_yielding(&governor, 32);
        assert_eq!(governor.window_max(), 2 * 50_000 + 32_000);
    }

    #[test]
    fn closed_connection_has_no_window_limit() {
        let governor = governor(&EventCounter::default());
        let after_a_move = governor.clone_box();
        lift_window(&governor, true);
        assert_eq!(governor.window(), UNLIMITED_WINDOW);
        assert_eq!(after_a_move.window(), UNLIMITED_WINDOW);
    }
}
