//! Decides when the path of a connection counts as silent, for all roles.
//!
//! QUIC notices a broken path only at its idle timeout, which is too late for the users who wait. The driver of
//! `mesh-quic` therefore follows a connection with a [`SilenceWatch`], and sends a *probe*, a packet that the peer must
//! acknowledge, when the watch requests one.
//!
//! A path is *silent* when a few probes in a row have had no answer. That is only a suspicion: nodes then look for
//! another path, but the connection stays open until its idle timeout, and the next answer ends the silence.
//!
//! Only an acknowledgement of a new packet is an *answer*. Other packets also arrive if the path towards the peer is
//! broken. A path may also drop only large packets, so while a packet of 1,200 bytes is unacknowledged, the driver does
//! not count the acknowledgements of smaller ones either.
//!
//! A healthy idle connection sends no probes. They begin in three cases:
//!
//! - Data or a keepalive has had no answer.
//! - No packet has arrived for a second, although there was traffic recently. This way the side that waits for data
//!   notices the failure too, and a NAT learns its new mapping.
//! - The peer keeps sending packets, but none of them is an answer.

use std::time::Duration;

use crate::time::Time;

/// How often a stream or a dial looks for another path while its own is silent.
pub const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// How long traffic counts as recent.
const RECENT_FOR: Duration = Duration::from_secs(5);

/// The time without a packet after which a connection with recent traffic is probed. It also limits how long packets
/// may keep arriving without an answer.
const QUIET_MAX: Duration = Duration::from_secs(1);

/// How long packets may keep arriving without an answer if there is no recent traffic. It is longer than [`QUIET_MAX`],
/// because other connections can fill the queue of a slow line for seconds.
const IDLE_ONE_WAY_MAX: Duration = Duration::from_secs(4);

/// The least time that each probe has for its answer. On a long path, it has one and a half round trips.
const ANSWER_TIME_MIN: Duration = Duration::from_millis(250);

/// The number of unanswered probes that make a path silent. They are counted, and not timed, so that a pause of this
/// process does not look like one of its peers.
const UNANSWERED_MAX: u8 = 3;

/// The interval of probes on a silent path. QUIC doubles the interval of its own probes, and may send none in the last
/// seconds before the idle timeout.
const SILENT_INTERVAL: Duration = Duration::from_millis(500);

/// The least idle timeout, in round trips.
const TIMEOUT_RTTS_MIN: u32 = 3;

/// What the owner of a [`SilenceWatch`] must do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SilenceAction {
    /// Send a packet that the peer must acknowledge.
    Probe,
    /// End the connection. QUIC's own timer is later by a keepalive interval (RFC 9000, section 10.1).
    TimeOut,
}

/// Follows the packets of one connection, and decides when to probe its path and when to give it up.
///
/// Report the packets that arrive and the data that is sent, and call [`poll`](Self::poll) at [`due`](Self::due). The
/// path can become silent only in `poll`, and only an answer ([`received`](Self::received)) ends the silence.
#[derive(Debug)]
pub struct SilenceWatch {
    keepalive: Duration,
    idle_timeout: Duration,
    /// When the last packet arrived, from which the idle timeout runs. While the path is silent, only answers count.
    received_at: Time,
    /// Until when the last traffic of users counts as recent.
    recent_until: Time,
    /// The start of the current series of packets without an answer. An answer or a quiet second ends it.
    one_way_since: Option<Time>,
    /// Since when an answer is awaited: the time of the last probe, or else that of the first data after the last
    /// answer.
    asked_at: Option<Time>,
    /// The number of probes since the last answer.
    probes: u8,
}

impl SilenceWatch {
    /// Begins to watch a connection that sends its own keepalives.
    #[must_use]
    pub const fn new(now: Time, keepalive: Duration, idle_timeout: Duration) -> Self {
        Self {
            keepalive,
            idle_timeout,
            received_at: now,
            recent_until: now,
            one_way_since: None,
            asked_at: None,
            probes: 0,
        }
    }

    /// Records a packet of the peer with an answer.
    pub const fn received(&mut self, now: Time) {
        self.received_at = now;
        self.one_way_since = None;
        self.asked_at = None;
        self.probes = 0;
    }

    /// Records a packet of the peer without an answer.
    #[doc(hidden)]
    pub fn received_one_way(&mut self, now: Time) {
        // On a silent path, the peer may receive nothing, and then times out. This side must not wait longer, so the
        // packet does not extend the idle timeout.
        if self.is_silent() {
            return;
        }

        let is_series = now < self.received_at + QUIET_MAX;
        let since = self.one_way_since.filter(|_| is_series).unwrap_or(now);
        self.received_at = now;
        self.one_way_since = Some(since);

        let patience = if since < self.recent_until {
            QUIET_MAX
        } else {
            IDLE_ONE_WAY_MAX
        };
        if now >= since + patience {
            self.asked(now);
        }
    }

    /// Records traffic of users, in either direction.
    pub fn used(&mut self, now: Time) {
        self.recent_until = now + RECENT_FOR;
    }

    /// Records that this side sends something that the peer must acknowledge.
    pub fn asked(&mut self, now: Time) {
        self.asked_at.get_or_insert(now);
    }

