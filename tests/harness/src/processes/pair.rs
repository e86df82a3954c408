//! One proxy and its agent `a1` with default timers, and checks of both.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use futures_util::future::LocalBoxFuture;

use super::{Agent, Fleet};
use crate::binary::{self, Process};
use crate::ports::free_port;
use crate::probe::{self, Metrics};
use crate::{Result, programs};

/// The maximum peak of resident memory for a node, in bytes.
const RESIDENT_BYTES_MAX: u64 = 200 << 20;

impl Fleet {
    /// Prepares a proxy and an agent. The proxy's certificate is also valid for `localhost` and 127.0.0.1.
    pub fn pair() -> Result<Self> {
        let fleet = Self::installed(1, 1)?;
        for file in ["certs/proxy-1.pem", "certs/proxy-1.key"] {
            fs::remove_file(fleet.dir().join(file))?;
        }
        let line = "certs issue proxy proxy-1 --dns localhost --ip 127.0.0.1";
        fleet.exits(&Vec::from_iter(line.split(' ')), 0)?;
        Ok(fleet)
    }

    /// Starts a pair with an `http` ingress. The agent allows the targets in `allow`.
    pub fn http(allow: &[String]) -> Result<Self> {
        Self::pair()?.start_pair(&["kind = \"http\"".into()], allow)
    }

    /// Starts a pair with a `tcp` ingress to `target`. The agent allows only this target.
    pub fn tcp(target: SocketAddr) -> Result<Self> {
        Self::pair()?.start_pair(&[tcp_ingress(target)], &[target.to_string()])
    }

    /// Starts the proxy and the agent, and waits until they are connected. Each of `ingresses` is a table of the
    /// proxy's config without the line `listen`. The agent allows the targets in `allow`.
    pub fn start_pair(mut self, ingresses: &[String], allow: &[String]) -> Result<Self> {
        const DEADLINE: &str = "drain_deadline = \"10s\"";
        self.ingresses = ingresses
            .iter()
            .map(|_| free_port())
            .collect::<Result<_>>()?;
        let mut proxy = self
            .proxy(0)
            .state_dir()
            .table("proxy", "group = \"test\"\ndrain_notice = \"0s\"")
            .table("proxy", DEADLINE)
            .listen("metrics", self.proxies[0].metrics);
        for (listen, lines) in self.ingresses.iter().zip(ingresses) {
            proxy = proxy.text(&format!("[[ingress]]\nlisten = \"{listen}\"\n{lines}"));
        }
        let (mut proxy, admin) = (proxy.start()?, free_port()?);
        let process = self
            .agent("a1", &self.addresses())
            .table("agent", &format!("allow = {allow:?}\n{DEADLINE}"))
            .listen("metrics", self.agent_metrics[0])
            .listen("admin", admin)
            .connect()?;
        proxy.wait_for_log("agent connected")?;
        self.proxies[0].process = Some(proxy);
        self.agents.push(Agent { admin, process });
        Ok(self)
    }

    /// Returns the address of an ingress of the pair. `index` starts at 0.
    pub fn ingress(&self, index: usize) -> Result<SocketAddr> {
        let address = self.ingresses.get(index).copied();
        address.with_context(|| format!("no ingress {index}"))
    }

    /// Returns the URL of `path` at an HTTP target without TLS, through the first ingress.
    pub fn url(&self, target: SocketAddr, path: &str) -> Result<String> {
        let ingress = self.ingress(0)?;
        Ok(format!("http://{ingress}/client/a1/http/{target}{path}"))
    }

    /// Fetches the metrics of the proxy and of the agent.
    pub fn metrics(&self) -> LocalBoxFuture<'_, Result<[Metrics; 2]>> {
        Box::pin(async {
            Ok([
                binary::metrics(self.proxies[0].metrics).await?,
                binary::metrics(self.agent_metrics[0]).await?,
            ])
        })
    }

    /// Waits until neither node has an open stream.
    pub fn no_streams(&self) -> LocalBoxFuture<'_, Result> {
        Box::pin(probe::eventually("no stream is left", || async {
            let [proxy, agent] = self.metrics().await?;
            let open = [
                proxy.get("mesh_streams_open")?,
                agent.get("mesh_streams_open")?,
            ];
            ensure!(
                open == [0.0, 0.0],
                "streams open at proxy and agent: {open:?}"
            );
            Ok(())
        }))
    }

    /// Checks the peak of resident memory of both nodes.
    pub fn little_memory(&self) -> Result {
        let proxy = self.proxies[0].process.as_ref().context("no proxy")?;
        for (name, process) in [("proxy", proxy), ("agent", &self.agents[0].process)] {
            let peak = programs::peak_resident_bytes(process.id())?;
            ensure!(
                peak <= RESIDENT_BYTES_MAX,
                "the {name} has used {} MiB of resident memory, more than {} MiB",
                peak >> 20,
                RESIDENT_BYTES_MAX >> 20
            );
            println!("peak resident memory of the {name}: {} MiB", peak >> 20);
        }
        Ok(())
    }

    /// Stops both nodes with SIGTERM, and checks that they exit successfully and have logged no error.
    pub fn stop(mut self) -> Result {
        stop("agent", &mut self.agents[0].process)?;
        stop("proxy", self.proxies[0].running()?)
    }
}

fn stop(name: &str, process: &mut Process) -> Result {
    process.signal("TERM")?;
    let status = process.wait()?;
    let log = process.log();
    ensure!(status.success(), "the {name} exited with {status}:\n{log}");
    ensure!(
        !log.contains("ERROR") && !log.contains("panicked"),
        "the {name} logged an error:\n{log}"
    );
    Ok(())
}

/// Returns the config of a `tcp` ingress to `target` of `a1`, without the line `listen`.
#[must_use]
pub fn tcp_ingress(target: SocketAddr) -> String {
    format!("kind = \"tcp\"\nagent = \"a1\"\ntarget = \"{target}\"")
}
