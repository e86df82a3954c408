//! The task of an endpoint: receives packets, sends packets, and handles timers.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::io::{self, IoSliceMut};
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::{Arc, MutexGuard, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use mesh_proto::silence::SilenceAction;
use quinn::udp::RecvMeta;
use quinn::{AsyncTimer, ConnectionError, TransportErrorCode, UdpPoller};
use quinn_proto::{DatagramEvent, EcnCodepoint, EndpointEvent, TransportError};

use super::connection::{ConnectionInner, State};
use super::endpoint::{EndpointGuard, EndpointInner};
use super::pacer::TimerDelays;
use super::transmit::{Sent, respond, send, send_probe};
use super::{PATH_ENDED, PATH_REPLACED};
use crate::congestion;
use crate::session::Head;

pub(super) const LOG_TARGET: &str = "node::quic::driver::drive";

/// Messages received in one call. The kernel may join many packets of one connection into a message (UDP GRO). With
/// more messages, writes to the sockets behind the streams would be larger, but other connections would wait longer
/// for their turn, and each stream would keep more memory, because it keeps space for the most packets that ever
/// waited in it.
const MESSAGES: usize = 3;

/// Buffer size for each message, in bytes. Joined packets never exceed the size of a UDP datagram.
const MESSAGE_BYTES: usize = 64 << 10;

/// Packets of a message are copied together, in pieces of up to this many bytes. A piece stays in memory until its
/// last packet is read. If the packets belong to many streams, of which one is not read, that stream holds up to five
/// times its unread data; with one piece for the whole message, it would be forty times as much.
const PIECE_BYTES: usize = 8 << 10;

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
        state.pacer.timer_delay = self.timer_delays.usual();
        // Connections must wait behind those that are already blocked.
        let sent = if self.blocked.is_empty() {
            send(&mut state, &*self.shared.socket, now, packets)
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
                let State { silence, proto, .. } = &mut *state;
                silence.probed(proto.congestion_state());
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

    /// Receives packets, and wakes the tasks that wait for them. Returns whether there were any, in which case
    /// another turn follows.
    fn receive(&mut self, cx: &mut Context<'_>, buffer: &mut Vec<u8>) -> io::Result<bool> {
        let socket = &*self.shared.socket;
        if buffer.is_empty() {
            // The allocator returns zeroed pages, so that unused parts of the buffer use no memory.
            *buffer = vec![0; MESSAGES * MESSAGE_BYTES];
        }
        let mut metas = [RecvMeta::default(); MESSAGES];
        let mut slices: [IoSliceMut<'_>; MESSAGES] = {
            let mut messages = buffer.chunks_mut(MESSAGE_BYTES);
            std::array::from_fn(|_| IoSliceMut::new(messages.next().unwrap_or_default()))
        };
        let received = match socket.poll_recv(cx, &mut slices, &mut metas) {
            Poll::Pending => return Ok(false),
            Poll::Ready(Ok(received)) => received,
            // Caused by an ICMP message, which anyone can forge.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::ConnectionReset => 0,
            Poll::Ready(Err(error)) if error.kind() == PATH_REPLACED => {
                self.shared.ping_all();
                0
            }
            Poll::Ready(Err(error)) => return Err(error),
        };
        // There may be more packets, so this task must be woken in any case.
        cx.waker().wake_by_ref();
        let now = self.shared.runtime.now();
        let mut endpoint = self.shared.lock();
        let endpoint = &mut *endpoint;
        // The connection of the last packet, which is probably that of the next one too.
        let mut current: Option<(usize, &ConnectionInner, MutexGuard<'_, State>)> = None;
        let mut answer = Vec::new();
        let messages = metas.iter().zip(&slices).take(received);
        for (meta, piece) in messages.flat_map(|(meta, slice)| pieces(meta, slice)) {
            let mut piece = BytesMut::from(piece);
            while !piece.is_empty() {
                let packet = piece.split_to(meta.stride.clamp(1, piece.len()));
                let head = Head::of(&packet);
                let ecn = meta.ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8));
                let event =
                    endpoint
                        .proto
                        .handle(now, meta.addr, meta.dst_ip, ecn, packet, &mut answer);
                match event {
                    None => {}
                    Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                        if current
                            .as_ref()
                            .is_none_or(|(index, ..)| *index != handle.0)
                        {
                            finish_events(current.take());
                            current = endpoint.connections.get(handle).map(|connection| {
                                connection.wake_driver();
                                (handle.0, &**connection, connection.lock())
                            });
                        }
                        if let Some((.., state)) = &mut current {
                            state.receive(now, head, event);
                        }
                    }
                    Some(DatagramEvent::NewConnection(incoming)) => {
                        if endpoint.closed.is_some() {
                            let transmit = endpoint.proto.refuse(incoming, &mut answer);
                            respond(socket, &transmit, &answer);
                        } else {
                            endpoint.incoming.push_back(incoming);
                            self.shared.incoming.notify_waiters();
                        }
                    }
                    Some(DatagramEvent::Response(transmit)) => {
                        respond(socket, &transmit, &answer);
                    }
                }
                answer.clear();
            }
        }
        finish_events(current);
        Ok(true)
    }
}

/// Splits a message into pieces of whole packets. Returns no pieces if the message cannot be answered.
fn pieces<'a>(
    meta: &'a RecvMeta,
    message: &'a [u8],
) -> impl Iterator<Item = (&'a RecvMeta, &'a [u8])> {
    let bytes = if is_answerable(meta) { meta.len } else { 0 };
    let packet = meta.stride.max(1);
    let piece = packet * (PIECE_BYTES / packet).max(1);
    message[..bytes]
        .chunks(piece)
        .map(move |piece| (meta, piece))
}

/// Returns whether both addresses are unicast. For other addresses, the kernel returns the same error as for
/// unsupported batches, and quinn-udp would then send packets one by one: an unauthenticated client could slow down
/// all connections with one packet.
fn is_answerable(meta: &RecvMeta) -> bool {
    let is_host = |address: IpAddr| match address.to_canonical() {
        IpAddr::V4(ip) => !(ip.is_unspecified() || ip.is_broadcast() || ip.is_multicast()),
        IpAddr::V6(ip) => !(ip.is_unspecified() || ip.is_multicast()),
    };
    // Only hosts on the same link can receive packets from such an address.
    let is_of_link =
        |address: IpAddr| matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local());
    meta.addr.port() != 0
        && is_host(meta.addr.ip())
        && meta
            .dst_ip
            .is_none_or(|own| is_host(own) && (!is_of_link(own) || is_of_link(meta.addr.ip())))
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

fn finish_events(served: Option<(usize, &ConnectionInner, MutexGuard<'_, State>)>) {
    if let Some((_, connection, mut state)) = served {
        after_packets(connection, &mut state);
    }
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
