//! Allocations of a proxy and an agent, each on its own thread of this process, because the counter counts per thread.

use std::net::SocketAddr;
use std::thread::{self, JoinHandle};

use allocation_counter::AllocationInfo;
use anyhow::{Context as _, anyhow, ensure};
use mesh_harness::Result;
use mesh_harness::fleet::{agent_config, proxy_config, tcp_ingress};
use mesh_harness::pki::Pki;
use node::app::{self, Parts};
use node::config::NodeConfig;
use tokio::sync::{mpsc, oneshot};

use crate::cost::baseline::Measured;
use crate::cost::load::{self, Client};
use crate::cost::{BULK_BYTES, DIALS, MIB, MTU, WARM_UP_BYTES, WARM_UP_DIALS};

/// Number of idle streams.
const IDLE_STREAMS: u32 = 100;

/// Bytes that each of them has transferred in each direction before.
const IDLE_STREAM_BYTES: u64 = 1 << 20;

/// Size of the pieces of those transfers. quinn keeps a queue with room for the largest burst of packets that a
/// stream has received, so the size of that burst must not depend on chance.
const PIECE_BYTES: u64 = 32 << 10;

/// After larger bursts, that queue may hold this many more bytes per stream. On a busy machine, it holds about 5,200.
const BURST_QUEUE_BYTES_MAX: f64 = 5800.0;

/// A period in which allocations are counted.
struct Window {
    began: oneshot::Sender<()>,
    end: oneshot::Receiver<()>,
    counted: oneshot::Sender<AllocationInfo>,
}

/// A window that has begun.
struct Open {
    end: oneshot::Sender<()>,
    counted: oneshot::Receiver<AllocationInfo>,
}

/// A node on its own thread.
struct Hosted {
    quic: Option<SocketAddr>,
    ingress: Option<SocketAddr>,
    windows: mpsc::Sender<Window>,
    thread: JoinHandle<Result>,
}

impl Hosted {
    fn start(config: NodeConfig) -> Result<Self> {
        let (bound, addresses) = oneshot::channel();
        let (windows, mut asked) = mpsc::channel::<Window>(1);
        #[expect(clippy::disallowed_methods, reason = "the counter is one per thread")]
        let thread = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            let node =
                runtime.block_on(async { app::start(config.into(), Parts::current()).await })?;
            let quic = node.proxy().map(node::Proxy::quic_addr);
            let ingress = node
                .proxy()
                .and_then(|proxy| proxy.ingress_addrs().first().copied());
            let _ = bound.send((quic, ingress));
            while let Some(window) = runtime.block_on(asked.recv()) {
                let info = allocation_counter::measure(|| {
                    let _ = window.began.send(());
                    // A dropped sender ends the window, too.
                    let _ = runtime.block_on(window.end);
                });
                let _ = window.counted.send(info);
            }
            runtime.block_on(node.shutdown());
            Ok(())
        });
        match addresses.blocking_recv() {
            Ok((quic, ingress)) => Ok(Self {
                quic,
                ingress,
                windows,
                thread,
            }),
            Err(_) => Err(joined(thread).err().context("the node has ended")?),
        }
    }

    fn open(&self) -> Result<Open> {
        let (began, has_begun) = oneshot::channel();
        let (end, ends) = oneshot::channel();
        let (counted, count) = oneshot::channel();
        let window = Window {
            began,
            end: ends,
            counted,
        };
        self.windows
            .blocking_send(window)
            .map_err(|_| anyhow!("the node has ended"))?;
        has_begun.blocking_recv()?;
        Ok(Open {
            end,
            counted: count,
        })
    }

    fn stop(self) -> Result {
        drop(self.windows);
        joined(self.thread)
    }
}

fn joined(thread: JoinHandle<Result>) -> Result {
    thread.join().map_err(|_| anyhow!("a panic"))?
}

