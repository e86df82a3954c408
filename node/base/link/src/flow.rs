//! UDP flows, for all roles. Each node relays the packets of a flow between two ends.
//!
//! | file | end |
//! |---|---|
//! | `port.rs` | a client of a UDP port, where the flow begins |
//! | `tunnel.rs` | a hop to another node |
//! | `target.rs` | the socket to the target, whose addresses `route.rs` checks |
//! | `revocable.rs` | one of the last two, as long as the config permits the flow |

mod port;
mod revocable;
mod route;
mod target;
mod tunnel;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use mesh_io::tasks::when_woken;
use mesh_proto::flow::{FlowActivity, LEAVING_TIMEOUT};
use mesh_proto::time::Time;
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::port::FlowPorts;
pub use self::port::{FlowOrigin, NodePorts};
pub use self::revocable::until;
pub use self::route::FlowAddresses;
pub(crate) use self::route::RouteWatch;
pub use self::target::TargetEnd;
pub use self::tunnel::{admit, early_bytes, opened, over};
use crate::log_target;
use crate::observe::metrics::{FlowMetrics, GaugeGuard, PacketCounters};
use crate::quic::StreamError;

/// The most packets that a task handles in a direction before other tasks have their turn.
const TURN_PACKETS: usize = 64;

/// The same in bytes: half of a queue, so that a turn does not overflow the next one.
const TURN_BYTES: usize = 32 << 10;

/// Why a flow failed.
#[derive(Debug, thiserror::Error)]
pub enum FlowError {
    #[error(
        "the target's host reported the port as unreachable; does the service run, and on that UDP port?"
    )]
    Refused,
    #[error(transparent)]
    Stream(StreamError),
}

/// One end of a flow at this node.
pub trait FlowEnd: Send {
    /// Returns the next packet, or `None` when the flow has ended in order.
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, FlowError>>;

    /// Sends or queues a packet, and returns the number of packets that were dropped for lack of room.
    fn send(&mut self, packet: &[u8]) -> u64;

    /// Continues to send queued packets. Wakes the task when there is room for more.
    fn flush(&mut self, _: &mut Context<'_>) {}

    /// Returns the number of packets that were dropped before [`Self::poll_recv`], since the last call.
    fn take_dropped(&mut self) -> u64 {
        0
    }

    /// Reports the end of the flow.
    fn close(&mut self, _: Option<&FlowError>) {}
}

/// The activity of a flow, on this node's clock.
#[derive(Debug)]
struct Activity {
    start: Instant,
    state: Mutex<FlowActivity>,
}

impl Activity {
    /// Begins now. Times count from `start`.
    fn new(start: Instant) -> Self {
        let state = Mutex::new(FlowActivity::new(Time::since_start(start.elapsed())));
        Self { start, state }
    }

    fn record(&self, packets: fn(&mut FlowActivity, Time)) {
        packets(
            &mut self.state.lock(),
            Time::since_start(self.start.elapsed()),
        );
    }

    /// Completes when the flow has had no packet for `timeout`.
    async fn quiet_for(&self, timeout: Duration) {
        loop {
            let end = self.start + self.state.lock().ends_at(timeout).elapsed();
            if end <= Instant::now() {
                return;
            }
            tokio::time::sleep_until(end).await;
        }
    }

    /// Completes when the flow is quiet after `leaving` has completed.
    async fn quiet_after(&self, leaving: impl Future<Output = ()>) {
        leaving.await;
        self.quiet_for(LEAVING_TIMEOUT).await;
    }
}

/// Relays a flow that began at another node, which also decides when it is idle. After `leaving`, a quiet flow ends,
/// so that it does not delay a drain.
pub async fn pass(
    mut client: Box<dyn FlowEnd>,
    mut target: Box<dyn FlowEnd + '_>,
    metrics: &FlowMetrics,
    leaving: Pin<&mut impl Future<Output = ()>>,
) {
    let activity = Activity::new(Instant::now());
    let end = pin!(activity.quiet_after(leaving));
    if let Err(error) = relay(&mut *client, &mut *target, metrics, &activity, end).await {
        tracing::debug!(target: log_target::IO, %error, "a flow failed");
    }
}

/// Relays packets until one of the ends closes, or `end` completes. It is pinned, because each function that takes a
/// future reserves memory for it.
async fn relay(
    client: &mut dyn FlowEnd,
    target: &mut dyn FlowEnd,
    metrics: &FlowMetrics,
    activity: &Activity,
    end: Pin<&mut impl Future<Output = ()>>,
) -> Result<(), FlowError> {
    let _open = GaugeGuard::new(&metrics.open);
    let mut to_target = Direction::new(&metrics.to_target, activity, FlowActivity::client_sent);
    let mut to_client = Direction::new(&metrics.to_client, activity, FlowActivity::target_sent);
    let packets = poll_fn(|cx| match to_target.poll_turn(cx, client, target) {
        Poll::Pending => to_client.poll_turn(cx, target, client),
        ended @ Poll::Ready(_) => ended,
    });
    let result = tokio::select! {
        biased;
        result = packets => result,
        () = when_woken(end) => Ok(()),
    };
    client.close(result.as_ref().err());
    target.close(result.as_ref().err());
    result
}

/// One direction of a relay.
struct Direction<'a> {
    counters: &'a PacketCounters,
    activity: &'a Activity,
    record: fn(&mut FlowActivity, Time),
    /// Packets that were counted as passed, and then dropped from a queue.
    overcounted: u64,
}

impl<'a> Direction<'a> {
    fn new(
        counters: &'a PacketCounters,
        activity: &'a Activity,
        record: fn(&mut FlowActivity, Time),
    ) -> Self {
        Self {
            counters,
            activity,
            record,
            overcounted: 0,
        }
    }

    /// Moves the packets of one turn. Is ready when `from` has ended.
    fn poll_turn(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut dyn FlowEnd,
        to: &mut dyn FlowEnd,
    ) -> Poll<Result<(), FlowError>> {
        let (mut turn, mut dropped) = (Turn::default(), 0);
        let polled = loop {
            match from.poll_recv(cx) {
                Poll::Ready(Ok(Some(packet))) => {
                    dropped += to.send(&packet);
                    if turn.is_over_with(&packet) {
                        cx.waker().wake_by_ref();
                        break Poll::Pending;
                    }
                }
                Poll::Ready(ended) => break Poll::Ready(ended.map(drop)),
                Poll::Pending => break Poll::Pending,
            }
        };
        to.flush(cx);
        if turn.packets > 0 {
            self.activity.record(self.record);
            self.overcounted += dropped;
            let corrected = self.overcounted.min(turn.packets as u64);
            self.overcounted -= corrected;
            self.counters.passed.inc_by(turn.packets as u64 - corrected);
            self.counters.dropped.inc_by(dropped + from.take_dropped());
        }
        polled
    }
}

/// The packets that a task has handled without yielding.
#[derive(Default)]
struct Turn {
    packets: usize,
    bytes: usize,
}

impl Turn {
    /// Adds a packet, and returns whether the task must yield.
    fn is_over_with(&mut self, packet: &[u8]) -> bool {
        self.packets += 1;
        self.bytes += packet.len();
        self.packets >= TURN_PACKETS || self.bytes >= TURN_BYTES
    }
}
