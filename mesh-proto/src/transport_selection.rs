//! The choice between UDP and WebSocket: which one an attempt starts with, and when a connection returns to UDP.
//!
//! Some networks block UDP, so QUIC packets can also travel in a WebSocket. An *attempt* to connect starts with one
//! transport, and adds the other one after a *head start*. A node that has fallen back to WebSocket tries to *return*
//! to UDP from time to time. If a return does not last, the next one waits much longer: this is the *hold-down*.
//! `node/base/link/src/connect/transports.rs` reports its connections to a [`TransportSelector`], and follows its
//! plans.
//!
//! A crashed or slow proxy is no evidence about the network. UDP therefore counts as blocked only after a proxy has
//! answered over WebSocket and not over UDP.
//!
//! A handshake does not prove that UDP works, because some firewalls *cut* a flow: they let it begin, and drop its
//! packets later. Once that has happened, each return to UDP begins with a *trial*: a connection without streams, which
//! carries more than the cut flows did.

mod cuts;

use std::collections::BTreeMap;
use std::time::Duration;

use self::cuts::{CutSeries, SilentFlow};
use crate::backoff::Backoff;
use crate::labels;
use crate::name::NodeName;
use crate::pool::JitterSource;
use crate::time::Time;

/// How long the preferred transport is tried alone, unless UDP is known to work or to be blocked.
const HEAD_START: Duration = Duration::from_secs(2);

/// The least head start of UDP after a connection over UDP has fallen silent.
const HEAD_START_AFTER_SILENCE: Duration = Duration::from_millis(250);
/// How long after a silence that head start applies.
const SILENCE_COUNTS_FOR: Duration = Duration::from_secs(10);

/// How long UDP counts as working after its last connection has ended in order.
const WORKING_FOR: Duration = Duration::from_mins(10);

/// The waits between attempts to return to UDP.
const RETURN: Backoff = Backoff::new(Duration::from_mins(1), Duration::from_mins(30));

/// The waits after returns that did not last. They allow at most ten returns in [`STABLE_AFTER`].
const HOLD_DOWN: Backoff = Backoff::new(Duration::from_mins(10), Duration::from_hours(6));

/// A return that has lasted this long resets the hold-down.
const STABLE_AFTER: Duration = Duration::from_hours(24);

/// The least and the most that a trial sends.
const TRIAL_BYTES_MIN: u64 = 128 << 10;
const TRIAL_BYTES_MAX: u64 = 4 << 20;

/// The most proxies with a schedule. Beyond that, the schedule that was due first is removed.
const SCHEDULES_MAX: usize = 1024;

labels! {
    /// What carries the packets of a QUIC connection.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum PacketTransport {
        /// UDP datagrams.
        Udp = "udp",
        /// The messages of a WebSocket.
        WebSocket = "websocket",
    }
    pub const ALL;
}

/// What is known about UDP on the path to the proxies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UdpState {
    /// There is no recent evidence.
    #[default]
    Unknown,
    /// A proxy has answered over UDP.
    Working,
    /// A proxy has answered over WebSocket, and not over UDP.
    Blocked,
}

/// The order of the transports in one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttemptPlan {
    /// The transport that starts at once.
    pub first: PacketTransport,
    /// The delay of the other transport.
    pub head_start: Duration,
}

/// What one client knows about UDP, with a schedule for the return to UDP for each proxy.
///
/// Call [`plan`](Self::plan) before each attempt. Report a connection over UDP with [`udp_opened`](Self::udp_opened)
/// and later [`udp_closed`](Self::udp_closed), and one over WebSocket with
/// [`websocket_in_use`](Self::websocket_in_use). While a proxy is reached over WebSocket, wait until
/// [`return_due`](Self::return_due), call [`return_started`](Self::return_started), and try UDP.
#[derive(Debug, Default)]
pub struct TransportSelector {
    /// The last evidence. [`Self::state`] also accounts for its age.
    state: UdpState,
    /// The number of open connections over UDP.
    udp_connections: usize,
    /// When a connection over UDP last ended.
    udp_closed_at: Time,
    /// See [`Self::udp_stalled`].
    is_udp_stalled: bool,
    cuts: CutSeries,
    /// How much a trial sends; `None` until flows have been cut.
    trial_bytes: Option<u64>,
    /// Until when the last silence of a connection over UDP counts.
    silence_counts_until: Time,
    /// The head start of UDP until `silence_counts_until`.
    head_start_after_silence: Duration,
    schedules: BTreeMap<NodeName, Schedule>,
}