impl Open {
    fn close(self) -> Result<AllocationInfo> {
        let _ = self.end.send(());
        Ok(self.counted.blocking_recv()?)
    }
}

pub(crate) fn measure(measured: &mut Measured) -> Result {
    let service = load::service()?;
    let pki = Pki::new("test.example.com")?;
    let mut config = proxy_config(&pki, "proxy-1")?;
    config.common.quic.mtu_max = MTU;
    config.ingresses = vec![tcp_ingress("a1", &service.to_string())?];
    let proxy = Hosted::start(NodeConfig::Proxy(Box::new(config)))?;
    let quic = proxy.quic.context("a proxy has an address")?;
    let mut config = agent_config(&pki, "a1", &[quic], &[service.to_string()])?;
    config.common.quic.mtu_max = MTU;
    let agent = Hosted::start(NodeConfig::Agent(Box::new(config)))?;
    let entry = proxy.ingress.context("a proxy has an ingress")?;

    let mut count = |per: &str, units: f64, load: &mut dyn FnMut() -> Result| -> Result {
        let windows = [("proxy", proxy.open()?), ("agent", agent.open()?)];
        load()?;
        for (node, window) in windows {
            let info = window.close()?;
            for (what, total) in [
                ("allocations", info.count_total),
                ("bytes", info.bytes_total),
            ] {
                measured.add(
                    format!("{node}, {what} per {per}"),
                    total as f64 / units,
                    "",
                );
            }
        }
        Ok(())
    };
    let mut client = Client::connect(entry)?;
    let mib = (BULK_BYTES / MIB) as f64;
    client.down(WARM_UP_BYTES)?;
    count("MiB down", mib, &mut || client.down(BULK_BYTES))?;
    client.up(WARM_UP_BYTES)?;
    count("MiB up", mib, &mut || client.up(BULK_BYTES))?;
    load::dials(entry, WARM_UP_DIALS)?;
    count("dial", DIALS.into(), &mut || load::dials(entry, DIALS))?;

    let nodes = [("proxy", &proxy), ("agent", &agent)];
    let mut idle = Vec::new();
    let after_pieces = bytes_per_idle_stream(nodes, || {
        for _ in 0..IDLE_STREAMS {
            idle.push(Client::connect(entry)?);
        }
        transfer(&mut idle, PIECE_BYTES)
    })?;
    for (node, held) in after_pieces {
        measured.add(format!("{node}, bytes held by an idle stream"), held, "");
    }
    for (node, more) in bytes_per_idle_stream(nodes, || transfer(&mut idle, IDLE_STREAM_BYTES))? {
        ensure!(
            more <= BURST_QUEUE_BYTES_MAX,
            "{node}: an idle stream holds {more:.0} more bytes after large bursts than after small ones"
        );
    }
    drop(idle);
    agent.stop()?;
    proxy.stop()
}

/// Transfers [`IDLE_STREAM_BYTES`] over each stream in each direction, in pieces of this size.
fn transfer(clients: &mut [Client], piece_bytes: u64) -> Result {
    for client in &mut *clients {
        for _ in 0..IDLE_STREAM_BYTES / piece_bytes {
            client.down(piece_bytes)?;
            client.up(piece_bytes)?;
        }
    }
    // Another exchange ensures that the previous bytes of each stream are acknowledged.
    clients.iter_mut().try_for_each(|client| client.up(1))
}

/// Returns the bytes that each node allocates during `load` and still holds after it, divided by [`IDLE_STREAMS`].
fn bytes_per_idle_stream(
    nodes: [(&'static str, &Hosted); 2],
    load: impl FnOnce() -> Result,
) -> Result<Vec<(&'static str, f64)>> {
    let windows = nodes.map(|(name, node)| (name, node.open()));
    load()?;
    let mut held = Vec::new();
    for (name, window) in windows {
        let bytes = window?.close()?.bytes_current;
        held.push((name, bytes as f64 / f64::from(IDLE_STREAMS)));
    }
    Ok(held)
}
