//! A cluster in the test's process, whose proxies and agents have the hooks of a program.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_tunnel::app::{self, Bound, Parts};
use mesh_tunnel::config::{AgentConfig, ProxyConfig, Settings, WebSocketListen};
use mesh_tunnel::hooks::Hooks;
use mesh_tunnel::proto::{Grant, Permission};
use mesh_tunnel::{Agent, Dialer, Proxy, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;

pub(super) use super::PATIENCE;

pub(super) const DAY_SECS: i64 = 86_400;

pub(super) struct Cluster {
    pub(super) authority: Arc<Authority>,
    /// The Unix time of the test's start.
    pub(super) now: i64,
    services: JoinSet<()>,
}

impl Cluster {
    pub(super) fn new() -> Result<Self> {
        let now = mesh_tunnel::clock::WallClock::system().unix_time();
        let validity = Validity::between(now - 100 * DAY_SECS, now + 100 * DAY_SECS)?;
        Ok(Self {
            authority: Arc::new(Authority::create("example.com".parse()?, &validity)?),
            now,
            services: JoinSet::new(),
        })
    }

    pub(super) fn identity(&self, kind: Kind, name: &str) -> Result<Arc<Credentials>> {
        self.identity_within(kind, name, Validity::days(30)?)
    }

    pub(super) fn identity_within(
        &self,
        kind: Kind,
        name: &str,
        validity: Validity,
    ) -> Result<Arc<Credentials>> {
        let request = Request::new(kind, name.parse()?, validity);
        let issued = self.authority.issue(&request)?;
        let pem = [self.authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
        Ok(Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?))
    }

    /// Each agent stays with the one proxy that it has dialled, and all users may dial.
    pub(super) fn proxy_config(&self, name: &str) -> Result<ProxyConfig> {
        let mut config = ProxyConfig::new(self.identity(Kind::Proxy, name)?, "default".parse()?);
        config.common.quic.listen = "127.0.0.1:0".parse()?;
        config.drain_notice = Duration::ZERO;
        config.agent_connection_count = Some(1);
        config.agent_rebalance = false;
        config.grants = vec![Grant {
            who: vec!["user:*".parse()?],
            may: [Permission::Dial].into(),
            agents: None,
            targets: None,
        }];
        Ok(config)
    }

    /// Starts two proxies with the same hooks, and waits until they have joined.
    pub(super) async fn replicas(&self, hooks: &Hooks) -> Result<[Bound; 2]> {
        let first = start(self.proxy_config("p1")?, hooks).await?;
        let mut config = self.proxy_config("p2")?;
        config.peers = vec![proxy(&first).quic_addr().to_string()];
        let second = start(config, hooks).await?;
        until(|| second.is_ready()).await?;
        Ok([first, second])
    }

    pub(super) fn agent_config(&self, name: &str, at: &Bound) -> Result<AgentConfig> {
        let proxies = vec![proxy(at).quic_addr().to_string()];
        Ok(AgentConfig::new(self.identity(Kind::Agent, name)?, proxies))
    }

    pub(super) async fn agent(&mut self, name: &str, at: &Bound) -> Result<Bound> {
        let config = self.agent_config(name, at)?;
        self.agent_with(config, &Hooks::default()).await
    }

    /// Starts an agent that offers `service:echo`.
    pub(super) async fn agent_with(&mut self, config: AgentConfig, hooks: &Hooks) -> Result<Bound> {
        let mut parts = Parts::current();
        parts.hooks = hooks.clone();
        let mut listener = parts.listen("echo")?;
        self.services.spawn(async move {
            let mut streams = JoinSet::new();
            while let Some((stream, _)) = listener.accept().await {
                streams.spawn(async {
                    let (mut reader, mut writer) = tokio::io::split(stream);
                    tokio::io::copy(&mut reader, &mut writer).await?;
                    writer.shutdown().await
                });
            }
        });
        Ok(app::start(config.into(), parts).await?)
    }
}

pub(super) async fn start(settings: impl Into<Settings>, hooks: &Hooks) -> Result<Bound> {
    let mut settings = settings.into();
    settings.set_websocket_listen(WebSocketListen::Off);
    let mut parts = Parts::current();
    parts.hooks = hooks.clone();
    Ok(app::start(settings, parts).await?)
}

pub(super) fn proxy(node: &Bound) -> &Proxy {
    node.proxy().unwrap()
}

pub(super) fn agent(node: &Bound) -> &Agent {
    node.agent().unwrap()
}

/// Waits for `agent`, and returns its dialer at the proxy `node`, on behalf of `user`.
pub(super) async fn dialer(node: &Bound, agent: &str, user: &str) -> Result<Dialer> {
    timeout(PATIENCE, proxy(node).wait_for(agent)).await??;
    let principal = format!("user:{user}").parse()?;
    Ok(proxy(node).dialer(agent)?.on_behalf_of(principal))
}

/// Sends one byte, and reads its echo.
pub(super) async fn echoes(stream: &mut Stream) -> bool {
    let exchange = async {
        stream.write_u8(7).await?;
        stream.read_u8().await
    };
    let echo = timeout(PATIENCE, exchange).await.unwrap();
    echo.is_ok_and(|byte| byte == 7)
}

pub(super) async fn until(mut is_done: impl FnMut() -> bool) -> Result<()> {
    let poll = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    Ok(timeout(PATIENCE, poll).await?)
}
