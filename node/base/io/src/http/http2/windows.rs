//! The receive windows of a connection.
//!
//! A stream carries at most one window in a round trip, and holds one window when its reader stalls. The window is
//! therefore small, and grows only while a reader takes a large part of it in each round trip. h2 has one size for all
//! streams of a connection, so each open body counts with that size, against a limit for the connection and a budget
//! for the process. The connection's window grows by the same amount, so that stalled streams leave the others as much
//! room as before. It also grows by the data of stalled streams that this does not cover, from the same budget.
//!
//! Credit cannot be revoked, and h2 gives the peer new credit for all data that is read or dropped. The growth for
//! stalled data therefore ends before h2 can do so. Otherwise it could not return to the budget while the peer stays.
//!
//! Some memory is outside the budget for the same reason. If a target does not read uploads, a client can leave 4 MiB
//! unread per connection. If the target has read earlier uploads, the client can leave that much more, up to 32 MiB.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use h2::{FlowControl, Ping, PingPong};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::inbox::Inbox;
use crate::memory::own_budget_bytes;

/// The window of a stream before it grows, in bytes.
pub(super) const STREAM_BYTES_MIN: u32 = 256 << 10;
const BASE_BYTES: usize = STREAM_BYTES_MIN as usize;

/// The most bytes by which the windows of a connection's streams grow together.
pub(super) const GROWTH_BYTES_MAX: usize = 16 << 20;

/// The most bytes that a connection takes from the budget. New streams have the grown window for a round trip, until the
/// peer knows the smaller one.
const RESERVED_BYTES_MAX: usize = 2 * GROWTH_BYTES_MAX;

/// A window holds the data of this many round trips. h2 renews it when a third was read, so less than 1.5 limits the rate.
const ROUND_TRIPS: f64 = 3.0;

/// On shorter paths, windows do not grow, because the measured time is mostly that of busy processors.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(2);

/// Longer times count as this one, because the peer may have been stopped.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(1);

/// The least duration of a sample of the rate. It otherwise takes a round trip.
const SAMPLE_MIN: Duration = Duration::from_millis(20);

/// How long a window is kept after its last use, so that it outlasts a loss, or the pause before the next request.
const HOLD: Duration = Duration::from_secs(2);

/// Sampling ends after this many samples without a grown window, by which time the peer has acknowledged the small one.
const QUIET_SAMPLES: u32 = 3;

/// Smaller bodies are not watched, and fewer bytes start no sample.
const SMALL_BYTES: usize = 64 << 10;

/// The part of a connection's window that stalled streams leave to the others, in bytes.
const FREE_BYTES_MIN: usize = 1 << 20;

/// The window from which a transfer counts as bulk, in bytes.
const BULK_BYTES: usize = 2 << 20;

/// A body that has received nothing for this long has no frame on its way.
const RECEIVING_FOR: Duration = Duration::from_millis(500);

/// The budgets of the process. They are separate, because anonymous clients can use up the first.
pub(super) static USERS_BUDGET: LazyLock<WindowBudget> =
    LazyLock::new(|| WindowBudget::new(own_budget_bytes(128 << 20, 8)));
pub(super) static TARGETS_BUDGET: LazyLock<WindowBudget> =
    LazyLock::new(|| WindowBudget::new(own_budget_bytes(64 << 20, 16)));

/// The bytes by which windows may still grow. Without any, transfers continue with the windows that they have.
#[derive(Debug)]
pub(super) struct WindowBudget {
    pub(super) free_bytes: Mutex<usize>,
}

impl WindowBudget {
    pub(super) const fn new(bytes: usize) -> Self {
        Self {
            free_bytes: Mutex::new(bytes),
        }
    }

    /// Takes bytes or returns them, until `held` equals `wanted` or the budget is empty.
    fn adjust(&self, held: &mut usize, wanted: usize) {
        if wanted != *held {
            let mut free = self.free_bytes.lock();
            let available = *free + *held;
            *held = wanted.min(available);
            *free = available - *held;
        }
    }
}

/// The windows of one connection, shared by its task and its bodies.
#[derive(Debug)]
pub(super) struct Windows {
    budget: &'static WindowBudget,
    /// The window of the connection before it grows, in bytes.
    connection_bytes: u32,
    /// Locked before inboxes, h2's streams and the budget.
    state: Mutex<State>,
    /// Wakes [`Self::tune`].
    changed: Notify,
    body_began: Notify,
    /// Whether h2 may have further requests that the server has not accepted.
    is_accepting: AtomicBool,
}

