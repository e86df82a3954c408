//! The task of an endpoint: receives packets, sends packets, and handles timers.
//!
//! Each endpoint spawns one [`Driver`], which does the I/O of all its connections. Handles and streams give it work by
//! putting their connection into the endpoint's [queue](super::queue). One poll of the task is a *turn*:
//!
//! 1. It *serves* the queued connections: it [sends their packets](super::transmit), handles their timers, and wakes
//!    the tasks that wait for their events.
//! 2. It reads the socket, passes the packets to their connections, and queues these for the next turn.
//! 3. It queues the connections whose deadlines have passed, and sets its timer for the earliest other one.
//!
//! Sending comes before receiving on purpose. The tasks that a packet wakes can run between two turns, so their replies
//! leave in the same packet as the acknowledgement.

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
use mesh_proto::transport_selection::PacketTransport;
use quinn::{AsyncTimer, ConnectionError, TransportErrorCode, UdpPoller};
use quinn_proto::{EndpointEvent, TransportError};

pub(crate) use self::receive::MessageSource;
use super::PATH_ENDED;
use super::connection::{ConnectionInner, State};
use super::endpoint::{EndpointGuard, EndpointInner};
use super::pacer::TimerDelays;
use super::transmit::{Sent, send, send_probe};
use crate::congestion;
use crate::log_target;

/// Connections served in one turn before the socket is read.
const CONNECTIONS_PER_TURN: usize = 64;

/// A time after which all timers of quinn-proto have expired. Advancing its clock by this much is the only way to end a
/// connection without sending a packet.
const PAST_ALL_TIMERS: Duration = Duration::from_secs(24 * 3600);

thread_local! {
    /// Buffers for the packets that endpoints of this thread receive and send.
    static BUFFERS: RefCell<Buffers> = const { RefCell::new(Buffers::new()) };
}

struct Buffers {
    /// For the packets that are read from the socket.
    received: Vec<u8>,
    /// For the batch of packets that is being sent.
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
///
/// It completes when the endpoint has neither handles nor connections, or when the socket fails. Dropping it ends all
/// connections. If quinn-proto panics while it serves a connection or handles a connection's packet, only that
/// connection ends.
pub(super) struct Driver {
    /// Reports space in the kernel's send buffer. It holds the socket, so it must be dropped before `shared`.
    writable: Pin<Box<dyn UdpPoller>>,
    shared: Arc<EndpointInner>,
    /// Shows whether the endpoint still has handles.
    handles: Weak<EndpointGuard>,
    /// Connections by the time at which their timers must be checked, and by their handle. Each connection keeps the
    /// time of its entry in `State::scheduled`.
    deadlines: BTreeMap<(Instant, usize), Arc<ConnectionInner>>,
    /// The only timer of the endpoint, and the time to which it is set.
    timer: Option<(Instant, Pin<Box<dyn AsyncTimer>>)>,
    /// How late that timer has fired recently. The [pacers](super::pacer) allow longer bursts if it is usually late.
    timer_delays: TimerDelays,
    /// Connections that were taken from the queue and not yet served. The last one is next.
    turn: Vec<Arc<ConnectionInner>>,
    /// Connections that wait for space in the kernel's send buffer.
    blocked: Vec<Arc<ConnectionInner>>,
}

impl Driver {
    pub(super) fn new(shared: Arc<EndpointInner>, handles: Weak<EndpointGuard>) -> Self {
        let writable = shared.socket.clone().create_io_poller();
        Self {
            writable,
            shared,
            handles,
            deadlines: BTreeMap::new(),
            timer: None,
            timer_delays: TimerDelays::default(),
            turn: Vec::new(),
            blocked: Vec::new(),
        }
    }