/// When to try UDP again for one proxy.
#[derive(Debug)]
struct Schedule {
    /// The transport of the newest connection.
    transport: PacketTransport,
    /// When the next attempt to return is due.
    due: Time,
    /// The waits between attempts to return.
    waits: Backoff,
    /// The longer waits, after returns that did not last and between trials.
    hold_downs: Backoff,
    /// The end of the hold-down. Until then, attempts start with WebSocket.
    held_until: Time,
    /// When a connection over UDP last replaced one over WebSocket.
    returned_at: Option<Time>,
}

impl TransportSelector {
    /// Returns the state of UDP.
    #[must_use]
    pub fn state(&self, now: Time) -> UdpState {
        let is_stale = self.udp_connections == 0 && now - self.udp_closed_at >= WORKING_FOR;
        if self.state == UdpState::Working && is_stale {
            return UdpState::Unknown;
        }
        self.state
    }

    /// Plans an attempt that may take `timeout`. `proxy` is `None` if the address may lead to any proxy.
    #[must_use]
    pub fn plan(&self, now: Time, proxy: Option<&NodeName>, timeout: Duration) -> AttemptPlan {
        let is_held = |schedule: &Schedule| now < schedule.held_until;
        let is_held = match proxy {
            Some(proxy) => self.schedules.get(proxy).is_some_and(is_held),
            None => self.schedules.values().any(is_held),
        };

        let short = HEAD_START.min(timeout / 2);
        let (first, head_start) = match self.state(now) {
            _ if is_held || self.is_udp_stalled || self.is_udp_cut() => {
                (PacketTransport::WebSocket, short)
            }
            UdpState::Working if now < self.silence_counts_until => (
                PacketTransport::Udp,
                self.head_start_after_silence.min(timeout / 2),
            ),
            UdpState::Unknown => (PacketTransport::Udp, short),
            UdpState::Working => (PacketTransport::Udp, timeout / 2),
            UdpState::Blocked => (PacketTransport::Udp, Duration::ZERO),
        };
        AttemptPlan { first, head_start }
    }

    /// Records that a connection over UDP has fallen [silent](crate::silence), which changes the head start of UDP for
    /// a while.
    ///
    /// `spread` is the time over which the agents of a fleet distribute their connection attempts, and UDP gets at
    /// least half of it, within the limit of [`Self::plan`]. The proxies may only be busy, and a WebSocket beside each
    /// handshake would double their work.
    pub fn udp_silent(&mut self, now: Time, spread: Duration) {
        self.silence_counts_until = now + SILENCE_COUNTS_FOR;
        self.head_start_after_silence = HEAD_START_AFTER_SILENCE.max(spread / 2);
    }

    /// As [`Self::udp_silent`], for a connection with a socket of its own, which a firewall may have cut.
    #[doc(hidden)]
    pub fn udp_flow_silent(
        &mut self,
        now: Time,
        spread: Duration,
        opened_at: Time,
        carried_bytes: u64,
    ) {
        self.udp_silent(now, spread);
        self.cuts.silent(
            now,
            SilentFlow {
                opened_at,
                carried_bytes,
            },
            spread,
        );
        if self.is_udp_cut() {
            let bytes = self.cuts.carried_bytes.saturating_mul(2);
            self.trial_bytes = Some(bytes.clamp(TRIAL_BYTES_MIN, TRIAL_BYTES_MAX));
        }
    }

    /// Records that a silent connection over UDP has received an answer, so its flow was not cut.
    #[doc(hidden)]
    pub fn udp_flow_answered(&mut self) {
        self.cuts = CutSeries::default();
    }

    /// Returns whether the latest evidence is that UDP flows are cut after they have begun.
    #[doc(hidden)]
    #[must_use]
    pub fn is_udp_cut(&self) -> bool {
        self.cuts.is_complete()
    }

    /// Returns how much a trial sends, if a return to UDP needs one.
    #[doc(hidden)]
    #[must_use]
    pub fn trial_bytes(&self) -> Option<u64> {
        self.trial_bytes
            .or(self.is_udp_stalled.then_some(TRIAL_BYTES_MIN))
    }

    /// Records that the proxy sent no hello after a handshake over UDP. Some firewalls drop a flow once they have
    /// classified it. This is no evidence while UDP is known to work.
    pub fn udp_stalled(&mut self, now: Time) {
        self.is_udp_stalled = self.state(now) != UdpState::Working;
    }

    /// Returns whether [`Self::udp_stalled`] is the latest evidence about UDP.
    #[must_use]
    pub fn is_udp_stalled(&self) -> bool {
        self.is_udp_stalled
    }

    /// Records that a proxy has answered over WebSocket and not over UDP. Returns whether this changes the state.
    pub fn udp_blocked(&mut self) -> bool {
        std::mem::replace(&mut self.state, UdpState::Blocked) != UdpState::Blocked
    }

