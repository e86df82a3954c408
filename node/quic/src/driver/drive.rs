//! The task of an endpoint: receives packets, sends packets, and handles timers.

mod receive;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, MutexGuard, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use mesh_proto::silence::SilenceAction;
use quinn::{AsyncTimer, ConnectionError, TransportErrorCode, UdpPoller};
use quinn_proto::{EndpointEvent, TransportError};

use super::PATH_ENDED;
use super::connection::{ConnectionInner, State};
use super::endpoint::{EndpointGuard, EndpointInner};
use super::pacer::TimerDelays;
use super::transmit::{Sent, send, send_probe};
use crate::congestion;

pub(super) const LOG_TARGET: &str = "node::quic::driver::drive";

/// Connections served in one turn before the socket is read.
const CONNECTIONS_PER_TURN: usize = 64;

/// A time after which all timers of quinn-proto have expired. It has no other way to end a connection without a packet.
const PAST_ALL_TIMERS: Duration = Duration::from_secs(24 * 3600);

thread_local! {
    /// Buffers for the packets that endpoints of this thread receive and send.
    static BUFFERS: RefCell<Buffers> = const { RefCell::new(Buffers::new()) };
}

struct Buffers {
    received: Vec<u8>,
    packets: Vec<u8>,
}

impl Buffers {
    const fn new() -> Self {
        Self {
            received: Vec::new(),
            packets: Vec::new(),
        }
    }
}

/// The task of an endpoint.
pub(super) struct Driver {
    shared: Arc<EndpointInner>,
    handles: Weak<EndpointGuard>,
    /// Connections by the time at which their timers must be checked.
    deadlines: BTreeMap<(Instant, usize), Arc<ConnectionInner>>,
    timer: Option<(Instant, Pin<Box<dyn AsyncTimer>>)>,
    timer_delays: TimerDelays,
    /// Connections to serve. The last one is next.
    turn: Vec<Arc<ConnectionInner>>,
    /// Connections with packets that did not fit into the kernel's send buffer, and the poller that reports space in
    /// it.
    blocked: Vec<Arc<ConnectionInner>>,
    writable: Pin<Box<dyn UdpPoller>>,
}

impl Driver {
    pub(super) fn new(shared: Arc<EndpointInner>, handles: Weak<EndpointGuard>) -> Self {
        let writable = shared.socket.clone().create_io_poller();
        Self {
            shared,
            handles,
            deadlines: BTreeMap::new(),
            timer: None,
            timer_delays: TimerDelays::default(),
            turn: Vec::new(),
            blocked: Vec::new(),
            writable,
        }
    }

    /// Runs one turn. Packets that it receives are answered in the next one, after the tasks that they wake.
    fn turn(&mut self, cx: &mut Context<'_>, buffers: &mut Buffers) -> io::Result<()> {
        self.shared.queue.register(cx.waker());
        self.unblock(cx)?;
        if self.turn.is_empty() {
            self.shared.queue.take(&mut self.turn);
            self.turn.reverse();
        }
        for _ in 0..CONNECTIONS_PER_TURN {
            let Some(connection) = self.turn.pop() else {
                break;
            };
            let served = catch_panic(|| self.serve(&connection, &mut buffers.packets));
            if served.is_none() {
                connection.lock().is_broken = true;
                self.discard_broken(&connection);
            }
        }
        if !self.turn.is_empty() {
            cx.waker().wake_by_ref();
        }
        // Repeated for connections that were blocked in this turn: the poller must register the waker.
        self.unblock(cx)?;
        let has_received = self.receive(cx, &mut buffers.received)?;
        self.expire(cx, has_received);
        Ok(())
    }

    /// Resumes blocked connections once the kernel's send buffer has space.
    fn unblock(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if !self.blocked.is_empty() && self.writable.as_mut().poll_writable(cx)?.is_ready() {
            for connection in self.blocked.drain(..) {
                connection.lock().is_blocked = false;
                connection.wake_driver();
            }
        }
        Ok(())
    }

    /// Ends a connection after a panic in quinn-proto. Other connections are not affected.
    fn discard_broken(&self, connection: &Arc<ConnectionInner>) {
        let handle = {
            let mut state = connection.lock();
            connection.end(
                &mut state,
                internal_error("panic in the QUIC implementation"),
            );
            state.handle
        };
        let mut endpoint = self.shared.lock();
        // The handle may already belong to another connection.
        let is_known = endpoint
            .connections
            .get(handle)
            .is_some_and(|known| Arc::ptr_eq(known, connection));
        if is_known {
            tracing::error!(
                target: LOG_TARGET,
                "a QUIC connection was closed after a panic: this is a bug in this program; other connections are not affected"
            );
            let _ = endpoint
                .proto
                .handle_event(handle, EndpointEvent::drained());
            self.shared.forget(&mut endpoint, handle);
        }
    }