#[derive(Debug)]
struct State {
    /// By stream ID.
    bodies: BTreeMap<u32, WatchedBody>,
    /// Bodies that are collected, but too small to be watched.
    small_bodies: Vec<Weak<Mutex<Inbox>>>,
    /// The shortest measured time.
    round_trip: Option<Duration>,
    /// The window of each stream, as it was last sent to the peer.
    stream_bytes: usize,
    /// Taken from the budget.
    reserved_bytes: usize,
    /// The bytes that all watched bodies have delivered. Credit cannot be revoked, so a connection gets no more.
    delivered_bytes: usize,
    /// Whether streams can hold more than before their growth, as far as the last check found.
    has_grown: bool,
    is_sampling: bool,
    /// The growth of the connection's window, as h2 knows it.
    extra_bytes: usize,
    /// The part of it for the data of stalled streams, also taken from the budget.
    stalled_bytes: usize,
    /// Dropped bodies, each with the unread bytes that the next poll of the connection releases.
    dropped: Vec<(FlowControl, usize)>,
}

#[derive(Debug)]
struct WatchedBody {
    inbox: Arc<Mutex<Inbox>>,
    flow: FlowControl,
    /// Since the start of the last sample.
    read_bytes: usize,
    /// The unread bytes at the last check, less those that were read since, and when more had arrived.
    seen_bytes: isize,
    arrived_at: Instant,
}

impl WatchedBody {
    /// Returns the least window to which one of `stream_bytes` can shrink now. Go and Chrome may send a frame after their
    /// acknowledgement, and h2 resets a stream without room for it. Up to a third of a window is not renewed yet.
    fn window_min(&mut self, stream_bytes: usize) -> usize {
        let unread = self.flow.used_capacity();
        if std::mem::replace(&mut self.seen_bytes, unread.cast_signed()) != unread.cast_signed() {
            self.arrived_at = Instant::now();
        }
        let is_receiving = self.arrived_at.elapsed() < RECEIVING_FOR;
        stream_bytes.min(stream_bytes / 2 + if is_receiving { unread } else { 0 })
    }
}

impl Windows {
    pub(super) fn new(budget: &'static WindowBudget, connection_bytes: u32) -> Arc<Self> {
        Arc::new(Self {
            budget,
            connection_bytes,
            state: Mutex::new(State {
                bodies: BTreeMap::new(),
                small_bodies: Vec::new(),
                round_trip: None,
                stream_bytes: BASE_BYTES,
                reserved_bytes: 0,
                delivered_bytes: 0,
                has_grown: false,
                is_sampling: false,
                extra_bytes: 0,
                stalled_bytes: 0,
                dropped: Vec::new(),
            }),
            changed: Notify::new(),
            body_began: Notify::new(),
            is_accepting: AtomicBool::new(false),
        })
    }

    pub(super) fn set_accepting(&self, is_accepting: bool) {
        self.is_accepting.store(is_accepting, Ordering::Relaxed);
    }

    pub(super) fn is_accepting(&self) -> bool {
        self.is_accepting.load(Ordering::Relaxed)
    }

    /// Counts a body until the result is dropped, unless its `length` is small.
    pub(super) fn watch(
        self: &Arc<Self>,
        inbox: &Arc<Mutex<Inbox>>,
        length: Option<u64>,
    ) -> Option<BodyMeter> {
        if length.is_some_and(|length| length <= SMALL_BYTES as u64) {
            let small = &mut self.state.lock().small_bodies;
            if small.len() == small.capacity() {
                small.retain(|inbox| inbox.strong_count() > 0);
            }
            small.push(Arc::downgrade(inbox));
            return None;
        }
        let flow = inbox.lock().flow_control().clone();
        // Frames that have arrived with the head have missed a collection.
        inbox.lock().collect();
        let id = flow.stream_id().as_u32();
        let mut state = self.state.lock();
        state.bodies.insert(
            id,
            WatchedBody {
                inbox: inbox.clone(),
                flow,
                read_bytes: 0,
                seen_bytes: 0,
                arrived_at: Instant::now(),
            },
        );
        if state.has_grown {
            self.changed.notify_one();
        }
        self.body_began.notify_one();
        let windows = self.clone();
        Some(BodyMeter { windows, id })
    }

    /// Collects the unread frames of all bodies, and checks whether they leave enough room for others.
    pub(super) fn collect(&self) {
        let state = self.state.lock();
        for body in state.bodies.values() {
            body.inbox.lock().collect();
        }
        for inbox in state.small_bodies.iter().filter_map(Weak::upgrade) {
            inbox.lock().collect();
        }
        if self.missing_bytes(&state) > state.stalled_bytes {
            self.changed.notify_one();
        }
    }

