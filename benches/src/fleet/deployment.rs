//! The processes of a fleet: three proxies, and agents that connect to two of them.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Authority;
use mesh_harness::binary::metrics;
use mesh_harness::http;
use mesh_harness::probe::eventually;
use nix::sys::signal::Signal;
use node::admin_api::Agents;
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::process::Process;
use crate::subjects::agents::{agent_name, issue};
use crate::subjects::cluster::{PROXIES, addresses, create_cluster, quic_addresses, start_proxy};
use crate::subjects::node::node_command;

/// The connections of each agent.
const CONNECTIONS: usize = 2;

/// The most agents that are processes of their own. Each needs some MiB of memory.
const PROCESSES_MAX: usize = 1_000;

/// How many agents of a larger fleet share a process. Each connection has a socket, and open files are limited.
const AGENTS_PER_PROCESS: usize = 2_500;

/// The timeout for all agents to connect, and for a proxy to drain.
const PATIENCE: Duration = Duration::from_secs(600);

/// The pause between two checks of the proxies.
const POLL: Duration = Duration::from_millis(200);

/// The pause between two lists of all agents, which cost the proxy much more than a check.
const LIST_POLL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Deployment {
    pub(super) agent_count: usize,
    /// The web server that all agents allow.
    pub(super) target: SocketAddr,
    /// The proxies that run.
    proxies: [Option<Process>; PROXIES],
    suspended: Vec<Process>,
    agents: Vec<Process>,
    /// The ingresses of the proxies that are ready, as an ideal load balancer would know them.
    ready: watch::Sender<Vec<SocketAddr>>,
    // Declared last, so that it is dropped after the processes that write to it.
    dir: TempDir,
}

impl Deployment {
    /// Starts all processes, and waits until the agents have connected. The caller must be in a private network
    /// namespace.
    pub(super) async fn start(agent_count: usize, target: SocketAddr) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-benches-").tempdir()?;
        create_cluster(dir.path(), "fleet.example.com")?;
        let mut deployment = Self {
            agent_count,
            target,
            proxies: Default::default(),
            suspended: Vec::new(),
            agents: Vec::new(),
            ready: watch::Sender::default(),
            dir,
        };
        deployment.start_proxies().await?;

        let dir = deployment.dir.path();
        deployment.agents = if agent_count <= PROCESSES_MAX {
            start_agent_processes(dir, agent_count, target)?
        } else {
            start_library_agents(dir, agent_count, target)?
        };
        deployment.recover().await?;
        Ok(deployment)
    }

    /// Starts the proxies that do not run, and waits until they are ready.
    pub(super) async fn start_proxies(&mut self) -> anyhow::Result<()> {
        let dir = self.dir.path();
        for (index, slot) in self.proxies.iter_mut().enumerate() {
            if slot.is_none() {
                let config = proxy_config(index);
                *slot = Some(start_proxy(dir, index, &config)?);
            }
        }
        for (index, proxy) in self.running() {
            let ready = eventually("a ready proxy", || async move {
                let response = http::get(addresses(index).admin, "/readyz").await?;
                ensure!(response.status == 200, "{}", response.text());
                Ok(())
            });
            ready.await.with_context(|| proxy.log())?;
        }
        self.update_balancer();
        Ok(())
    }

    pub(super) fn kill_proxies(&mut self) {
        self.ready.send_replace(Vec::new());
        self.proxies = Default::default();
    }

    /// Sends SIGTERM to a proxy, and waits until it has exited.
    pub(super) async fn drain(&mut self, index: usize) -> anyhow::Result<()> {
        let mut proxy = self.take_proxy(index)?;
        proxy.signal(Signal::SIGTERM)?;
        let began = Instant::now();
        loop {
            if let Some(status) = proxy.exit_status()? {
                ensure!(status.success(), "the drain has failed ({status})");
                return Ok(());
            }
            ensure!(began.elapsed() < PATIENCE, "the drain does not end");
            sleep(POLL).await;
        }
    }

    /// Stops a proxy. Unlike a killed process, it keeps its sockets, so its peers receive no error.
    pub(super) fn suspend(&mut self, index: usize) -> anyhow::Result<()> {
        let proxy = self.take_proxy(index)?;
        proxy.signal(Signal::SIGSTOP)?;
        self.suspended.push(proxy);
        Ok(())
    }

    /// Waits until each agent has at least one connection, and returns that time.
    pub(super) async fn all_reachable(&mut self) -> anyhow::Result<Instant> {
        let began = self.wait_for_connections(self.agent_count).await?;
        loop {
            let listed_at = Instant::now();
            let count = connected_agents().await?;
            if count >= self.agent_count {
                return Ok(listed_at);
            }
            ensure!(
                began.elapsed() < PATIENCE,
                "only {count} agents are connected after {PATIENCE:?}"
            );
            sleep(LIST_POLL).await;
        }
    }

    /// Waits until the running proxies have the connections of all agents, and returns that time.
    pub(super) async fn recover(&mut self) -> anyhow::Result<Instant> {
        self.wait_for_connections(CONNECTIONS * self.agent_count)
            .await
    }

    async fn wait_for_connections(&mut self, wanted: usize) -> anyhow::Result<Instant> {
        let began = Instant::now();
        loop {
            for process in self.proxies.iter_mut().flatten().chain(&mut self.agents) {
                process.must_run()?;
            }
            let shares = self.shares().await?;
            let connections: usize = shares.iter().map(|(_, connections)| connections).sum();
            if connections >= wanted {
                return Ok(Instant::now());
            }
            ensure!(
                began.elapsed() < PATIENCE,
                "the proxies have only {connections} connections after {PATIENCE:?}"
            );
            sleep(POLL).await;
        }
    }

    /// Returns the process id of each running proxy, and the number of its agents.
    pub(super) async fn shares(&self) -> anyhow::Result<Vec<(u32, usize)>> {
        let mut shares = Vec::new();
        for (index, proxy) in self.running() {
            let metrics = metrics(addresses(index).admin).await?;
            shares.push((proxy.id(), metrics.sum("mesh_proxy_agents") as usize));
        }
        Ok(shares)
    }

    pub(super) fn balancer(&self) -> watch::Receiver<Vec<SocketAddr>> {
        self.ready.subscribe()
    }

    pub(super) fn proxy_processes(&self) -> Vec<u32> {
        self.running().map(|(_, proxy)| proxy.id()).collect()
    }

    /// Returns the process id of each agent, or none if the agents share processes.
    pub(super) fn agent_processes(&self) -> Vec<u32> {
        if self.agent_count > PROCESSES_MAX {
            return Vec::new();
        }
        self.agents.iter().map(Process::id).collect()
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Process)> {
        let slots = self.proxies.iter().enumerate();
        slots.filter_map(|(index, slot)| Some((index, slot.as_ref()?)))
    }

    /// Removes a proxy from the running ones, and from the load balancer.
    fn take_proxy(&mut self, index: usize) -> anyhow::Result<Process> {
        let proxy = self.proxies[index].take();
        self.update_balancer();
        proxy.context("the proxy does not run")
    }

    fn update_balancer(&self) {
        let ingresses = self.running().map(|(index, _)| addresses(index).http);
        self.ready.send_replace(ingresses.collect());
    }
}