    /// Sends the packets of `connection`, and handles its timers and events.
    fn serve(&mut self, connection: &Arc<ConnectionInner>, packets: &mut Vec<u8>) {
        let now = self.shared.runtime.now();
        let mut state = connection.lock();
        if state.release(now) {
            after_packets(connection, &mut state);
        }
        if state.is_broken {
            drop(state);
            return self.discard_broken(connection);
        }
        if state.proto.is_closed() {
            congestion::lift_window(state.proto.congestion_state(), true);
        }
        let timer_delay = self.timer_delays.usual();
        // Connections must wait behind those that are already blocked.
        let sent = if self.blocked.is_empty() {
            send(&mut state, &*self.shared.socket, now, timer_delay, packets)
        } else {
            Sent::Blocked
        };
        match sent {
            Sent::All => {}
            Sent::More => connection.wake_driver(),
            Sent::Blocked if state.is_blocked => {}
            Sent::Blocked => {
                state.is_blocked = true;
                self.blocked.push(connection.clone());
            }
        }
        // After sending, because on a busy host the timer that removes a closed connection may already be due, and
        // the peer must still be notified of the end.
        if state.proto.poll_timeout().is_some_and(|due| due <= now) {
            state.proto.handle_timeout(now);
            connection.wake_driver();
        }
        let rtt = state.proto.rtt();
        match state.silence.poll(now, rtt, &connection.path_changed) {
            Some(SilenceAction::Probe) => {
                send_probe(&mut state, &*self.shared.socket, now, packets);
            }
            Some(SilenceAction::TimeOut) => state.proto.handle_timeout(now + PAST_ALL_TIMERS),
            None => {}
        }
        connection.forward_events(&mut state);
        let mut events = Vec::new();
        while let Some(event) = state.proto.poll_endpoint_events() {
            events.push(event);
        }
        if !events.is_empty() {
            state = self.answer(connection, state, events);
        }
        self.schedule(connection, &mut state);
    }

    /// Passes the events of a connection to the endpoint, and its responses back, such as new connection ids.
    fn answer<'a>(
        &mut self,
        connection: &'a Arc<ConnectionInner>,
        state: MutexGuard<'a, State>,
        events: Vec<EndpointEvent>,
    ) -> MutexGuard<'a, State> {
        let handle = state.handle;
        // Lock order: endpoint before connection.
        drop(state);
        let mut answers = Vec::new();
        {
            let mut endpoint = self.shared.lock();
            for event in events {
                if event.is_drained() {
                    self.shared.forget(&mut endpoint, handle);
                }
                answers.extend(endpoint.proto.handle_event(handle, event));
            }
        }
        let mut state = connection.lock();
        if !answers.is_empty() {
            for answer in answers {
                state.proto.handle_event(answer);
            }
            connection.wake_driver();
        }
        state
    }

    /// Schedules the next check of the timers of `connection`. An earlier scheduled time stays, because most
    /// deadlines are postponed repeatedly and rarely expire.
    fn schedule(&mut self, connection: &Arc<ConnectionInner>, state: &mut State) {
        let rtt = state.proto.rtt();
        let silence = state.silence.due(rtt);
        // A blocked connection continues when the socket has space.
        let held = state.schedule.collects_until.max(state.pacer.due());
        let held = held.filter(|_| !state.is_blocked);
        let due = state.proto.poll_timeout().into_iter();
        let due = due
            .chain(silence)
            .chain(held)
            .chain(state.order.due())
            .min();
        if let (Some(noted), Some(due)) = (state.scheduled, due)
            && noted <= due
        {
            return;
        }
        let index = state.handle.0;
        if let Some(noted) = state.scheduled.take() {
            self.deadlines.remove(&(noted, index));
        }
        if let Some(due) = due {
            state.scheduled = Some(due);
            self.deadlines.insert((due, index), connection.clone());
        }
    }

    /// Queues connections whose timers are due, and sets the timer for the next one, unless another turn follows
    /// immediately.
    fn expire(&mut self, cx: &mut Context<'_>, is_awake: bool) {
        loop {
            let Some((&(due, _), _)) = self.deadlines.first_key_value() else {
                return;
            };
            let now = self.shared.runtime.now();
            if due <= now {
                // One stall makes the deadlines of many connections late, but only one of them has set the timer.
                if self.timer.as_ref().is_some_and(|(set, _)| *set == due) {
                    self.timer_delays.record(now - due);
                }
                if let Some((_, connection)) = self.deadlines.pop_first() {
                    connection.lock().scheduled = None;
                    connection.wake_driver();
                }
                continue;
            }
            if is_awake {
                return;
            }
            let (set, timer) = self
                .timer
                .get_or_insert_with(|| (due, self.shared.runtime.new_timer(due)));
            if *set != due {
                timer.as_mut().reset(due);
                *set = due;
            }
            if timer.as_mut().poll(cx).is_pending() {
                return;
            }
            // The timer has fired and must not be polled again. Check the clock instead.
            self.timer = None;
        }
    }
}

/// Returns the result of `work`, or `None` if it panics.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    // The connection that `work` used is discarded after a panic.
    catch_unwind(AssertUnwindSafe(work)).ok()
}

/// The reason for a connection that ended without notifying the peer.
fn internal_error(why: &str) -> ConnectionError {
    ConnectionError::TransportError(TransportError {
        code: TransportErrorCode::INTERNAL_ERROR,
        frame: None,
        reason: why.to_owned(),
    })
}

fn after_packets(connection: &ConnectionInner, state: &mut State) {
    let (now, is_closed) = (state.last_received, state.proto.is_closed());
    state
        .silence
        .received(now, is_closed, &connection.path_changed);
    connection.forward_events(state);
}

impl Future for Driver {
    type Output = ();

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let driver = self.get_mut();
        let turned = BUFFERS.with_borrow_mut(|buffers| driver.turn(cx, buffers));
        if let Err(error) = turned {
            if error.kind() == PATH_ENDED {
                driver.shared.fail_all(&ConnectionError::Reset);
                return Poll::Ready(());
            }
            tracing::error!(
                target: LOG_TARGET,
                %error,
                "the UDP socket of an endpoint failed; closing its connections"
            );
            return Poll::Ready(());
        }
        if driver.handles.strong_count() == 0 && driver.shared.lock().connections.is_empty() {
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.shared
            .fail_all(&internal_error("the endpoint has ended"));
    }
}

impl fmt::Debug for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").finish_non_exhaustive()
    }
}
