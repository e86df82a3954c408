//! A proxy with grants, and agents with an echo service each.

use anyhow::{Context as _, bail, ensure};
use certs::Kind;
use mesh_harness::fleet::{Node, agent_config, proxy_config, service};
use mesh_harness::pki::Pki;
use mesh_harness::quic::{self, Raw};
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use mesh_proto::grant::{Grant, Permission};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::{ALPN_USER, Dial, Open};
use node::config::ProxyConfig;
use node::{DialError, Stream};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

pub(crate) const CLUSTER: &str = "test.example.com";

/// Returns a grant to dial. An empty list of agents or targets means an absent key.
pub(crate) fn grant(who: &[&str], agents: &[&str], targets: &[&str]) -> Result<Grant> {
    fn all<T: std::str::FromStr<Err = E>, E: std::error::Error + Send + Sync + 'static>(
        texts: &[&str],
    ) -> Result<Vec<T>> {
        texts.iter().map(|text| Ok(text.parse()?)).collect()
    }
    let some = |texts: &[&str]| !texts.is_empty();
    Ok(Grant {
        who: all(who)?,
        may: [Permission::Dial].into(),
        agents: some(agents).then(|| all(agents)).transpose()?,
        targets: some(targets).then(|| all(targets)).transpose()?,
    })
}

/// A proxy and agents, each with an echo server as its service `echo`.
pub(crate) struct EchoAgents {
    pub(crate) pki: Pki,
    pub(crate) proxy: Node,
    pub(crate) agents: Vec<Node>,
    pub(crate) echoes: Vec<Service>,
}

impl EchoAgents {
    /// Starts all nodes, and waits until the agents are connected.
    pub(crate) async fn start(grants: Vec<Grant>, agents: &[&str]) -> Result<Self> {
        Self::start_with(agents, |config| config.grants = grants).await
    }

    /// Like [`EchoAgents::start`], with a closure that changes the proxy's config.
    pub(crate) async fn start_with(
        names: &[&str],
        change: impl FnOnce(&mut ProxyConfig),
    ) -> Result<Self> {
        let pki = Pki::new(CLUSTER)?;
        let mut config = proxy_config(&pki, "proxy-1")?;
        change(&mut config);
        let proxy = Node::proxy(config).await?;
        let (mut agents, mut echoes) = (Vec::new(), Vec::new());
        for name in names {
            let echo = Service::echo().await?;
            let mut config = agent_config(&pki, name, &[proxy.quic_addr()?], &[echo.rule()])?;
            config.services = vec![service("echo", echo.addr)?];
            agents.push(Node::agent(config).await?);
            echoes.push(echo);
        }
        proxy.agent_connections(names.len()).await?;
        let mesh = Self {
            pki,
            proxy,
            agents,
            echoes,
        };
        // The proxy registers a session before the agent counts as connected.
        for index in 0..names.len() {
            let connected = mesh.agent(index)?.connected();
            probe::until("the agent is connected", || *connected.borrow() == 1).await?;
        }
        Ok(mesh)
    }

    pub(crate) fn agent(&self, index: usize) -> Result<&node::Agent> {
        self.agents[index].0.agent().context("not an agent")
    }

    /// Dials from one agent to another.
    pub(crate) async fn dial(
        &self,
        from: usize,
        to: &str,
        target: &str,
    ) -> Result<std::result::Result<Stream, DialError>> {
        Ok(self.agent(from)?.dialer(to)?.dial(target).await)
    }

    /// Connects a user to the proxy.
    pub(crate) async fn user(&self, name: &str) -> Result<Raw> {
        let credentials = self.pki.issue(Kind::User, name)?;
        quic::connect(self.proxy.quic_addr()?, &credentials, ALPN_USER).await
    }

    /// Returns the number of dials that an agent received.
    pub(crate) fn asked(&self, agent: usize) -> Result<f64> {
        Ok(self.agents[agent].metrics()?.sum("mesh_agent_dials_total"))
    }

    /// Waits until no node has an open stream, and stops all nodes.
    pub(crate) async fn stop(self) -> Result {
        for node in self.agents.iter().chain([&self.proxy]) {
            probe::eventually("all streams have ended", || async {
                let open = node.metrics()?.get("mesh_streams_open")?;
                ensure!(open.to_bits() == 0f64.to_bits(), "{open} are open");
                Ok(())
            })
            .await?;
        }
        for agent in self.agents {
            ensure!(agent.stop().await == 0);
        }
        ensure!(self.proxy.stop().await == 0);
        Ok(())
    }
}

/// Returns the reason and the text of a refused dial.
pub(crate) fn refused(dialled: std::result::Result<Stream, DialError>) -> Result<(Reason, String)> {
    match dialled {
        Ok(_) => bail!("the dial went through"),
        Err(refused) => Ok((refused.reason, refused.message)),
    }
}

/// Returns a dial frame with a principal that need not be that of the certificate.
pub(crate) fn dial_frame(agent: &str, target: &str, principal: &str) -> Result<Open> {
    let target: Target = target.parse()?;
    Ok(Open::Dial(Dial {
        target,
        agent: agent.parse()?,
        principal: principal.parse()?,
        hops_left: 0,
        deadline_ms: 30_000,
        trace: None,
        ext: Vec::new(),
    }))
}

/// Sends `bytes` to an echo server in pieces, and checks that they all come back.
pub(crate) async fn echoed(
    mut read: impl AsyncRead + Unpin,
    mut write: impl AsyncWrite + Unpin,
    bytes: &[u8],
) -> Result {
    let sent = async {
        for piece in bytes.chunks(70_001) {
            write.write_all(piece).await?;
        }
        write.shutdown().await?;
        anyhow::Ok(())
    };
    let back = async {
        let mut back = Vec::new();
        read.read_to_end(&mut back).await?;
        anyhow::Ok(back)
    };
    let ((), back) = tokio::try_join!(sent, back)?;
    let at = back.iter().zip(bytes).take_while(|(a, b)| a == b).count();
    ensure!(
        back == bytes,
        "{} of {} bytes came back, {at} of them right",
        back.len(),
        bytes.len()
    );
    Ok(())
}
