//! Drives the [`SilenceWatch`] of a connection, and reports its state to the tasks that use the connection.
//!
//! QUIC notices a failed path only at its idle timeout, which is too late to move traffic to another connection. So the
//! driver sends *probes*, packets that the peer must acknowledge. The *watch*, a state machine in
//! [`mesh_proto::silence`], decides when. The watch also enforces the idle timeout, counted from the last received
//! packet. QUIC's own timer fires one keepalive interval later, because sending the first keepalive restarts it
//! (RFC 9000, section 10.1).
//!
//! | word | meaning |
//! |---|---|
//! | *answer* | an acknowledgement of a new packet, which shows that the path works |
//! | *silent* | several probes in a row have had no answer. The connection stays open, and an answer ends the silence |
//! | *narrow* | the path delivers small packets, but drops those of full size, so it cannot carry a stream |
//! | *traffic* | the data of UDP flows and of all streams but the control stream, which is the connection's first |
//!
//! A narrow path must count as silent too. So while a full-size packet is unacknowledged, the acknowledgement of a
//! later small packet is no answer.

use std::time::{Duration, Instant};

use mesh_proto::silence::{SilenceAction, SilenceWatch};
use mesh_proto::time::Time;
use mesh_proto::transport_selection::PacketTransport;
use quinn::congestion::Controller;
use quinn_proto::StreamId;
use tokio::sync::Notify;

use super::connection::Connection;
use crate::congestion::{AckWatch, Acknowledged};
use crate::timers::Timers;

/// Tracks whether the path of a connection works.
///
/// The endpoint's task calls [`Self::received`] after it has handled packets, and [`Self::poll`] whenever it serves the
/// connection, at the latest at [`Self::due`]. If that requests a probe, the task sends one between
/// [`Self::begin_probe`] and [`Self::probed`]. The argument `changed` wakes the tasks that wait for the path.
pub(super) struct Silence {
    /// The instant from which the times of `watch` are counted. The watch is a state machine without a clock of its
    /// own.
    start: Instant,
    /// `None` until [`Connection::watch_silence`] is called for an authenticated peer, and after the connection's end.
    watch: Option<SilenceWatch>,
    /// Reports what the peer has acknowledged. It gets that from the congestion controller.
    acks: AckWatch,
    /// When the last answer arrived.
    pub(super) answered_at: Instant,
    is_silent: bool,
    /// Whether small packets were acknowledged since the last answer, while one of full size is still missing.
    seems_narrow: bool,
    /// Whether a task waits for the next answer.
    awaits_answer: bool,
    /// Whether [`Connection::probe`] has requested a probe that was not sent yet.
    must_probe: bool,
    /// The keepalive and idle timeout that this side has granted to a client that requested slower ones. The watch uses
    /// them instead of the endpoint's.
    pub(super) granted: Option<Timers>,
}

impl Silence {
    pub(super) fn new(start: Instant, controller: &dyn Controller) -> Self {
        Self {
            start,
            watch: None,
            acks: AckWatch::of(controller),
            answered_at: start,
            is_silent: false,
            seems_narrow: false,
            awaits_answer: false,
            must_probe: false,
            granted: None,
        }
    }

    /// Returns the watch if it runs, and `now` on its clock.
    fn watch_at(&mut self, now: Instant) -> Option<(&mut SilenceWatch, Time)> {
        let now = Time::since_start(now.saturating_duration_since(self.start));
        Some((self.watch.as_mut()?, now))
    }

    /// Records that packets have arrived, after quinn-proto has handled them. If they hold an answer or have closed the
    /// connection (`is_closed`), a silence ends.
    ///
    /// This is also called for forged packets, which quinn-proto has discarded. They can postpone the watch's idle
    /// timeout, but not QUIC's own, so they cannot keep a dead connection open.
    pub(super) fn received(&mut self, now: Instant, is_closed: bool, changed: &Notify) {
        let acknowledged = self.acks.take();
        if acknowledged != Acknowledged::Nothing {
            self.seems_narrow = acknowledged == Acknowledged::OnlySmall;
        }
        // The packets hold no answer, so they show only that the direction from the peer works.
        if acknowledged != Acknowledged::Answer && !is_closed {
            if let Some((watch, now)) = self.watch_at(now) {
                watch.received_one_way(now);
                // A full-size packet is missing. Start the wait for an answer, so that probes follow if none arrives.
                if acknowledged == Acknowledged::OnlySmall {
                    watch.asked(now);
                }
            }
            return;
        }

        // A close is handled like an answer, so that tasks stop waiting for the path.
        self.answered_at = now;
        if let Some((watch, now)) = self.watch_at(now) {
            watch.received(now);
        }
        if self.is_silent || self.awaits_answer {
            self.is_silent = false;
            self.awaits_answer = false;
            changed.notify_waiters();
        }
    }

    /// Prepares for a probe, and returns whether it must be padded to full size.
    ///
    /// A probe is padded if it must show that the path is not narrow: if [`Connection::probe`] has requested it, if the
    /// path is silent, or if a full-size packet is missing. In the last case, the acknowledgement of a small probe
    /// would not count as an answer. Routine probes stay small: they follow each use of the connection, and the link
    /// may be metered.
    pub(super) fn begin_probe(&mut self, controller: &dyn Controller) -> bool {
        // quinn-proto replaces the controller when the peer moves to a new IP address, so watch the current one.
        self.acks = AckWatch::of(controller);
        let is_requested = std::mem::take(&mut self.must_probe);
        // Over a WebSocket, the size does not matter.
        self.acks.depends_on_size()
            && (is_requested || self.is_silent || self.acks.awaits_full_size())
    }

