//! UDP ports on which flows begin: those of ingresses, forwards and developer sessions.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use mesh_io::net::{FlowSocket, UdpPath};
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use mesh_proto::flow::{
    BurstBudget, FlowActivity, FlowTable, IDLE_TIMEOUT, PacketQueue, REFUSED_PAUSE,
};
use mesh_proto::refusal::Reason;
use mesh_proto::time::Time;
use mesh_proto::wire::EARLY_BYTES_MAX;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Activity, FlowEnd, FlowError, Turn, relay};
use crate::observe::metrics::{FlowMetrics, GaugeGuard};

/// The most flows that are dialled at one time. Others wait, so that a flood leaves streams for TCP.
const DIALS_MAX: usize = 256;

/// The most flows that a new one replaces. With more than one, a large table shrinks.
const REPLACED_BY_FLOW: usize = 2;

/// The most flows that end after a refusal as `overloaded`, so that the next dials find room.
const REPLACED_BY_REFUSAL: usize = 32;

/// The shortest time between two such reliefs, each of which visits all ports.
const RELIEF_INTERVAL: Duration = Duration::from_millis(100);

/// The pause after a failed receive.
const RECEIVE_PAUSE: Duration = Duration::from_millis(10);

/// Where the flows of a port lead.
pub trait FlowOrigin: Send + Sync + 'static {
    /// Whether a new client may begin a flow. It is called for each packet of a rejected one.
    fn admits(&self, _: UdpPath) -> bool {
        true
    }

    /// The time without packets after which a new flow ends.
    fn idle_timeout(&self) -> Duration {
        IDLE_TIMEOUT
    }

    /// Dials a flow and sends its `first` packet. It reports a refusal itself.
    fn dial(
        &self,
        path: UdpPath,
        first: Option<&[u8]>,
    ) -> impl Future<Output = Result<Box<dyn FlowEnd>, Reason>> + Send;

    /// Reports a packet that the limit of flows has refused (`overloaded`), or a flow that its target has refused. A
    /// flood calls it for each packet.
    fn refused(&self, path: UdpPath, reason: Reason, message: &str);
}

/// All UDP ports of a proxy, or of a user's client. Their flows share its connections.
#[derive(Debug)]
pub struct NodePorts {
    metrics: Arc<FlowMetrics>,
    all: Mutex<Vec<Weak<FlowPorts>>>,
    reliefs: Mutex<Throttle>,
}

/// The flows of the ports that share a limit.
#[derive(Debug)]
pub struct FlowPorts {
    table: Mutex<FlowTable<UdpPath, Arc<Client>>>,
    node: Arc<NodePorts>,
    dials: Semaphore,
    /// For the packets that wait for a dial.
    bursts: BurstBudget,
    start: Instant,
    /// Counts the flows in the table.
    gauge: Option<IntGauge>,
    /// The name of the setting that limits the flows.
    limit: String,
}

/// The state that a port shares with the task of a flow.
#[derive(Debug)]
struct Client {
    inbox: Mutex<Inbox>,
    activity: Activity,
    replaced: Notify,
    _counted: Option<GaugeGuard>,
}

#[derive(Debug, Default)]
struct Inbox {
    packets: PacketQueue,
    reader: Option<Waker>,
    is_refused: bool,
}

impl NodePorts {
    pub fn new(metrics: Arc<FlowMetrics>) -> Arc<Self> {
        Arc::new(Self {
            metrics,
            all: Mutex::default(),
            reliefs: Mutex::new(Throttle::every(RELIEF_INTERVAL)),
        })
    }

    /// Adds ports that share the limit `flows_max`. `limit` is the name of its setting, for refusals.
    pub fn add(
        self: &Arc<Self>,
        flows_max: usize,
        limit: &str,
        gauge: Option<IntGauge>,
    ) -> Arc<FlowPorts> {
        let ports = Arc::new(FlowPorts {
            node: self.clone(),
            table: Mutex::new(FlowTable::new(flows_max)),
            dials: Semaphore::new(DIALS_MAX),
            bursts: BurstBudget::default(),
            start: Instant::now(),
            gauge,
            limit: limit.to_owned(),
        });
        let mut all = self.all.lock();
        if all.len() == all.capacity() {
            all.retain(|ports| ports.strong_count() > 0);
        }
        all.push(Arc::downgrade(&ports));
        ports
    }