    /// Returns whether the path is silent.
    #[must_use]
    pub const fn is_silent(&self) -> bool {
        self.probes > UNANSWERED_MAX
    }

    /// Returns when [`Self::poll`] has the next action.
    #[must_use]
    pub fn due(&self, rtt: Duration) -> Time {
        self.next_probe(rtt).min(self.deadline(rtt))
    }

    /// Returns the action that is due. The path can become silent with it.
    pub fn poll(&mut self, now: Time, rtt: Duration) -> Option<SilenceAction> {
        if now >= self.deadline(rtt) {
            return Some(SilenceAction::TimeOut);
        }
        (now >= self.next_probe(rtt)).then(|| {
            self.asked_at = Some(now);
            self.probes = self.probes.saturating_add(1);
            SilenceAction::Probe
        })
    }

    /// When the next probe is due, unless an answer arrives before.
    fn next_probe(&self, rtt: Duration) -> Time {
        debug_assert!(
            self.probes == 0 || self.asked_at.is_some(),
            "an unanswered probe has no time"
        );

        let answer_time = ANSWER_TIME_MIN.max(rtt.saturating_mul(3) / 2);
        let quiet_at = self.received_at + QUIET_MAX.max(answer_time);
        match self.asked_at {
            Some(at) if self.is_silent() => at + SILENT_INTERVAL.min(self.keepalive),
            Some(at) => at + answer_time,
            None if quiet_at <= self.recent_until => quiet_at,
            None => self.received_at + self.keepalive + answer_time,
        }
    }

    /// When the connection times out.
    fn deadline(&self, rtt: Duration) -> Time {
        self.received_at + self.idle_timeout.max(rtt.saturating_mul(TIMEOUT_RTTS_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn watch() -> SilenceWatch {
        SilenceWatch::new(Time::ZERO, 5_000 * MS, 15_000 * MS)
    }

    #[test]
    fn silence_follows_the_traffic_and_the_round_trip() {
        let idle: fn(&mut SilenceWatch, Time) = |_, _| {};
        for (input, rtt, expected) in [
            (idle, 50, 6_000),
            (SilenceWatch::used, 50, 1_750),
            (SilenceWatch::asked, 50, 1_000),
            (SilenceWatch::asked, 600, 3_600),
        ] {
            let mut watch = watch();
            let rtt = rtt * MS;
            input(&mut watch, Time::ZERO);
            let mut silent_probes = Vec::new();
            let end = loop {
                let now = watch.due(rtt);
                if watch.poll(now, rtt).expect("an action") == SilenceAction::TimeOut {
                    break now.elapsed();
                }
                silent_probes.extend(watch.is_silent().then_some(now.elapsed().as_millis()));
            };
            assert_eq!(
                silent_probes,
                (expected..15_000).step_by(500).collect::<Vec<_>>()
            );
            assert_eq!(end, 15_000 * MS);
            watch.received(Time::ZERO + end);
            assert!(!watch.is_silent());
        }
    }

    #[test]
    fn answered_probes_end_with_the_recent_traffic() {
        let mut watch = watch();
        watch.used(Time::ZERO);
        let probes = [(); 6].map(|()| {
            let now = watch.due(MS);
            watch.received(now);
            now.elapsed().as_millis()
        });
        assert_eq!(probes, [1_000, 2_000, 3_000, 4_000, 5_000, 10_250]);
    }

    /// Delivers a packet without an answer at each `interval`. Returns the times of the first probe, of the silence and
    /// of the timeout, in milliseconds, as far as they occur within a minute.
    fn one_way(mut watch: SilenceWatch, interval: usize) -> [Option<usize>; 3] {
        let [mut probed, mut silent, mut ended] = [None; 3];
        let mut now = Time::ZERO;
        for millis in 0..60_000 {
            if millis % interval == 0 {
                watch.received_one_way(now);
            }
            let action = watch.poll(now, MS);
            probed = probed.or((action == Some(SilenceAction::Probe)).then_some(millis));
            silent = silent.or(watch.is_silent().then_some(millis));
            ended = ended.or((action == Some(SilenceAction::TimeOut)).then_some(millis));
            now = now + MS;
        }
        [probed, silent, ended]
    }

    #[test]
    fn packets_without_an_answer_prove_nothing() {
        let mut sender = watch();
        sender.asked(Time::ZERO);
        assert_eq!(one_way(sender, 100), [250, 1_000, 16_000].map(Some));
        // This side only receives, so the probes of its peer are its only sign.
        let mut receiver = watch();
        receiver.used(Time::ZERO);
        assert_eq!(one_way(receiver, 500), [1_250, 2_000, 17_000].map(Some));
        assert_eq!(one_way(watch(), 500), [4_250, 5_000, 20_000].map(Some));
    }

    #[test]
    fn keepalives_of_the_peer_cause_no_probe() {
        assert_eq!(one_way(watch(), 5_000), [None; 3]);
    }

    #[test]
    fn a_pause_of_this_process_is_no_silence() {
        let mut watch = watch();
        watch.asked(Time::ZERO);
        let actions = [(); 2].map(|()| watch.poll(Time::ZERO + 10_000 * MS, MS));
        assert_eq!(actions, [Some(SilenceAction::Probe), None]);
        assert!(!watch.is_silent());
    }
}
