//! Three proxies, two agents, a proxy of another cluster, and a user's forward of each version.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::probe::eventually;
use mesh_harness::{Result, http};
use serde_json::Value;
use tempfile::TempDir;

use super::Version::{Current, Released};
use super::{Version, items};

pub(super) const TOKEN: &str = "0f1e2d3c4b5a69788796a5b4";

/// The addresses of a proxy, which stay when it is replaced.
#[derive(Clone, Copy)]
pub(super) struct Proxy {
    pub(super) name: &'static str,
    pub(super) quic: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) tcp: SocketAddr,
    pub(super) admin: SocketAddr,
}

impl Proxy {
    fn new(name: &'static str) -> Result<Self> {
        Ok(Self {
            name,
            quic: free_port()?,
            http: free_port()?,
            tcp: free_port()?,
            admin: free_port()?,
        })
    }
}

pub(super) struct Node {
    pub(super) admin: SocketAddr,
    pub(super) process: Process,
}

pub(super) struct MixedVersions {
    pub(super) proxies: [Proxy; 3],
    /// The proxy of the other cluster, to which each proxy keeps a tunnel.
    pub(super) far: Proxy,
    /// The HTTP server behind the agents.
    pub(super) target: SocketAddr,
    pub(super) nodes: BTreeMap<&'static str, Node>,
    pub(super) forwards: BTreeMap<Version, (SocketAddr, Process)>,
    dir: TempDir,
}

