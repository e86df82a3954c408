//! Clusters of proxies in this process.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use mesh_harness::fleet::{Node, agent_config, http_ingress, proxy_config};
use mesh_harness::pki::Pki;
use mesh_harness::services::pattern;
use mesh_harness::{Result, probe};
use mesh_proto::refusal::Reason;
use mesh_proto::tunnel::Tunnel;
use node::config::ProxyConfig;
use node::hooks::{DialInfo, Hooks};
use node::proxy::tunnels::TunnelState;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The proxies of one cluster.
pub(crate) struct ClusterNodes {
    pub(crate) pki: Arc<Pki>,
    pub(crate) proxies: Vec<Node>,
    /// Each dial that the proxies authorized, as `principal agent`.
    pub(crate) asked: Arc<Mutex<Vec<String>>>,
}

impl ClusterNodes {
    /// Starts `count` proxies, each with an HTTP ingress, and waits until they are connected to each other.
    pub(crate) async fn start(
        pki: &Arc<Pki>,
        count: usize,
        mut change: impl FnMut(usize, &mut ProxyConfig) -> Result,
    ) -> Result<Self> {
        let asked = Arc::new(Mutex::new(Vec::new()));
        let mut proxies: Vec<Node> = Vec::new();
        let letter = pki.authority().cluster().as_str().chars().next();
        for index in 0..count {
            let name = format!("{}{}", letter.context("a name")?, index + 1);
            let mut config = proxy_config(pki, &name)?;
            config.ingresses = vec![http_ingress()];
            for before in &proxies {
                config.peers.push(before.quic_addr()?.to_string());
            }
            change(index, &mut config)?;
            let seen = asked.clone();
            let hooks = Hooks {
                authorizer: Some(Arc::new(move |dial: &DialInfo| {
                    let line = format!("{} {}", dial.principal, dial.agent);
                    seen.lock().push(line);
                    Ok(())
                })),
                ..Hooks::default()
            };
            proxies.push(Node::proxy_with(config, hooks).await?);
        }
        let site = Self {
            pki: pki.clone(),
            proxies,
            asked,
        };
        let is_meshed = |proxy: &Node| {
            let peers = proxy
                .as_proxy()
                .map(|proxy| proxy.reports().peers())
                .unwrap_or_default();
            let connected = peers.iter().filter(|peer| peer.connection.is_some());
            connected.count() == count - 1
        };
        probe::until("the proxies are a mesh", || {
            site.proxies.iter().all(is_meshed)
        })
        .await?;
        Ok(site)
    }

    pub(crate) fn addresses(&self) -> Result<Vec<SocketAddr>> {
        self.proxies.iter().map(Node::quic_addr).collect()
    }

    /// Applies these tunnels to every proxy.
    pub(crate) fn apply(&self, tunnels: &[Tunnel]) -> Result {
        for proxy in &self.proxies {
            proxy.as_proxy()?.tunnels().apply(tunnels.to_vec());
        }
        Ok(())
    }

    /// Returns the state of the only tunnel of a proxy.
    pub(crate) fn state(&self, proxy: usize) -> Result<Option<TunnelState>> {
        let states = self.proxies[proxy].as_proxy()?.tunnels().states();
        ensure!(states.len() <= 1, "{states:?}");
        Ok(states.into_iter().next().map(|(_, state)| state))
    }

    /// Returns the sessions of another cluster, as `proxy<other proxy`.
    pub(crate) fn connections_of(&self, cluster: &str) -> Vec<String> {
        let mut found = Vec::new();
        for proxy in self.proxies.iter().filter_map(|node| node.as_proxy().ok()) {
            for session in proxy.agent_connections() {
                if session.agent.as_str() == cluster {
                    let other = session.proxy.as_ref().map_or("?", |name| name.as_str());
                    found.push(format!("{}<{other}", proxy.name()));
                }
            }
        }
        found.sort();
        found
    }

    /// Waits until exactly these sessions of another cluster exist.
    pub(crate) async fn until_sessions(&self, cluster: &str, expected: &[&str]) -> Result {
        probe::until(&format!("sessions of {cluster}: {expected:?}"), || {
            self.connections_of(cluster) == expected
        })
        .await
        .with_context(|| format!("{:?}", self.connections_of(cluster)))
    }

    /// Starts an agent of this cluster that is connected only to the given proxy.
    pub(crate) async fn agent(&self, name: &str, proxy: usize, allow: &[String]) -> Result<Node> {
        let address = self.proxies[proxy].quic_addr()?;
        let mut config = agent_config(&self.pki, name, &[address], allow)?;
        config.connection_count = Some(1);
        let agent = Node::agent(config).await?;
        let connected = agent.0.agent().context("an agent")?.connected();
        probe::until("the agent is connected", || *connected.borrow() == 1).await?;
        Ok(agent)
    }

    pub(crate) fn asked(&self) -> Vec<String> {
        self.asked.lock().clone()
    }

    pub(crate) async fn stop(self) {
        for proxy in self.proxies {
            proxy.stop().await;
        }
    }
}

/// Dials through a proxy and exchanges bytes. Returns the reason and the text if the dial is refused.
pub(crate) async fn dial(
    proxy: &Node,
    agent: &str,
    target: &str,
) -> Result<std::result::Result<(), (Reason, String)>> {
    match proxy.as_proxy()?.dialer(agent)?.dial(target).await {
        Ok(stream) => echoes(stream).await.map(Ok),
        Err(error) => Ok(Err((error.reason, error.message))),
    }
}

/// Sends bytes and the end of the stream, and checks that all of them come back.
pub(crate) async fn echoes(mut stream: impl AsyncRead + AsyncWrite + Unpin) -> Result {
    let bytes = pattern(0, 100_000);
    let (mut read, mut write) = tokio::io::split(&mut stream);
    let mut back = Vec::new();
    let (sent, received) = tokio::join!(
        async {
            write.write_all(&bytes).await?;
            write.shutdown().await
        },
        read.read_to_end(&mut back)
    );
    sent?;
    received?;
    ensure!(
        back == bytes,
        "{} of {} bytes came back",
        back.len(),
        bytes.len()
    );
    Ok(())
}