    /// Makes room after a dial was refused as `overloaded`. The flows of any port can have filled the connection.
    fn relieve(&self) {
        if !self.reliefs.lock().should_report(()) {
            return;
        }
        let all: Vec<_> = self.all.lock().iter().filter_map(Weak::upgrade).collect();
        for ports in all {
            let (mut table, now) = (ports.table.lock(), ports.now());
            table.relieve(now);
            replace_flows(&mut table, now, REPLACED_BY_REFUSAL);
        }
    }
}

impl FlowPorts {
    /// Changes the limit for new flows.
    pub fn set_flows_max(&self, flows_max: usize) {
        self.table.lock().set_flows_max(flows_max);
    }

    fn now(&self) -> Time {
        Time::since_start(self.start.elapsed())
    }

    /// Serves a port. After `leaving`, it begins no flows, ends quiet ones, and returns after the last. Dropping the
    /// future ends all flows.
    pub async fn serve<O: FlowOrigin>(
        self: Arc<Self>,
        socket: Arc<dyn FlowSocket>,
        origin: O,
        leaving: CancellationToken,
    ) {
        let port = Arc::new(Port {
            ports: self,
            socket,
            origin,
            leaving,
        });
        let (mut flows, mut turn) = (Tasks::new("UDP flow"), Turn::default());
        loop {
            let received = tokio::select! {
                biased;
                () = port.leaving.cancelled(), if flows.is_empty() => return,
                () = flows.reap() => continue,
                received = poll_fn(|cx| port.socket.poll_recv(cx)) => received,
            };
            let Ok((packet, path)) = received else {
                tokio::time::sleep(RECEIVE_PAUSE).await;
                continue;
            };
            let must_yield = turn.is_over_with(&packet);
            port.deliver(packet, path, &mut flows);
            if must_yield {
                turn = Turn::default();
                tokio::task::yield_now().await;
            }
        }
    }
}

fn replace_flows(table: &mut FlowTable<UdpPath, Arc<Client>>, now: Time, flows_max: usize) {
    let take = || table.take_replaceable(now, |client| *client.activity.state.lock());
    for client in std::iter::from_fn(take).take(flows_max) {
        client.replaced.notify_one();
    }
}

struct Port<O> {
    ports: Arc<FlowPorts>,
    socket: Arc<dyn FlowSocket>,
    origin: O,
    leaving: CancellationToken,
}

impl<O: FlowOrigin> Port<O> {
    fn deliver(self: &Arc<Self>, packet: Bytes, path: UdpPath, flows: &mut Tasks) {
        let known = self.ports.table.lock().get(&path).cloned();
        let dropped = match known.or_else(|| self.begin(path, flows)) {
            Some(client) => client.push(packet, &self.ports),
            None => 1,
        };
        if dropped > 0 {
            self.ports.node.metrics.to_target.dropped.inc_by(dropped);
        }
    }

    fn begin(self: &Arc<Self>, path: UdpPath, flows: &mut Tasks) -> Option<Arc<Client>> {
        if self.leaving.is_cancelled() || !self.origin.admits(path) {
            return None;
        }
        let ports = &self.ports;
        let now = ports.now();
        let mut table = ports.table.lock();
        replace_flows(&mut table, now, REPLACED_BY_FLOW);
        let client = table.insert_with(now, path, || Client::new(ports));
        let (client, flows_max) = (client.cloned(), table.flows_max());
        drop(table);
        let Some(client) = client else {
            let limit = &ports.limit;
            let message = format!("{flows_max} UDP flows are open, which is the limit of {limit}");
            self.origin.refused(path, Reason::Overloaded, &message);
            return None;
        };
        let end = ClientEnd {
            port: self.clone(),
            client: client.clone(),
            path,
        };
        flows.spawn(end.serve());
        Some(client)
    }
}

impl Client {
    fn new(ports: &FlowPorts) -> Arc<Self> {
        Arc::new(Self {
            inbox: Mutex::default(),
            activity: Activity::new(ports.start),
            replaced: Notify::new(),
            _counted: ports.gauge.as_ref().map(GaugeGuard::new),
        })
    }