    /// Records that the probe was sent with these `bytes`.
    pub(super) fn probed(&self, now: Instant, bytes: usize) {
        self.acks.probed(now, bytes);
    }

    /// Returns whether each packet must be padded to full size, because the path is silent and seems narrow.
    ///
    /// A narrow path then drops this side's acknowledgements too, so that the peer also notices the failure. Other
    /// silent paths get no such padding: their cause may be a full queue, which it would only lengthen.
    pub(super) const fn pads_all_packets(&self) -> bool {
        self.is_silent && self.seems_narrow
    }

    /// Records traffic that has arrived. For some seconds after traffic, the watch probes a quiet path sooner.
    pub(super) fn used(&mut self, now: Instant) {
        if let Some((watch, now)) = self.watch_at(now) {
            watch.used(now);
        }
    }

    /// Records data that a stream sends. If it is traffic, the peer must answer soon, or probes follow.
    pub(super) fn written(&mut self, now: Instant, id: StreamId) {
        if carries_traffic(id)
            && let Some((watch, now)) = self.watch_at(now)
        {
            watch.used(now);
            watch.asked(now);
        }
    }

    /// Returns the time since the last answer if the path is silent, and otherwise zero.
    pub(super) fn silent_time(&self, now: impl FnOnce() -> Instant) -> Duration {
        if self.is_silent {
            now().saturating_duration_since(self.answered_at)
        } else {
            Duration::ZERO
        }
    }

    /// Stops watching, because the connection has ended.
    pub(super) const fn stop(&mut self) {
        self.watch = None;
    }

    /// Returns when [`Self::poll`] must be called next.
    pub(super) fn due(&self, rtt: Duration) -> Option<Instant> {
        self.start
            .checked_add(self.watch.as_ref()?.due(rtt).elapsed())
    }

    /// Returns the action that is due, and notifies `changed` if the path has become silent.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        rtt: Duration,
        changed: &Notify,
    ) -> Option<SilenceAction> {
        let requested = self.must_probe.then_some(SilenceAction::Probe);
        let Some((watch, now)) = self.watch_at(now) else {
            // Without a watch, as during the handshake, only requested probes are sent.
            return requested;
        };
        // A requested probe starts the wait for an answer, so that the watch sends further ones if none arrives.
        if requested.is_some() {
            watch.asked(now);
        }

        let action = watch.poll(now, rtt);
        if watch.is_silent() && !std::mem::replace(&mut self.is_silent, true) {
            changed.notify_waiters();
        }
        action.or(requested)
    }
}

/// Returns whether the data of stream `id` counts as traffic. That of the first stream does not: it is the control
/// stream, which idle nodes use too.
pub(super) fn carries_traffic(id: StreamId) -> bool {
    u64::from(id) != 0
}

impl Connection {
    /// Begins to watch the path, with `timers` unless others were granted.
    pub(crate) fn watch_silence(&self, timers: Timers) {
        let mut state = self.shared().lock();
        let timers = state.silence.granted.unwrap_or(timers);
        let idle_timeout = match self.transport() {
            PacketTransport::Udp => timers.idle_timeout,
            // Disable the watch's idle timeout. A WebSocket replaces its failed TCP connection, and needs all the time
            // until QUIC's own idle timeout for that.
            PacketTransport::WebSocket => Duration::MAX,
        };
        let watch = SilenceWatch::new(Time::ZERO, timers.keepalive, idle_timeout);

        state.silence.start = self.shared().now();
        // `acks` still waits for a full-size acknowledgement of the handshake's datagrams. None will arrive, because
        // the peer has acknowledged the small packets inside them. Without this reset, the path would seem narrow.
        state.silence.acks.forget_full_size();
        state.silence.watch = state.ended.is_none().then_some(watch);
        drop(state);
        self.shared().wake_driver();
    }

    /// Returns the keepalive and idle timeout that [`super::Incoming::accept_within`] has granted to the client, or
    /// `None` if those of the endpoint apply.
    #[must_use]
    pub fn granted_timers(&self) -> Option<Timers> {
        self.shared().lock().silence.granted
    }

    /// Returns whether the path is [silent](mesh_proto::silence).
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.shared().lock().silence.is_silent
    }

    /// Returns the time since the last packet arrived.
    #[must_use]
    pub fn quiet_for(&self) -> Duration {
        let last_received = self.shared().lock().last_received;
        self.shared().now().saturating_duration_since(last_received)
    }

    /// Completes when [`Self::is_silent`] has this value. Cancel safe.
    pub async fn until_silence_is(&self, is_silent: bool) {
        loop {
            let changed = self.shared().path_changed.notified();
            if self.is_silent() == is_silent {
                return;
            }
            changed.await;
        }
    }

    /// Sends a probe even if the congestion window is full. Over UDP, it has full size. Without an answer, the path
    /// soon counts as silent.
    pub fn probe(&self) {
        self.shared().lock().silence.must_probe = true;
        self.shared().wake_driver();
    }

    /// Probes the path, and returns whether an answer arrives before the path is silent or the connection ends.
    pub async fn answers(&self) -> bool {
        let may_answer = || !self.is_silent() && self.close_reason().is_none();
        let changed = self.shared().path_changed.notified();
        if may_answer() {
            let is_already_probing =
                std::mem::replace(&mut self.shared().lock().silence.awaits_answer, true);
            // Concurrent callers share one probe.
            if !is_already_probing {
                self.probe();
            }
            // This completes with an answer, with silence, or with the end of the connection. The check below tells
            // which.
            changed.await;
        }
        may_answer()
    }
}
