//! The measured tunnels. A subject consists of two processes, one near the user and one near the service.
//!
//! To measure another tunnel, implement [`Subject`] in a file here, and add its name to `compare/peers.rs`.

pub(crate) mod agents;
pub(crate) mod cluster;
pub(crate) mod forward;
pub(crate) mod fronts;
pub(crate) mod frp;
pub(crate) mod haproxy;
pub(crate) mod nginx;
pub(crate) mod node;
pub(crate) mod rathole;
pub(crate) mod relay;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use mesh_harness::sim::Link;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::link::namespace::{ENTRY, FAR, NEAR};
use crate::link::udp::UdpLink;
use crate::loads::udp::Flow;
use crate::process::Process;
use crate::service::{MESSAGE_BYTES, Mode, Service};

/// The timeout for starting a tunnel.
pub(crate) const START_PATIENCE: Duration = Duration::from_secs(20);

/// The timeout for one attempt to use it.
const TRY_PATIENCE: Duration = Duration::from_secs(2);

/// A kind of tunnel.
pub(crate) trait Subject {
    /// The name in the tables.
    fn name(&self) -> &str;

    /// Starts the two processes, the near one first. No other subject uses `dir`.
    fn start(&self, place: &Place, dir: &Path) -> anyhow::Result<Tunnel>;
}

/// The addresses and network namespaces of a subject's processes.
#[derive(Debug)]
pub(crate) struct Place {
    /// The address at which users connect to the near process.
    pub(crate) entry: IpAddr,
    /// The address of the near process for the far one.
    pub(crate) near: IpAddr,
    /// The address of the far process for the near one.
    pub(crate) far: IpAddr,
    /// The address of the service for the far process.
    pub(crate) target: SocketAddr,
    /// Whether users and the service use UDP. Only `node` and rathole support it.
    pub(crate) is_udp: bool,
    /// The network namespaces of both processes, if any.
    pub(crate) namespaces: Option<[String; 2]>,
    /// A simulated link between the processes, for subjects that support one.
    pub(crate) udp_link: Option<Link>,
}

impl Place {
    /// Both processes on loopback.
    pub(crate) fn loopback(target: SocketAddr) -> Self {
        let loopback = Ipv4Addr::LOCALHOST.into();
        Self {
            entry: loopback,
            near: loopback,
            far: loopback,
            target,
            is_udp: false,
            namespaces: None,
            udp_link: None,
        }
    }

    /// Adds a simulated link, for subjects that support one.
    pub(crate) fn over(mut self, link: Link) -> Self {
        self.udp_link = Some(link);
        self
    }

    /// Replaces the target with a UDP port of the service.
    pub(crate) fn udp(mut self, service: &Service) -> anyhow::Result<Self> {
        self.target = service.listen_udp(self.target.ip())?;
        self.is_udp = true;
        Ok(self)
    }

    /// Each process in its own namespace, at one end of a link.
    pub(crate) fn apart(target: SocketAddr, namespaces: [String; 2]) -> Self {
        Self {
            entry: ENTRY.into(),
            near: NEAR.into(),
            far: FAR.into(),
            target,
            is_udp: false,
            namespaces: Some(namespaces),
            udp_link: None,
        }
    }

    /// Returns a port that is free for TCP and UDP.
    pub(crate) fn port(&self) -> anyhow::Result<u16> {
        if self.namespaces.is_some() {
            // Only subjects use the ports of a namespace.
            static USED: AtomicU16 = AtomicU16::new(0);
            return Ok(20_000 + USED.fetch_add(1, Ordering::Relaxed) % 10_000);
        }
        for _ in 0..100 {
            let port = TcpListener::bind((self.entry, 0))?.local_addr()?.port();
            if std::net::UdpSocket::bind((self.entry, port)).is_ok() {
                return Ok(port);
            }
        }
        bail!("no free port")
    }

    /// A command that runs at the near process's place.
    pub(crate) fn near_command(&self, program: &Path) -> Command {
        self.command(0, program)
    }

    /// A command that runs at the far process's place.
    pub(crate) fn far_command(&self, program: &Path) -> Command {
        self.command(1, program)
    }

    fn command(&self, side: usize, program: &Path) -> Command {
        match &self.namespaces {
            None => Command::new(program),
            Some(namespaces) => {
                // `ip` replaces itself with the program, so the measured process is the started one.
                let mut command = Command::new("ip");
                command
                    .args(["netns", "exec", &namespaces[side]])
                    .arg(program);
                command
            }
        }
    }
}

/// The processes of a subject.
#[derive(Debug)]
pub(crate) struct Tunnel {
    /// The address for users.
    pub(crate) entry: SocketAddr,
    /// The process near the user, and the one near the service.
    pub(crate) processes: [Process; 2],
    /// The simulated link between the processes, if any.
    pub(crate) _link: Option<UdpLink>,
}

/// A running tunnel that forwards to the service.
#[derive(Debug)]
pub(crate) struct Running {
    tunnel: Tunnel,
    // Declared last, so that it is dropped after the processes that write to it.
    dir: TempDir,
}

impl Running {
    /// Starts a subject, and waits until it forwards data.
    pub(crate) async fn start(subject: &dyn Subject, place: &Place) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-benches-").tempdir()?;
        let mut tunnel = subject
            .start(place, dir.path())
            .with_context(|| format!("cannot start {}", subject.name()))?;
        let started = Instant::now();
        loop {
            let tried = tokio::time::timeout(TRY_PATIENCE, echo(place, tunnel.entry)).await;
            if matches!(tried, Ok(Ok(()))) {
                break;
            }
            for process in &mut tunnel.processes {
                process.must_run().context(subject.name().to_owned())?;
            }
            if started.elapsed() > START_PATIENCE {
                let [near, far] = &tunnel.processes;
                bail!(
                    "{} does not forward data:\n{}\n{}",
                    subject.name(),
                    near.log(),
                    far.log()
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(Self { tunnel, dir })
    }

    pub(crate) fn entry(&self) -> SocketAddr {
        self.tunnel.entry
    }

    /// The ids of the processes near the user and near the service.
    pub(crate) fn pids(&self) -> [u32; 2] {
        let [near, far] = &self.tunnel.processes;
        [near.id(), far.id()]
    }

    /// Adds context to a failed measurement, and reports a process that has ended as its cause.
    pub(crate) fn explain<T>(
        &mut self,
        measured: anyhow::Result<T>,
        subject: &str,
        load: &str,
    ) -> anyhow::Result<T> {
        let measured = measured.with_context(|| format!("{subject}, {load}"));
        if measured.is_err() {
            for process in &mut self.tunnel.processes {
                process.must_run().context(subject.to_owned())?;
            }
        }
        measured
    }
}

async fn echo(place: &Place, entry: SocketAddr) -> anyhow::Result<()> {
    if place.is_udp {
        return Flow::open(entry, MESSAGE_BYTES).await.map(drop);
    }
    let mut socket = TcpStream::connect(entry).await?;
    socket.write_u8(Mode::Echo as u8).await?;
    socket.read_u8().await?;
    Ok(())
}