    /// Returns the growth of the connection's window that stalled streams need, beyond [`State::earned_bytes`].
    fn missing_bytes(&self, state: &State) -> usize {
        let (mut small, mut backlog) = (0, 0);
        for body in state.bodies.values() {
            let unread = body.flow.used_capacity();
            small += unread.min(BASE_BYTES);
            backlog += excess(unread);
        }
        // A peer that does not acknowledge a smaller window could fill much more.
        let uncovered = backlog
            .saturating_sub(state.earned_bytes())
            .min(GROWTH_BYTES_MAX);
        (small + uncovered + FREE_BYTES_MIN).saturating_sub(self.connection_bytes as usize)
    }

    /// Completes when a body was watched.
    pub(super) async fn first_body(&self) {
        self.body_began.notified().await;
    }

    /// Sends a ping, and records its time. Windows do not grow before the first one.
    pub(super) async fn measure(&self, pings: &mut PingPong) -> Result<(), h2::Error> {
        let sent_at = Instant::now();
        pings.ping(Ping::opaque()).await?;
        let round_trip = &mut self.state.lock().round_trip;
        *round_trip = Some(round_trip.unwrap_or(ROUND_TRIP_MAX).min(sent_at.elapsed()));
        Ok(())
    }

    pub(super) fn has_bulk_transfer(&self) -> bool {
        let state = self.state.lock();
        state.stream_bytes >= BULK_BYTES && !state.bodies.is_empty()
    }

    /// Adjusts the windows while it is polled. `set_stream` sets that of each stream, and returns false while the peer
    /// has not acknowledged the previous one. `set_connection` sets that of the connection.
    ///
    /// Must be polled before each poll of the connection.
    pub(super) async fn tune(
        &self,
        set_stream: impl Fn(u32) -> bool,
        set_connection: impl Fn(u32),
    ) -> Infallible {
        let _reservation = ReservationGuard(self);
        let mut sampling = pin!(self.sample(|wanted| {
            let state = &mut *self.state.lock();
            state.fit(wanted, self.budget, &set_stream);
            self.fit_connection(state, &set_connection);
        }));
        poll_fn(|cx| {
            let polled = sampling.as_mut().poll(cx);
            let state = &mut *self.state.lock();
            if state.stalled_bytes > 0 {
                self.fit_connection(state, &set_connection);
            }
            polled
        })
        .await
    }

    fn fit_connection(&self, state: &mut State, set_connection: &dyn Fn(u32)) {
        let missing = self.missing_bytes(state);
        self.budget.adjust(&mut state.stalled_bytes, missing);
        state.has_grown |= state.stalled_bytes > 0;
        let extra = state.earned_bytes() + state.stalled_bytes;
        if std::mem::replace(&mut state.extra_bytes, extra) != extra {
            set_connection(self.connection_bytes + u32::try_from(extra).unwrap_or_default());
        }
        for (mut flow, bytes) in std::mem::take(&mut state.dropped) {
            let _ = flow.release_capacity(bytes);
        }
    }

    /// Calls `fit` with the window that the fastest reader needs, after each sample and each change of the bodies.
    async fn sample(&self, fit: impl Fn(usize)) -> Infallible {
        loop {
            let has_grown = self.state.lock().has_grown;
            if has_grown {
                // h2 does not report when stalled streams have less data, or when the peer acknowledges a window.
                let _ = timeout(HOLD, self.changed.notified()).await;
            } else {
                self.changed.notified().await;
            }
            let (mut wanted, mut used_at) = (BASE_BYTES, Instant::now());
            let mut quiet_samples = 0;
            while quiet_samples < QUIET_SAMPLES {
                let began = Instant::now();
                let end = began + self.state.lock().begin_sample();
                while timeout_at(end, self.changed.notified()).await.is_ok() {
                    fit(wanted);
                }
                let needed = self.state.lock().needed_bytes(began.elapsed());
                let is_expired = used_at.elapsed() > HOLD;
                if needed > wanted || is_expired {
                    wanted = needed;
                }
                if needed > wanted / 2 {
                    used_at = Instant::now();
                }
                fit(wanted);
                let is_quiet = wanted.max(self.state.lock().stream_bytes) == BASE_BYTES;
                quiet_samples = if is_quiet { quiet_samples + 1 } else { 0 };
            }
            self.state.lock().is_sampling = false;
        }
    }
}

/// Returns the reserved bytes when the connection ends, even if a pool still holds its sender.
struct ReservationGuard<'a>(&'a Windows);

impl Drop for ReservationGuard<'_> {
    fn drop(&mut self) {
        let state = &mut *self.0.state.lock();
        self.0.budget.adjust(&mut state.reserved_bytes, 0);
        self.0.budget.adjust(&mut state.stalled_bytes, 0);
        state.dropped.clear();
    }
}

