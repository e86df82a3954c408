//! Proxies, an agent and a user, all with the real binary.

#![expect(
    clippy::disallowed_methods,
    reason = "waits for a process in real time"
)]

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use mesh_harness::binary::{self, Process, free_port};
use mesh_harness::{Result, probe};
use serde_json::Value;
use tempfile::TempDir;

/// The cluster's name.
const CLUSTER: &str = "test.example.com";

/// Creates certificates in a temporary directory: two proxies, the agent `a1` and the user `alice`.
pub(super) fn certificates() -> Result<TempDir> {
    let dir = tempfile::Builder::new().prefix("mesh-forward-").tempdir()?;
    certs(dir.path(), &["init", "--cluster", CLUSTER])?;
    for (kind, name) in [
        ("proxy", "proxy-1"),
        ("proxy", "proxy-2"),
        ("agent", "a1"),
        ("user", "alice"),
    ] {
        certs(dir.path(), &["issue", kind, name])?;
    }
    Ok(dir)
}

pub(super) fn certs(dir: &Path, args: &[&str]) -> Result {
    let args = [&["certs"], args, &["--dir", "certs"]].concat();
    binary::must(dir, &args).map(drop)
}

/// The settings in which meshes differ.
pub(super) struct Setup {
    pub(super) drain_deadline: &'static str,
    /// Further keys of each proxy's `[quic]`.
    pub(super) quic: &'static str,
    /// The end of each proxy's config.
    pub(super) proxy: &'static str,
    /// The end of the agent's config, after the keys of `[agent]`.
    pub(super) agent: String,
    /// The agent connects only to the last proxy.
    pub(super) is_agent_far: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            drain_deadline: "10s",
            quic: "",
            proxy: "",
            agent: String::new(),
            is_agent_far: false,
        }
    }
}

/// Running proxies and their agent.
pub(super) struct Mesh {
    // Fields are dropped in this order: the agent before the proxies, the files last.
    agent: Process,
    proxies: Vec<Option<Process>>,
    quic: Vec<SocketAddr>,
    metrics: Vec<SocketAddr>,
    setup: Setup,
    dir: TempDir,
}

impl Mesh {
    /// Starts `count` proxies, and an agent that connects to all of them and may dial `allow`.
    pub(super) fn start(count: usize, allow: &[String]) -> Result<Self> {
        Self::start_as(count, allow, Setup::default())
    }

    pub(super) fn start_with(
        count: usize,
        allow: &[String],
        drain_deadline: &'static str,
    ) -> Result<Self> {
        let setup = Setup {
            drain_deadline,
            ..Setup::default()
        };
        Self::start_as(count, allow, setup)
    }

    pub(super) fn start_as(count: usize, allow: &[String], setup: Setup) -> Result<Self> {
        let dir = certificates()?;
        let (mut proxies, mut quic, mut metrics) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..count {
            quic.push(free_port()?);
            metrics.push(free_port()?);
        }
        for index in 0..count {
            proxies.push(Some(start_proxy(
                dir.path(),
                index,
                &quic,
                &metrics,
                &setup,
            )?));
        }
        let (skipped, limit) = if setup.is_agent_far {
            (count - 1, "connection_count = 1\nrebalance = false\n")
        } else {
            (0, "")
        };
        let listed: Vec<String> = quic[skipped..].iter().map(ToString::to_string).collect();
        let agent = format!(
            "role = \"agent\"\n\n\
             [tls]\nca = \"certs/ca.pem\"\ncert = \"certs/a1.pem\"\nkey = \"certs/a1.key\"\n\n\
             [agent]\nproxies = {listed:?}\nallow = {allow:?}\ndrain_deadline = \"10s\"\n{limit}{}",
            setup.agent
        );
        fs::write(dir.path().join("agent.toml"), agent)?;
        let agent = Process::start(dir.path(), &["--role", "agent", "--config", "agent.toml"])?;
        let mut mesh = Self {
            agent,
            proxies,
            quic,
            metrics,
            setup,
            dir,
        };
        for proxy in mesh.proxies.iter_mut().flatten().skip(skipped) {
            proxy.wait_for_log("agent connected")?;
        }
        Ok(mesh)
    }

    /// The directory that has the certificates in `certs`.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The agent's log.
    pub(super) fn log(&self) -> String {
        self.agent.log()
    }

    pub(super) fn quic(&self, proxy: usize) -> SocketAddr {
        self.quic[proxy]
    }

    pub(super) fn proxy(&mut self, proxy: usize) -> Result<&mut Process> {
        self.proxies[proxy]
            .as_mut()
            .context("the process is not running")
    }

    /// Kills a proxy.
    pub(super) fn kill_proxy(&mut self, proxy: usize) -> Result {
        let mut process = self.proxies[proxy]
            .take()
            .context("the process is not running")?;
        process.signal("KILL")?;
        process.wait().map(drop)
    }

    /// Restarts a killed proxy, and waits until the agent is connected.
    pub(super) fn restart_proxy(&mut self, proxy: usize) -> Result {
        let mut process = start_proxy(
            self.dir.path(),
            proxy,
            &self.quic,
            &self.metrics,
            &self.setup,
        )?;
        process.wait_for_log("agent connected")?;
        self.proxies[proxy] = Some(process);
        Ok(())
    }

    /// The number of open streams at a proxy.
    pub(super) async fn streams(&self, proxy: usize) -> Result<f64> {
        binary::metrics(self.metrics[proxy])
            .await?
            .get("mesh_streams_open")
    }