    /// Runs one turn. Packets that it receives are answered in the next turn, after the tasks that they wake have run.
    fn turn(&mut self, cx: &mut Context<'_>, buffers: &mut Buffers) -> io::Result<()> {
        self.shared.queue.register(cx.waker());
        self.unblock(cx)?;

        // Connections that the last turn left over go first. New ones are reversed, because `pop` takes from the end.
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
        // If packets have arrived, `receive` has woken this task, so another turn follows.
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
        // quinn-proto can no longer drain this connection, so the driver reports that to the endpoint in its place.
        if is_known {
            tracing::error!(
                target: log_target::QUIC,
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
        // quinn-proto has panicked earlier, for example on a received packet, and must not be used again.
        if state.is_broken {
            drop(state);
            return self.discard_broken(connection);
        }
        // On a path that reorders packets, received ones can wait for earlier ones. Handle those whose wait is over.
        if state.release(now) {
            after_packets(connection, &mut state);
        }

        let min_rtt = state.min_rtt();
        if self.shared.transport == PacketTransport::Udp {
            state.coalescer.served(now, min_rtt);
            state.wake_ready_readers();
        }

        if state.proto.is_closed() {
            // The close must leave even if unacknowledged data fills the congestion window.
            congestion::lift_window(state.proto.congestion_state(), true);
        }
        let timer_delay = self.timer_delays.usual();
        // While others wait for the kernel's send buffer, this connection waits behind them. It could otherwise take
        // the space that becomes free.
        let sent = if self.blocked.is_empty() {
            send(
                &mut state,
                &*self.shared.socket,
                self.shared.transport,
                now,
                timer_delay,
                packets,
            )
        } else {
            Sent::Blocked
        };
        match sent {
            Sent::All => {}
            Sent::More => connection.wake_driver(),
            // The connection is already in `blocked`.
            Sent::Blocked if state.is_blocked => {}
            Sent::Blocked => {
                state.is_blocked = true;
                self.blocked.push(connection.clone());
            }
        }

        // Timers are handled after sending. On a busy host, the timer that removes a closed connection may already be
        // due, and the peer must still be notified of the end. A timer can cause new packets, so the connection is
        // queued again.
        if state.proto.poll_timeout().is_some_and(|due| due <= now) {
            state.proto.handle_timeout(now);
            connection.wake_driver();
        }

        // Probe a path on which the peer has stopped answering, and end the connection at its idle timeout.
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
            state = self.exchange_endpoint_events(connection, state, events);
        }

        self.schedule(connection, &mut state);
    }

    /// Passes the `events` of a connection to the endpoint's state machine, and its responses, such as new connection
    /// ids, back to the connection. The connection is unlocked in between, so this returns a new guard.
    fn exchange_endpoint_events<'a>(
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
        let silence_due = state.silence.due(rtt);
        // Two things can delay sending: the connection may collect short writes so that they share a packet, and the
        // pacer may hold back the next packet. Sending resumes at the later of these times (`None` is the least). A
        // blocked connection needs no timer for that, because it continues when the socket has space.
        let send_due = state.schedule.collects_until.max(state.pacer.due());
        let send_due = send_due.filter(|_| !state.is_blocked);
        // The deadline is the earliest of QUIC's own timers, the next check of the path, the next sending, and the end
        // of a received packet's wait for earlier ones, or for later ones.
        let due = state.proto.poll_timeout().into_iter();
        let due = due
            .chain(silence_due)
            .chain(send_due)
            .chain(state.order.due())
            .chain(state.coalescer.due())
            .min();
        if let (Some(scheduled), Some(due)) = (state.scheduled, due)
            && scheduled <= due
        {
            return;
        }

        let index = state.handle.0;
        if let Some(scheduled) = state.scheduled.take() {
            self.deadlines.remove(&(scheduled, index));
        }
        if let Some(due) = due {
            state.scheduled = Some(due);
            self.deadlines.insert((due, index), connection.clone());
        }
    }

    /// Queues the connections whose deadlines have passed, and sets the timer for the next deadline. With
    /// `has_next_turn`, another turn follows immediately, so no timer is needed.
    fn expire(&mut self, cx: &mut Context<'_>, has_next_turn: bool) {
        loop {
            let Some((&(due, _), _)) = self.deadlines.first_key_value() else {
                return;
            };
            let now = self.shared.runtime.now();
            if due <= now {
                // Record only the delay of the deadline for which the timer was set. One stall of the thread makes many
                // deadlines late, and must count once.
                if self.timer.as_ref().is_some_and(|(set, _)| *set == due) {
                    self.timer_delays.record(now - due);
                }
                if let Some((_, connection)) = self.deadlines.pop_first() {
                    connection.lock().scheduled = None;
                    connection.wake_driver();
                }
                continue;
            }
            if has_next_turn {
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

/// Returns the result of `work`, or `None` if it panics. The caller must then mark the connection that `work` used as
/// broken, so that it is discarded.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Option<T> {
    // Unwinding is safe, because the state that a panic leaves inconsistent is discarded with its connection.
    catch_unwind(AssertUnwindSafe(work)).ok()
}

/// Returns the error for a connection that ended without notifying the peer.
fn internal_error(why: &str) -> ConnectionError {
    ConnectionError::TransportError(TransportError {
        code: TransportErrorCode::INTERNAL_ERROR,
        frame: None,
        reason: why.to_owned(),
    })
}

/// Handles the effects of the packets that quinn-proto has just processed: records that the peer was heard, and wakes
/// the tasks that can continue.
fn after_packets(connection: &ConnectionInner, state: &mut State) {
    let now = state.last_received;
    let is_closed = state.proto.is_closed();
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
            // The socket may be a WebSocket that carries the packets to one peer. Its final end is no fault of this
            // node, so it is not logged. After any other error, `drop` ends the connections.
            if error.kind() == PATH_ENDED {
                driver.shared.fail_all(&ConnectionError::Reset);
                return Poll::Ready(());
            }
            tracing::error!(
                target: log_target::QUIC,
                %error,
                "the UDP socket of an endpoint failed; closing its connections"
            );
            return Poll::Ready(());
        }

        if driver.handles.strong_count() == 0 {
            let state = driver.shared.lock();
            if state.connections.is_empty() || state.releasing.is_some() {
                return Poll::Ready(());
            }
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