/// Returns the number of agents that are connected to any proxy, as the first proxy lists them.
async fn connected_agents() -> anyhow::Result<usize> {
    const FIRST_PAGE: &str = "/api/v1/agents?state=connected&limit=10000";
    let mut path = FIRST_PAGE.to_owned();
    let mut count = 0;
    loop {
        let response = http::get(addresses(0).admin, &path).await?;
        ensure!(response.status == 200, "{}", response.text());
        let page: Agents = serde_json::from_str(&response.text())?;
        count += page.agents.len();
        match page.next {
            Some(after) => path = format!("{FIRST_PAGE}&after={after}"),
            None => return Ok(count),
        }
    }
}

fn proxy_config(index: usize) -> String {
    let http = addresses(index).http;
    // The proxy of an agent also checks the requests that its peers pass on.
    let ingresses: Vec<_> = (0..PROXIES)
        .map(|index| format!("ingress:{}", addresses(index).http))
        .collect();
    format!(
        "agent_connection_count = {CONNECTIONS}\n[[ingress]]\nkind = \"http\"\nlisten = \"{http}\"\n\
         [[grant]]\nwho = {ingresses:?}\nmay = [\"dial\"]\n"
    )
}

fn start_agent_processes(
    dir: &Path,
    count: usize,
    target: SocketAddr,
) -> anyhow::Result<Vec<Process>> {
    let authority = Authority::load(dir)?;
    let proxies = quic_addresses();
    let config =
        format!("role = \"agent\"\n[agent]\nproxies = {proxies:?}\nallow = [\"{target}\"]\n");
    let mut agents = Vec::new();
    for name in (0..count).map(agent_name) {
        let issued = issue(&authority, &name)?;
        fs::write(dir.join(format!("{name}.pem")), issued.cert_pem.as_bytes())?;
        fs::write(dir.join(format!("{name}.key")), issued.key_pem.as_bytes())?;
        let command = node_command(dir, &name, &config)?;
        agents.push(Process::start(command, dir, &name)?);
    }
    Ok(agents)
}

fn start_library_agents(
    dir: &Path,
    count: usize,
    target: SocketAddr,
) -> anyhow::Result<Vec<Process>> {
    let mut processes = Vec::new();
    for first in (0..count).step_by(AGENTS_PER_PROCESS) {
        let share = AGENTS_PER_PROCESS.min(count - first);
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["agents", "--count", &share.to_string()]);
        command.args(["--first", &first.to_string()]);
        command.args(["--allow", &target.to_string()]);
        for proxy in quic_addresses() {
            command.args(["--proxy", &proxy]);
        }
        processes.push(Process::start(command, dir, &format!("agents-{first}"))?);
    }
    Ok(processes)
}