    /// Waits until a proxy has no open stream.
    pub(super) async fn no_streams(&self, proxy: usize) -> Result {
        probe::eventually("no stream is left", || async {
            let open = self.streams(proxy).await?;
            ensure!(open.to_bits() == 0f64.to_bits(), "{open} streams");
            Ok(())
        })
        .await
    }

    /// Runs `mesh forward --json` as alice, with all proxies in order.
    pub(super) fn forward(&self, forwards: &[&str]) -> Result<Forward> {
        self.forward_with(&[], forwards)
    }

    /// Like [`Mesh::forward`], with more options.
    pub(super) fn forward_with(&self, options: &[&str], forwards: &[&str]) -> Result<Forward> {
        let listed: Vec<String> = self.quic.iter().map(ToString::to_string).collect();
        self.forward_through(&listed.join(","), options, forwards)
    }

    /// Like [`Mesh::forward_with`], with this value of `--proxy`.
    pub(super) fn forward_through(
        &self,
        proxies: &str,
        options: &[&str],
        forwards: &[&str],
    ) -> Result<Forward> {
        let args = [
            &["forward", "--json", "--identity", "certs/alice.pem"][..],
            &["--proxy", proxies],
            options,
            forwards,
        ]
        .concat();
        let mut forward = Forward(Process::start(self.dir(), &args)?);
        forward.until(|events| count(events, "ready") >= forwards.len())?;
        Ok(forward)
    }
}

fn start_proxy(
    dir: &Path,
    index: usize,
    quic: &[SocketAddr],
    metrics: &[SocketAddr],
    setup: &Setup,
) -> Result<Process> {
    let name = format!("proxy-{}", index + 1);
    let peers: Vec<String> = quic[..index].iter().map(ToString::to_string).collect();
    let config = format!(
        "role = \"proxy\"\n\n\
         [tls]\nca = \"certs/ca.pem\"\ncert = \"certs/{name}.pem\"\nkey = \"certs/{name}.key\"\n\n\
         [quic]\nlisten = \"{listen}\"\nadvertise = \"{listen}\"\n{quic_keys}\n\
         [proxy]\ngroup = \"test\"\nstate_dir = \"state-{name}\"\npeers = {peers:?}\n\
         drain_notice = \"0s\"\ndrain_deadline = \"{drain_deadline}\"\n\n\
         [metrics]\nlisten = \"{metrics}\"\n{end}",
        drain_deadline = setup.drain_deadline,
        quic_keys = setup.quic,
        end = setup.proxy,
        listen = quic[index],
        metrics = metrics[index],
    );
    let file = format!("{name}.toml");
    fs::write(dir.join(&file), config)?;
    let mut proxy = Process::start(dir, &["--role", "proxy", "--config", &file])?;
    proxy.wait_for_log("proxy started")?;
    Ok(proxy)
}

/// Returns the first of `count` consecutive free ports.
pub(super) fn free_range(count: u16) -> Result<u16> {
    let (mut first, mut found) = (free_port()?.port(), 1);
    while found < count {
        let port = free_port()?.port();
        if port != first + found {
            (first, found) = (port, 0);
        }
        found += 1;
    }
    Ok(first)
}

pub(super) fn count(events: &[Value], name: &str) -> usize {
    events.iter().filter(|event| event["event"] == name).count()
}

/// A running `mesh forward --json`.
pub(crate) struct Forward(pub(crate) Process);

impl Forward {
    /// All events so far.
    pub(super) fn events(&self) -> Result<Vec<Value>> {
        self.0
            .log()
            .lines()
            .map(|line| serde_json::from_str(line).with_context(|| format!("no JSON: {line}")))
            .collect()
    }

    /// The events of this type.
    pub(crate) fn events_of(&self, name: &str) -> Result<Vec<Value>> {
        let mut events = self.events()?;
        events.retain(|event| event["event"] == name);
        Ok(events)
    }

    /// Waits until the events satisfy `expected`.
    pub(crate) fn until(&mut self, expected: impl Fn(&[Value]) -> bool) -> Result {
        let started = std::time::Instant::now();
        while !expected(&self.events()?) {
            if let Some(status) = self.0.try_wait()? {
                bail!("it ended ({status}):\n{}", self.0.log());
            }
            if started.elapsed() > probe::PATIENCE {
                bail!("the expected events did not come:\n{}", self.0.log());
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        Ok(())
    }

    /// Waits for an event of this type, and returns the newest one.
    pub(crate) fn wait_for(&mut self, name: &str) -> Result<Value> {
        self.until(|events| count(events, name) > 0)?;
        self.events_of(name)?.pop().context("the event disappeared")
    }

    /// The address on which the forward with this index listens.
    pub(crate) fn local(&self, index: usize) -> Result<SocketAddr> {
        let ready = self.events_of("ready")?;
        let local = ready.get(index).context("no such forward")?["local"]
            .as_str()
            .context("no text")?;
        Ok(local.parse()?)
    }

    /// Stops the forward with SIGINT, like Ctrl-C; it must end successfully.
    pub(crate) fn stop(mut self) -> Result {
        self.0.signal("INT")?;
        let status = self.0.wait()?;
        ensure!(status.success(), "{status}:\n{}", self.0.log());
        ensure!(
            self.events_of("ended")?.len() == 1,
            "there is no `ended` event:\n{}",
            self.0.log()
        );
        Ok(())
    }
}