    /// Queues a packet, and returns the number of dropped ones.
    fn push(&self, packet: Bytes, ports: &FlowPorts) -> u64 {
        let mut inbox = self.inbox.lock();
        if inbox.is_refused {
            return 1;
        }
        if let Some(reader) = inbox.reader.take() {
            reader.wake();
        }
        inbox.packets.push(packet, &ports.bursts, || ports.now())
    }

    fn poll_packet(&self, cx: &Context<'_>) -> Poll<Bytes> {
        let mut inbox = self.inbox.lock();
        inbox.packets.pop().map_or_else(
            || {
                inbox.reader = Some(cx.waker().clone());
                Poll::Pending
            },
            Poll::Ready,
        )
    }
}

/// The client's end of a flow. Dropping it removes the flow from the table.
struct ClientEnd<O> {
    port: Arc<Port<O>>,
    client: Arc<Client>,
    path: UdpPath,
}

impl<O: FlowOrigin> ClientEnd<O> {
    async fn serve(mut self) {
        let (port, client) = (self.port.clone(), self.client.clone());
        let target = tokio::select! {
            biased;
            // Boxed, so that an open flow does not keep its state.
            target = Box::pin(self.dial()) => target,
            () = client.replaced.notified() => return,
        };
        if let Some(mut target) = target {
            let activity = &client.activity;
            let end = pin!(async {
                tokio::select! {
                    biased;
                    () = activity.quiet_for(port.origin.idle_timeout()) => {}
                    () = activity.quiet_after(port.leaving.cancelled()) => {}
                    () = client.replaced.notified() => {}
                }
            });
            match relay(
                &mut self,
                &mut *target,
                &port.ports.node.metrics,
                activity,
                end,
            )
            .await
            {
                Err(error @ FlowError::Refused) => {
                    port.origin
                        .refused(self.path, Reason::Refused, &error.to_string());
                }
                // The next packet dials again.
                Ok(()) | Err(FlowError::Stream(_)) => return,
            }
        }
        self.refuse_packets();
        tokio::time::sleep(REFUSED_PAUSE).await;
    }

    async fn dial(&self) -> Option<Box<dyn FlowEnd>> {
        let ports = &self.port.ports;
        let first = poll_fn(|cx| self.client.poll_packet(cx)).await;
        let _permit = ports.dials.acquire().await.ok()?;
        let is_early = first.len() + size_of::<u16>() <= EARLY_BYTES_MAX;
        let dialled = self
            .port
            .origin
            .dial(self.path, is_early.then_some(&first))
            .await;
        let counters = &ports.node.metrics.to_target;
        let Ok(mut target) = dialled else {
            if matches!(dialled, Err(Reason::Overloaded)) {
                ports.node.relieve();
            }
            counters.dropped.inc();
            return None;
        };
        self.client.activity.record(FlowActivity::dialled);
        if is_early || target.send(&first) == 0 {
            counters.passed.inc();
        } else {
            counters.dropped.inc();
        }
        Some(target)
    }
}

impl<O> ClientEnd<O> {
    /// Drops the waiting packets, and those that follow.
    fn refuse_packets(&self) {
        let mut inbox = self.client.inbox.lock();
        inbox.is_refused = true;
        let waiting = std::mem::take(&mut inbox.packets).len();
        self.port
            .ports
            .node
            .metrics
            .to_target
            .dropped
            .inc_by(waiting as u64);
    }
}

impl<O: FlowOrigin> FlowEnd for ClientEnd<O> {
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, FlowError>> {
        self.client.poll_packet(cx).map(|packet| Ok(Some(packet)))
    }

    fn send(&mut self, packet: &[u8]) -> u64 {
        u64::from(self.port.socket.send(packet, Some(&self.path)).is_err())
    }
}

impl<O> Drop for ClientEnd<O> {
    fn drop(&mut self) {
        let mut table = self.port.ports.table.lock();
        // A later flow of the client has the entry if this one was replaced.
        if table
            .get(&self.path)
            .is_some_and(|known| Arc::ptr_eq(known, &self.client))
        {
            table.remove(&self.path);
        }
        drop(table);
        self.refuse_packets();
    }
}
