//! A long path in memory, for tests in virtual time.

use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use prometheus::{IntCounter, Registry};
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, Sleep, sleep};

use super::{Pair, pair_over};
use crate::TunnelStream;
use crate::meter::{StreamMeter, StreamMetrics};
use crate::stall::StallBudget;
use crate::transport::{Algorithm, Limits};

pub(super) const RTT: Duration = Duration::from_millis(100);

/// Decides for each packet whether it is lost.
type Loss = Box<dyn FnMut() -> bool + Send>;

/// One direction of the path.
#[derive(Default)]
pub(super) struct Wire(Mutex<WireState>);

#[derive(Default)]
struct WireState {
    packets: VecDeque<(Instant, Vec<u8>)>,
    loss: Option<Loss>,
    receiver: Option<Waker>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl Wire {
    pub(super) fn lose(&self, loss: impl FnMut() -> bool + Send + 'static) {
        self.0.lock().expect("no panic").loss = Some(Box::new(loss));
    }
}

impl std::fmt::Debug for Wire {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Wire")
    }
}

#[derive(Debug)]
struct Socket {
    ports: (u16, u16),
    out: Arc<Wire>,
    back: Arc<Wire>,
}

#[derive(Debug)]
struct AlwaysWritable;

impl UdpPoller for AlwaysWritable {
    fn poll_writable(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysWritable)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let mut wire = self.out.0.lock().expect("no panic");
        if !wire.loss.as_mut().is_some_and(|is_lost| is_lost()) {
            let packet = (Instant::now() + RTT / 2, transmit.contents.to_vec());
            wire.packets.push_back(packet);
            if let Some(receiver) = wire.receiver.take() {
                receiver.wake();
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut wire = self.back.0.lock().expect("no panic");
        let Some(&(due, _)) = wire.packets.front() else {
            wire.receiver = Some(cx.waker().clone());
            return Poll::Pending;
        };
        if due > Instant::now() {
            let timer = wire.timer.insert(Box::pin(tokio::time::sleep_until(due)));
            ready!(timer.as_mut().poll(cx));
        }
        let (_, packet) = wire.packets.pop_front().expect("a packet");
        bufs[0][..packet.len()].copy_from_slice(&packet);
        meta[0] = RecvMeta {
            addr: (Ipv4Addr::LOCALHOST, self.ports.1).into(),
            len: packet.len(),
            stride: packet.len(),
            ..RecvMeta::default()
        };
        Poll::Ready(Ok(1))
    }

    fn may_fragment(&self) -> bool {
        false
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok((Ipv4Addr::LOCALHOST, self.ports.0).into())
    }
}

/// Returns the sockets of the proxy and of the agent.
pub(super) fn sockets(up: &Arc<Wire>, down: &Arc<Wire>) -> [Arc<dyn AsyncUdpSocket>; 2] {
    let socket = |ports, out: &Arc<Wire>, back: &Arc<Wire>| -> Arc<dyn AsyncUdpSocket> {
        let (out, back) = (out.clone(), back.clone());
        Arc::new(Socket { ports, out, back })
    };
    [socket((1, 2), up, down), socket((2, 1), down, up)]
}

/// An agent and a proxy with a round trip of [`RTT`], and by default the smallest MTU.
pub(super) struct Path {
    pub(super) pair: Pair,
    /// The packets of the agent, and those of the proxy.
    pub(super) down: Arc<Wire>,
    pub(super) up: Arc<Wire>,
    /// The budget of the proxy.
    pub(super) budget: Arc<StallBudget>,
    agent_budget: Arc<StallBudget>,
    metrics: StreamMetrics,
}

impl Path {
    /// Connects with streams of `window_bytes`, and budgets of `windows` of them. Lanes can follow the first window.
    pub(super) async fn new(window_bytes: u32, windows: u64) -> Self {
        Self::with_congestion(window_bytes, windows, Algorithm::Tolerant).await
    }

    pub(super) async fn with_congestion(
        window_bytes: u32,
        windows: u64,
        congestion: Algorithm,
    ) -> Self {
        let limits = Limits {
            stream_window_bytes: window_bytes,
            mtu_max: 1200,
            congestion,
            ..Limits::FOR_TESTS
        };
        Self::with_limits(limits, windows).await
    }

    pub(super) async fn with_limits(limits: Limits, windows: u64) -> Self {
        let window_bytes = limits.stream_window_bytes;
        let (down, up) = (Arc::<Wire>::default(), Arc::<Wire>::default());
        let limits = Limits {
            idle_timeout: Duration::from_secs(600),
            ..limits
        };
        let pair = pair_over(sockets(&up, &down), limits).await;
        sleep(2 * RTT).await;
        let budget = || {
            let cut = IntCounter::new("cut", "Streams.").expect("a name");
            let window = u64::from(window_bytes);
            StallBudget::with_lanes_after(window, window_bytes, windows * window, cut)
        };
        Self {
            pair,
            down,
            up,
            budget: budget(),
            agent_budget: budget(),
            metrics: StreamMetrics::new(&Registry::new()).expect("a new registry"),
        }
    }

    /// Returns the proxy's end of a new stream, and the agent's.
    pub(super) async fn open(&self) -> (TunnelStream, TunnelStream) {
        let tunnel = |(send, recv), budget| {
            TunnelStream::new(send, recv, StreamMeter::open(&self.metrics), budget)
        };
        let mut near = tunnel(self.pair.proxy.open_bi().await.expect("open"), &self.budget);
        near.write_u8(1).await.expect("open");
        let far = self.pair.agent.accept_bi().await.expect("open");
        let mut far = tunnel(far, &self.agent_budget);
        far.read_u8().await.expect("open");
        (near, far)
    }
}