impl MixedVersions {
    /// Writes certificates and config files, and starts nothing.
    pub(super) fn install(target: SocketAddr) -> Result<Self> {
        let fleet = Self {
            proxies: [Proxy::new("p1")?, Proxy::new("p2")?, Proxy::new("p3")?],
            far: Proxy::new("far")?,
            target,
            nodes: BTreeMap::new(),
            forwards: BTreeMap::new(),
            dir: tempfile::tempdir()?,
        };
        fleet.issue_certificates()?;
        fleet.write_configs()?;
        Ok(fleet)
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Each version uses files that the other one wrote.
    fn issue_certificates(&self) -> Result {
        let certs =
            |version: Version, line: &str| version.must(self.dir(), &format!("certs {line}"));
        for line in [
            "init --cluster example.com",
            "init --cluster far.example --dir far --key ecdsa-p256",
            "bundle proxy far --dir far --output far.join",
            "issue user alice",
            "issue user eve",
            "issue user dan",
            "issue proxy proxy-1",
            "issue agent a1",
            "csr user bob --cluster example.com --dir certs",
        ] {
            certs(Released, line)?;
        }
        certs(Current, "sign certs/bob.csr")?;
        for (version, role, name, first) in [
            (Released, "proxy", "p1", 0),
            (Released, "proxy", "p2", 0),
            (Released, "proxy", "p3", 0),
            (Released, "agent", "a1", 0),
            (Current, "agent", "a2", 1),
        ] {
            let (one, other) = (self.proxies[first].quic, self.proxies[first + 1].quic);
            let line =
                format!("bundle {role} {name} --proxy {one} --proxy {other} --output {name}.join");
            certs(version, &line)?;
        }
        Ok(())
    }

    fn write_configs(&self) -> Result {
        let write = |file: &str, text: &str| fs::write(self.dir().join(file), text);
        let target = self.target;
        write("tokens", &format!("ci:{TOKEN}\n"))?;
        write("denied", "user:eve # left\n")?;
        write("expected", "a1\na2\nabsent\n")?;
        for proxy in self.proxies {
            let (name, quic, http, tcp) = (proxy.name, proxy.quic, proxy.http, proxy.tcp);
            let config = format!(
                "join = '{name}.join'
                tls.deny = 'denied'
                quic.listen = '{quic}'
                store.url = 'redb:store.redb'
                log.format = 'json'
                [proxy]
                state_dir = '{name}.state'
                drain_notice = '2s'
                expected_agents_file = 'expected'
                [[trust]]
                cluster = 'far.example'
                ca = 'far/ca.pem'
                allow = ['{target}']
                [[grant]]
                who = ['user:alice']
                may = ['dial', 'admin', 'tunnel']
                [[grant]]
                who = ['user:bob', 'token:ci']
                may = ['dial']
                [[ingress]]
                kind = 'http'
                listen = '{http}'
                auth.tokens_file = 'tokens'
                [[ingress]]
                kind = 'tcp'
                listen = '{tcp}'
                agent = 'a2'
                target = 'service:web'"
            );
            write(&format!("{name}.toml"), &config)?;
        }
        // a1 connects to every proxy; a2 to one, so that requests pass between proxies.
        for (name, count) in [("a1", 0), ("a2", 1)] {
            let config = format!(
                "join = '{name}.join'
                log.format = 'json'
                agent.connection_count = {count}
                service = [{{ name = 'web', address = '{target}', protocol = 'http' }}]"
            );
            write(&format!("{name}.toml"), &config)?;
        }
        let config = format!(
            "join = 'far.join'
            quic.listen = '{}'
            trust = [{{ cluster = 'example.com', ca = 'certs/ca.pem' }}]
            ingress = [{{ kind = 'http', listen = '{}' }}]",
            self.far.quic, self.far.http
        );
        Ok(write("far.toml", &config)?)
    }

    /// Starts all nodes with the released binary, and the forwards.
    pub(super) async fn start(&mut self) -> Result {
        for proxy in self.proxies.into_iter().chain([self.far]) {
            self.start_node(proxy.name, Released, proxy.admin).await?;
        }
        for agent in ["a1", "a2"] {
            self.start_node(agent, Released, free_port()?).await?;
        }
        for proxy in self.proxies {
            let line = format!("{} --admin http://{}", self.upsert_tunnel(), proxy.admin);
            Released.must(self.dir(), &line)?;
        }
        let proxies = self.proxies.map(|proxy| proxy.quic.to_string()).join(",");
        for version in Version::BOTH {
            let address = free_port()?;
            let line = format!(
                "forward --json --proxy {proxies} --identity certs/bob.pem {}:a2/service:web",
                address.port()
            );
            let process = Process::spawn(version.command(self.dir(), &line)?)?;
            self.forwards.insert(version, (address, process));
        }
        self.until_settled().await
    }

    /// Returns the command line that creates the tunnel to the other cluster.
    pub(super) fn upsert_tunnel(&self) -> String {
        let far = self.far.quic;
        format!("tunnel upsert far.example {far} --ttl 1h --label team=ops")
    }

    /// Starts a node and waits until it is ready. Returns the previous node of this name.
    async fn start_node(
        &mut self,
        name: &'static str,
        version: Version,
        admin: SocketAddr,
    ) -> Result<Option<Node>> {
        let line = format!("--config {name}.toml --set admin.listen={admin}");
        let process = Process::spawn(version.command(self.dir(), &line)?)?;
        eventually("the node is ready", || async {
            let answer = http::get(admin, "/readyz").await?;
            ensure!(answer.status == 200, "{}", answer.text());
            Ok(())
        })
        .await
        .with_context(|| format!("{version:?} {name}: {}", process.log()))?;
        Ok(self.nodes.insert(name, Node { admin, process }))
    }

    /// Drains a proxy, and starts `version` with its state directory.
    pub(super) async fn replace_proxy(&mut self, proxy: Proxy, version: Version) -> Result {
        let epoch_before = epoch(proxy).await?;
        version.must(
            self.dir(),
            &format!("drain --wait --admin http://{}", proxy.admin),
        )?;
        let mut previous = self
            .nodes
            .remove(proxy.name)
            .context("not running")?
            .process;
        ensure!(previous.wait()?.success(), "{}", previous.log());
        self.start_node(proxy.name, version, proxy.admin).await?;
        ensure!(epoch(proxy).await? > epoch_before, "the epoch did not rise");
        self.until_settled().await
    }

    /// Starts `version` beside an agent, and then stops that agent.
    pub(super) async fn replace_agent(&mut self, name: &'static str, version: Version) -> Result {
        let previous = self.start_node(name, version, free_port()?).await?;
        let mut previous = previous.context("not running")?.process;
        self.until_settled().await?;
        previous.signal("TERM")?;
        ensure!(previous.wait()?.success(), "{}", previous.log());
        Ok(())
    }

    /// Waits until the agents have their connections, and each proxy has its peers, routes and stored tunnel.
    async fn until_settled(&self) -> Result {
        eventually("the fleet has settled", || async {
            for (agent, count) in [("a1", 3.0), ("a2", 1.0)] {
                let metrics = binary::metrics(self.nodes[agent].admin).await?;
                let connected = metrics.sum("mesh_agent_connected_proxies");
                ensure!(connected == count, "{agent} has {connected} proxies");
            }
            for proxy in self.proxies {
                let resources = binary::metrics(proxy.admin)
                    .await?
                    .sum("mesh_tunnel_resources");
                let tunnel = &api(proxy.admin, "tunnels").await?["tunnels"][0];
                ensure!(
                    resources == 1.0
                        && tunnel["labels"]["team"] == "ops"
                        && tunnel["connected"] == 1,
                    "{} has {resources} tunnels: {tunnel}",
                    proxy.name
                );
                let status = api(proxy.admin, "status").await?;
                ensure!(status["proxy"]["peers_connected"] == 2, "{status}");
                let route = api(proxy.admin, "routes/a2").await?;
                ensure!(
                    items(&route["holders"]).any(|it| it["reachable"] == true),
                    "{route}"
                );
            }
            Ok(())
        })
        .await
    }
}

/// Fetches a document of the admin API.
pub(super) async fn api(admin: SocketAddr, route: &str) -> Result<Value> {
    let answer = http::get(admin, &format!("/api/v1/{route}")).await?;
    ensure!(answer.status == 200, "{route}: {}", answer.text());
    Ok(serde_json::from_slice(&answer.body)?)
}

async fn epoch(proxy: Proxy) -> Result<u64> {
    let status = api(proxy.admin, "status").await?;
    status["proxy"]["epoch"]
        .as_u64()
        .with_context(|| format!("no epoch in {status}"))
}