    /// Records that a proxy has accepted a connection over UDP. Returns whether the previous one used WebSocket.
    pub fn udp_opened(&mut self, now: Time, proxy: &NodeName) -> bool {
        self.state = UdpState::Working;
        self.is_udp_stalled = false;
        self.cuts.opened(now);
        self.udp_connections += 1;

        // UDP works for this proxy, so it is worth trying for the others.
        for schedule in self.schedules.values_mut() {
            schedule.advance(now);
        }
        let schedule = self.schedule(proxy);

        let has_returned = schedule.transport == PacketTransport::WebSocket;
        if has_returned {
            schedule.returned_at = Some(now);
        }
        schedule.transport = PacketTransport::Udp;
        schedule.held_until = now;
        schedule.due = now;
        has_returned
    }

    /// Records that a connection of [`Self::udp_opened`] has ended.
    pub fn udp_closed(&mut self, now: Time, timed_out: bool) {
        self.udp_connections = self.udp_connections.saturating_sub(1);
        self.udp_closed_at = now;
        if timed_out && self.udp_connections == 0 && self.state == UdpState::Working {
            self.state = UdpState::Unknown;
        }
    }

    /// Records that new streams to a proxy use WebSocket. Returns whether they used UDP before.
    pub fn websocket_in_use(
        &mut self,
        now: Time,
        proxy: &NodeName,
        jitter: &mut dyn JitterSource,
    ) -> bool {
        let is_known = self.schedules.contains_key(proxy);
        let schedule = self.schedule(proxy);
        if schedule.transport == PacketTransport::WebSocket {
            return false;
        }
        schedule.transport = PacketTransport::WebSocket;
        schedule.waits.reset();
        if schedule
            .returned_at
            .is_some_and(|at| now - at < STABLE_AFTER)
        {
            schedule.hold_down(now, jitter);
        } else {
            schedule.hold_downs.reset();
            schedule.postpone(now, jitter);
        }
        is_known
    }

    /// Records that the TCP connection of a WebSocket to `proxy` was replaced. The host may be in another network now,
    /// so UDP is tried as soon as the hold-down allows.
    pub fn tcp_replaced(&mut self, now: Time, proxy: &NodeName) {
        if let Some(schedule) = self.schedules.get_mut(proxy) {
            schedule.advance(now);
        }
    }

    /// Returns when UDP should be tried next for `proxy`.
    #[must_use]
    pub fn return_due(&self, proxy: &NodeName) -> Time {
        self.schedules
            .get(proxy)
            .map_or(Time::ZERO, |schedule| schedule.due)
    }

    /// Records that an attempt to return to UDP starts. Schedules the next one, in case it fails.
    pub fn return_started(&mut self, now: Time, proxy: &NodeName, jitter: &mut dyn JitterSource) {
        if self.is_udp_cut() {
            // A trial costs more than a handshake.
            self.schedule(proxy).hold_down(now, jitter);
        } else {
            self.schedule(proxy).postpone(now, jitter);
        }
    }

    /// The schedule of `proxy`, which is created if necessary.
    fn schedule(&mut self, proxy: &NodeName) -> &mut Schedule {
        if self.schedules.len() >= SCHEDULES_MAX && !self.schedules.contains_key(proxy) {
            let oldest = self
                .schedules
                .iter()
                .min_by_key(|(_, schedule)| schedule.due);
            if let Some(oldest) = oldest.map(|(name, _)| name.clone()) {
                self.schedules.remove(&oldest);
            }
        }
        debug_assert!(self.schedules.len() < SCHEDULES_MAX || self.schedules.contains_key(proxy));
        self.schedules.entry(proxy.clone()).or_insert(Schedule {
            transport: PacketTransport::Udp,
            due: Time::ZERO,
            waits: RETURN,
            hold_downs: HOLD_DOWN,
            held_until: Time::ZERO,
            returned_at: None,
        })
    }
}

impl Schedule {
    /// Makes the next attempt due as soon as the hold-down allows.
    fn advance(&mut self, now: Time) {
        self.due = self.due.min(now.max(self.held_until));
    }

    /// Starts the next hold-down, with up to 20 % of jitter added.
    fn hold_down(&mut self, now: Time, jitter: &mut dyn JitterSource) {
        let wait = self.hold_downs.next_delay();
        self.held_until = now + wait + jitter.up_to(wait / 5);
        self.due = self.held_until;
    }

    /// Schedules the next attempt after the next ordinary wait, with 20 % of jitter in either direction.
    fn postpone(&mut self, now: Time, jitter: &mut dyn JitterSource) {
        let wait = self.waits.next_delay();
        self.due = now + wait * 4 / 5 + jitter.up_to(wait * 2 / 5);
    }
}

#[cfg(test)]
mod tests;