impl State {
    /// Returns the growth of the connection's window for the grown windows of its streams.
    fn earned_bytes(&self) -> usize {
        self.reserved_bytes.min(self.delivered_bytes)
    }

    /// Returns the duration of the sample.
    fn begin_sample(&mut self) -> Duration {
        self.is_sampling = true;
        for body in self.bodies.values_mut() {
            body.read_bytes = 0;
        }
        self.round_trip.unwrap_or_default().max(SAMPLE_MIN)
    }

    /// Returns the window for the fastest reader of a sample.
    fn needed_bytes(&self, sample: Duration) -> usize {
        let Some(round_trip) = self.round_trip.filter(|time| *time >= ROUND_TRIP_MIN) else {
            return BASE_BYTES;
        };
        let fastest = self.bodies.values().map(|body| body.read_bytes).max();
        let bytes = fastest.unwrap_or(0) as f64 * ROUND_TRIPS * round_trip.div_duration_f64(sample);
        (bytes as usize).clamp(BASE_BYTES, BASE_BYTES + GROWTH_BYTES_MAX)
    }

    /// Sets the window as close to `wanted` as the limits allow, and keeps as much of the budget as streams can fill.
    fn fit(&mut self, wanted: usize, budget: &WindowBudget, set_stream: impl Fn(u32) -> bool) {
        let streams = self.bodies.len().max(1);
        let unread = self.bodies.values().map(|body| body.flow.used_capacity());
        let backlog: usize = unread.map(excess).sum();
        let growth = excess(wanted)
            .saturating_mul(streams)
            .saturating_add(backlog)
            .min(GROWTH_BYTES_MAX);
        let kept = growth.max(self.reserved_bytes);
        budget.adjust(&mut self.reserved_bytes, kept);
        let next = BASE_BYTES + growth.min(self.reserved_bytes).saturating_sub(backlog) / streams;
        let bodies = self.bodies.values_mut();
        let next = bodies.fold(next, |next, body| {
            next.max(body.window_min(self.stream_bytes))
        });
        // Small changes are not worth a frame.
        let is_worthwhile =
            next.abs_diff(self.stream_bytes) > self.stream_bytes / 4 || next == BASE_BYTES;
        if next != self.stream_bytes && is_worthwhile && u32::try_from(next).is_ok_and(set_stream) {
            self.stream_bytes = next;
        }
        let mut fillable = 0_usize;
        for WatchedBody { flow, .. } in self.bodies.values_mut() {
            // After a window has shrunk, h2 renews it only at the next read, for which no data may be able to arrive.
            let _ = flow.release_capacity(0);
            let unread = flow.used_capacity();
            let acknowledged = unread.saturating_add_signed(flow.available_capacity());
            fillable =
                fillable.saturating_add(excess(self.stream_bytes.max(acknowledged).max(unread)));
        }
        let fillable = fillable.clamp(excess(self.stream_bytes), RESERVED_BYTES_MAX);
        self.has_grown = fillable > 0;
        budget.adjust(&mut self.reserved_bytes, fillable);
    }
}

/// Returns the part of `bytes` that only a grown window can hold.
fn excess(bytes: usize) -> usize {
    bytes.saturating_sub(BASE_BYTES)
}

/// Reports the reads of one body.
#[derive(Debug)]
pub(super) struct BodyMeter {
    windows: Arc<Windows>,
    id: u32,
}

impl BodyMeter {
    pub(super) fn record_frame(&self, bytes: usize) {
        let state = &mut *self.windows.state.lock();
        if let Some(body) = state.bodies.get_mut(&self.id) {
            state.delivered_bytes = state.delivered_bytes.saturating_add(bytes);
            body.seen_bytes = body.seen_bytes.saturating_sub_unsigned(bytes);
            body.read_bytes += bytes;
            if !state.is_sampling && body.read_bytes >= SMALL_BYTES {
                self.windows.changed.notify_one();
            }
        }
    }
}

impl Drop for BodyMeter {
    fn drop(&mut self) {
        let mut state = self.windows.state.lock();
        if let Some(body) = state.bodies.remove(&self.id)
            && state.stalled_bytes > 0
        {
            // The connection may be in the middle of a poll, in which it would pass released bytes on as credit.
            let bytes = {
                let mut inbox = body.inbox.lock();
                inbox.collect();
                inbox.clear()
            };
            state.dropped.push((body.flow, bytes));
        }
        if state.has_grown {
            self.windows.changed.notify_one();
        }
    }
}
