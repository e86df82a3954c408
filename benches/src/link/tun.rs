//! A link between two network namespaces: a pair of TUN devices, whose packets this process forwards. Needs root.
//!
//! ```text
//!  this namespace ──veth── near ══TUN═[ wire ]═TUN══ far ──veth── this namespace
//! ```

use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use mesh_harness::sim::Link;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio_tun::Tun;

use super::namespace::{FAR, NEAR, Namespace};
use super::timer::{Resolution, Timer};
use super::{Wire, WireCounts};
use crate::machine::Machine;
use crate::process::{own_thread_cpu, run};

/// The maximum size of an IP packet on the link, in bytes.
pub(crate) const MTU: usize = 1500;

/// The most packets that are read from a device before others are delivered.
const BATCH_PACKETS: usize = 64;

/// Two namespaces and the link between them. Dropping it deletes both.
#[derive(Debug)]
pub(crate) struct TunLink {
    namespaces: [Namespace; 2],
    runtime: Option<Runtime>,
    shared: Arc<Shared>,
}

/// What both directions of a link have in common.
#[derive(Debug)]
struct Shared {
    link: Mutex<Link>,
    /// The counts of each direction.
    counts: Mutex<[WireCounts; 2]>,
}

impl TunLink {
    /// Creates the link. `congestion` is the congestion control of TCP connections over it.
    pub(crate) fn new(link: Link, congestion: &str) -> anyhow::Result<Self> {
        Self::with_resolution(link, congestion, Resolution::Coarse)
    }

    /// Creates the link with a given resolution of its timers.
    pub(crate) fn with_resolution(
        link: Link,
        congestion: &str,
        resolution: Resolution,
    ) -> anyhow::Result<Self> {
        let shared = Arc::new(Shared {
            link: Mutex::new(link),
            counts: Mutex::default(),
        });
        let namespaces = Namespace::pair()?;
        let [near, far] = &namespaces;
        // One thread is sufficient for 45,000 packets per second in each direction.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        {
            let _runtime = runtime.enter();
            let [a, b] = [
                near.tun(NEAR, FAR, congestion)?,
                far.tun(FAR, NEAR, congestion)?,
            ];
            let (a, b) = (Arc::new(a), Arc::new(b));
            let epoch = Instant::now();
            for (direction, (from, to)) in [(a.clone(), b.clone()), (b, a)].into_iter().enumerate()
            {
                let timer = Timer::new(resolution, epoch)?;
                let shared = shared.clone();
                runtime.spawn(async move {
                    if let Err(error) = forward(&from, &to, timer, direction, &shared).await {
                        eprintln!("the link has failed: {error}");
                    }
                });
            }
        }
        Ok(Self {
            namespaces,
            runtime: Some(runtime),
            shared,
        })
    }

    /// Changes the link for all further packets.
    pub(crate) fn set(&self, link: Link) {
        *self.shared.link.lock() = link;
    }

    /// The packets of both directions so far.
    pub(crate) fn counts(&self) -> WireCounts {
        let [a, b] = *self.shared.counts.lock();
        WireCounts {
            sent_bytes: a.sent_bytes + b.sent_bytes,
            queue_drops: a.queue_drops + b.queue_drops,
            delivered: a.delivered + b.delivered,
            late: a.late + b.late,
            refused: a.refused + b.refused,
        }
    }

    /// The names of the TUN devices in both namespaces.
    pub(super) fn devices(&self) -> [String; 2] {
        self.namespaces.each_ref().map(Namespace::tun_name)
    }

    /// Sets the congestion control of new TCP connections over the link.
    pub(crate) fn set_congestion(&self, congestion: &str) -> anyhow::Result<()> {
        let [near, far] = &self.namespaces;
        near.route(NEAR, FAR, congestion)?;
        far.route(FAR, NEAR, congestion)
    }

    /// Whether this process can create such a link.
    pub(crate) fn is_possible() -> bool {
        Machine::is_root() && std::path::Path::new("/dev/net/tun").exists()
    }

    /// How long the link's thread has worked so far, including its waits for a CPU.
    pub(super) fn busy(&self) -> Duration {
        let runtime = self.runtime.as_ref();
        runtime.map_or(Duration::ZERO, |runtime| {
            runtime.metrics().worker_total_busy_duration(0)
        })
    }

    /// The CPU time of the link's thread so far, including the kernel's work on the packets that it delivers.
    pub(crate) async fn cpu(&self) -> anyhow::Result<Duration> {
        let runtime = self.runtime.as_ref().context("the link has stopped")?;
        runtime.spawn(async { own_thread_cpu() }).await?
    }

    /// The names of both namespaces.
    pub(crate) fn namespaces(&self) -> [String; 2] {
        [&self.namespaces[0], &self.namespaces[1]].map(|namespace| namespace.name.clone())
    }
}

impl Drop for TunLink {
    fn drop(&mut self) {
        // A runtime must not be dropped inside another one.
        if let Some(runtime) = self.runtime.take() {
            let _ = thread::spawn(move || drop(runtime)).join();
        }
    }
}

/// Forwards the packets of one direction.
async fn forward(
    from: &Tun,
    to: &Tun,
    mut timer: Timer,
    direction: usize,
    shared: &Shared,
) -> std::io::Result<()> {
    let mut wire = Wire::new(direction as u64 + 1);
    let mut packet = [0; MTU];
    loop {
        tokio::select! {
            biased;
            expired = timer.wait(wire.next_at()) => {
                expired?;
                while let Some(packet) = wire.pop(Instant::now()) {
                    wire.counts.refused += u64::from(to.try_send(&packet).is_err());
                }
            }
            received = from.recv(&mut packet) => {
                let link = shared.link.lock();
                wire.push(&link, Instant::now(), &packet[..received?]);
                // A turn of this loop for each packet would cost more than the packet.
                for _ in 1..BATCH_PACKETS {
                    let Ok(bytes) = from.try_recv(&mut packet) else { break };
                    wire.push(&link, Instant::now(), &packet[..bytes]);
                }
            }
        }
        shared.counts.lock()[direction] = wire.counts;
    }
}

impl Namespace {
    /// Creates a TUN device in the namespace. This process reads and writes its packets.
    fn tun(&self, address: Ipv4Addr, peer: Ipv4Addr, congestion: &str) -> anyhow::Result<Tun> {
        let name = self.tun_name();
        let tun = Tun::builder()
            .name(&name)
            .mtu(i32::try_from(MTU)?)
            .build()
            .context("a TUN device")?
            .pop()
            .context("no TUN device")?;
        run(Command::new("ip").args(["link", "set", &name, "netns", &self.name]))?;
        let (from, to) = (address.to_string(), peer.to_string());
        self.ip(&["addr", "add", &from, "peer", &to, "dev", &name])?;
        self.ip(&["link", "set", &name, "mtu", &MTU.to_string()])?;
        self.ip(&["link", "set", &name, "txqueuelen", "10000", "up"])?;
        self.route(address, peer, congestion)?;
        Ok(tun)
    }

    /// Sets the route to the other end.
    fn route(&self, address: Ipv4Addr, peer: Ipv4Addr, congestion: &str) -> anyhow::Result<()> {
        let (address, peer) = (address.to_string(), peer.to_string());
        let name = self.tun_name();
        self.ip(&[
            "route", "replace", &peer, "dev", &name, "src", &address, "congctl", congestion,
        ])
    }

    fn tun_name(&self) -> String {
        format!("mb{}t{}", std::process::id(), self.number)
    }
}
