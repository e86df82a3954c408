//! A proxy, and many agents of the library in one process.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use certs::{Authority, Credentials, Issued, Kind, Request, Validity};
use clap::Args;
use mesh_proto::allow::AllowRule;
use node::app::{self, Parts};
use node::config::{AgentConfig, Settings, TransportMode};

use super::Place;
use super::node::{PROXY_TLS, certificates};
use crate::process::Process;

/// The number of agents that connect concurrently.
const AT_ONCE: usize = 32;

/// The output after all agents have connected.
const READY: &str = "all connected";

/// The timeout for starting the proxy, and for connecting each thousand agents.
const PATIENCE: Duration = Duration::from_secs(180);

/// Arguments of the process with the agents.
#[derive(Debug, Args)]
pub(crate) struct AgentsArgs {
    #[arg(long)]
    count: usize,
    /// The number in the name of the first agent.
    #[arg(long, default_value_t = 0)]
    first: usize,
    #[arg(long, required = true)]
    proxy: Vec<String>,
    #[arg(long)]
    allow: Vec<AllowRule>,
    #[arg(long)]
    websocket: bool,
}

/// Runs the agents until the process is killed. The working directory must contain their authority.
pub(crate) fn serve(args: &AgentsArgs) -> anyhow::Result<()> {
    let authority = Authority::load(Path::new("."))?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut agents = Vec::new();
        while agents.len() < args.count {
            let first = agents.len();
            for number in first..args.count.min(first + AT_ONCE) {
                let credentials = credentials(&authority, &agent_name(args.first + number))?;
                let mut config = AgentConfig::new(Arc::new(credentials), args.proxy.clone());
                config.allow = args.allow.iter().cloned().collect();
                let mut settings = Settings::from(config);
                if args.websocket {
                    settings.set_transport_mode(TransportMode::WebSocket);
                }
                let node = app::start(settings, Parts::current()).await?;
                agents.extend(node.agent().cloned());
            }
            for agent in &agents[first..] {
                agent
                    .connected()
                    .wait_for(|connected| *connected > 0)
                    .await?;
            }
        }
        println!("{READY}");
        std::future::pending().await
    })
}

pub(crate) fn agent_name(number: usize) -> String {
    format!("idle-{number}")
}

/// Issues a certificate and a key for an agent.
pub(crate) fn issue(authority: &Authority, name: &str) -> anyhow::Result<Issued> {
    let request = Request::new(Kind::Agent, name.parse()?, Validity::days(1)?);
    Ok(authority.issue(&request)?)
}

/// Issues credentials for an agent.
pub(crate) fn credentials(authority: &Authority, name: &str) -> anyhow::Result<Credentials> {
    let issued = issue(authority, name)?;
    Ok(Credentials::from_pem(
        authority.ca_pem().as_bytes(),
        issued.cert_pem.as_bytes(),
        issued.key_pem.as_bytes(),
    )?)
}

/// A proxy, to which agents can be added.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub(crate) proxy: Process,
    /// Whether the agents connect over WebSocket.
    pub(crate) is_websocket: bool,
    quic: SocketAddr,
    agents: Option<Process>,
    // Declared last, so that it is dropped after the processes that write to it.
    dir: tempfile::TempDir,
}

impl Fleet {
    /// Starts a proxy with one thread, so that its memory and its load do not depend on the machine's cores.
    pub(crate) async fn start(binary: &Path, more: &str) -> anyhow::Result<Self> {
        Self::start_with(binary, 1, more).await
    }

    /// Returns a free address on loopback.
    pub(crate) fn free_port() -> anyhow::Result<SocketAddr> {
        // The target is not used.
        let place = Place::loopback((Ipv4Addr::LOCALHOST, 1).into());
        Ok(SocketAddr::new(place.near, place.port()?))
    }

    /// Starts the proxy. `more` is added to its config.
    pub(crate) async fn start_with(binary: &Path, shards: u32, more: &str) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-benches-").tempdir()?;
        certificates(dir.path())?;
        let quic = Self::free_port()?;
        fs::write(
            dir.path().join("proxy.toml"),
            format!(
                "role = \"proxy\"\n{PROXY_TLS}[quic]\nlisten = \"{quic}\"\nshards = {shards}\n{more}"
            ),
        )?;
        let mut command = Command::new(binary);
        command.args(["--config", "proxy.toml"]);
        let mut proxy = Process::start(command, dir.path(), "proxy")?;
        proxy.logged("proxy started", PATIENCE).await?;
        Ok(Self {
            proxy,
            is_websocket: false,
            quic,
            agents: None,
            dir,
        })
    }

    /// Connects this number of agents. Returns how long it took.
    pub(crate) async fn connect(&mut self, count: usize) -> anyhow::Result<Duration> {
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args(["agents", "--count", &count.to_string()])
            .args(["--proxy", &self.quic.to_string()])
            .args(self.is_websocket.then_some("--websocket"));
        let started = Instant::now();
        let patience = PATIENCE * u32::try_from(count.div_ceil(1_000))?;
        let agents = self
            .agents
            .insert(Process::start(command, self.dir.path(), "agents")?);
        while !agents.log().contains(READY) {
            agents.must_run()?;
            self.proxy.must_run()?;
            if started.elapsed() > patience {
                bail!("the agents did not connect in time:\n{}", agents.log());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(started.elapsed())
    }

    /// The address of the proxy for agents.
    pub(crate) fn quic(&self) -> SocketAddr {
        self.quic
    }

    /// The directory with the certificates, including those of an agent `a1`.
    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The id of the process with the agents.
    pub(crate) fn agents(&self) -> anyhow::Result<u32> {
        Ok(self.agents.as_ref().context("no agents")?.id())
    }
}
