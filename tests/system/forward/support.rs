//! Proxies, an agent and a user, all with the real binary.

#![expect(
    clippy::disallowed_methods,
    reason = "waits for a process in real time"
)]

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use certs::Kind;
use mesh_harness::binary::{self, Process};
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, probe};
use serde_json::Value;

/// Creates the certificates of this number of proxies, the agent `a1` and the user `alice`.
pub(super) fn certificates(proxies: usize) -> Result<Fleet> {
    let fleet = Fleet::installed(proxies, 1)?;
    fleet.issue(Kind::User, "alice")?;
    Ok(fleet)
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

/// Running proxies and their agent, for the forwards of alice.
pub(super) struct Forwarding {
    // Dropped before the proxies.
    agent: Process,
    fleet: Fleet,
    setup: Setup,
}

impl Forwarding {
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
        let mut fleet = certificates(count)?;
        for index in 0..count {
            start_proxy(&mut fleet, index, &setup)?;
        }
        let (skipped, limit) = if setup.is_agent_far {
            (count - 1, "connection_count = 1\nrebalance = false")
        } else {
            (0, "")
        };
        let agent = fleet
            .agent("a1", &fleet.addresses()[skipped..])
            .table(
                "agent",
                &format!("allow = {allow:?}\ndrain_deadline = \"10s\"\n{limit}"),
            )
            .text(&setup.agent)
            .start()?;
        for proxy in &mut fleet.proxies[skipped..] {
            proxy.running()?.wait_for_log("agent connected")?;
        }
        Ok(Self {
            agent,
            fleet,
            setup,
        })
    }

    /// The directory that has the certificates in `certs`.
    pub(super) fn dir(&self) -> &Path {
        self.fleet.dir()
    }

    /// The agent's log.
    pub(super) fn log(&self) -> String {
        self.agent.log()
    }

    pub(super) fn quic(&self, proxy: usize) -> SocketAddr {
        self.fleet.proxies[proxy].quic
    }

    pub(super) fn proxy(&mut self, proxy: usize) -> Result<&mut Process> {
        self.fleet.proxies[proxy].running()
    }

    /// Kills a proxy.
    pub(super) fn kill_proxy(&mut self, proxy: usize) -> Result {
        let process = self.fleet.proxies[proxy].process.take();
        process.map(drop).context("the proxy is not running")
    }

    /// Restarts a killed proxy, and waits until the agent is connected.
    pub(super) fn restart_proxy(&mut self, proxy: usize) -> Result {
        start_proxy(&mut self.fleet, proxy, &self.setup)?;
        self.proxy(proxy)?.wait_for_log("agent connected")
    }

    /// The number of open streams at a proxy.
    pub(super) async fn streams(&self, proxy: usize) -> Result<f64> {
        binary::metrics(self.fleet.proxies[proxy].metrics)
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

    /// Like [`Forwarding::forward`], with more options.
    pub(super) fn forward_with(&self, options: &[&str], forwards: &[&str]) -> Result<Forward> {
        let listed: Vec<String> = self
            .fleet
            .addresses()
            .iter()
            .map(ToString::to_string)
            .collect();
        self.forward_through(&listed.join(","), options, forwards)
    }

    /// Like [`Forwarding::forward_with`], with this value of `--proxy`.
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

fn start_proxy(fleet: &mut Fleet, index: usize, setup: &Setup) -> Result {
    let proxy = &fleet.proxies[index];
    let process = fleet
        .proxy(index)
        .table(
            "quic",
            &format!("advertise = \"{}\"\n{}", proxy.quic, setup.quic),
        )
        .state_dir()
        .addresses("proxy", "peers", &fleet.addresses()[..index])
        .table("proxy", "group = \"test\"\ndrain_notice = \"0s\"")
        .table(
            "proxy",
            &format!("drain_deadline = \"{}\"", setup.drain_deadline),
        )
        .listen("metrics", proxy.metrics)
        .text(setup.proxy)
        .start()?;
    fleet.proxies[index].process = Some(process);
    Ok(())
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
