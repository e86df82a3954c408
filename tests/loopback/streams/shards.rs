//! Nodes with several shards, which are runtimes on threads of their own.

use std::collections::HashSet;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::Result;
use mesh_harness::fleet::{Node, agent_config, http_ingress, proxy_config, tcp_ingress};
use mesh_harness::pki::Pki;
use mesh_harness::services::Service;
use mesh_harness::{http, probe};
use node::app::{Parts, Runtimes};
use node::config::NodeConfig;
use node::hooks::DialInfo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::streams::support::{MIB, body, expect_broken, expect_whole, pages};

/// A single-threaded runtime on a thread of its own.
struct Shard {
    handle: Handle,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Shard {
    fn start() -> Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel::<()>();
        #[expect(
            clippy::disallowed_methods,
            reason = "the test creates the threads, as `main` does"
        )]
        let thread = std::thread::spawn(move || {
            // An error means that the sender was dropped, which stops the thread too.
            let _ = runtime.block_on(stopped);
        });
        Ok(Self {
            handle,
            stop: Some(stop),
            thread: Some(thread),
        })
    }

    fn tasks(&self) -> usize {
        self.handle.metrics().num_alive_tasks()
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn parts(shards: &[Shard]) -> Parts {
    let shards = shards.iter().map(|shard| shard.handle.clone()).collect();
    Parts {
        runtimes: Runtimes {
            shards,
            admin: Handle::current(),
        },
        ..Parts::current()
    }
}

/// Two shards on either side, and agents on all of them: every byte arrives, and no task remains.
#[tokio::test]
async fn shards_carry_traffic() -> Result {
    let proxy_shards = [Shard::start()?, Shard::start()?];
    let agent_shards = [Shard::start()?, Shard::start()?];
    let source = Service::source(2 * MIB as u64).await?;
    let echo = Service::echo().await?;
    let page = pages(|_| body(MIB).to_vec()).await?;
    let allow = [source.rule(), echo.rule(), page.rule()];

    let pki = Pki::new("test.example.com")?;
    let mut config = proxy_config(&pki, "proxy-1")?;
    config.common.quic.shards = 2;
    let names: Vec<_> = (0..6).map(|number| format!("a{number}")).collect();
    config.ingresses.push(http_ingress());
    for name in &names {
        config.ingresses.push(tcp_ingress(name, &source.rule())?);
        config.ingresses.push(tcp_ingress(name, &echo.rule())?);
    }
    let proxy = Node::start(NodeConfig::Proxy(Box::new(config)), parts(&proxy_shards)).await?;
    let quic = proxy.quic_addr()?;
    let mut agents = Vec::new();
    for name in &names {
        let mut config = agent_config(&pki, name, &[quic], &allow)?;
        config.common.quic.shards = 2;
        agents.push(Node::start(NodeConfig::Agent(Box::new(config)), parts(&agent_shards)).await?);
    }
    proxy.agent_connections(names.len()).await?;

    let mut users = JoinSet::new();
    for (index, name) in names.iter().enumerate() {
        let (download, both) = (proxy.ingress(1 + 2 * index)?, proxy.ingress(2 + 2 * index)?);
        users.spawn(async move {
            expect_whole(&mut TcpStream::connect(download).await?, body(2 * MIB)).await
        });
        users.spawn(async move {
            let (mut read, mut write) = TcpStream::connect(both).await?.into_split();
            let send = async {
                write.write_all(body(2 * MIB)).await?;
                Ok(write.shutdown().await?)
            };
            tokio::try_join!(send, expect_whole(&mut read, body(2 * MIB))).map(drop)
        });
        let dialer = proxy.as_proxy()?.dialer(name)?;
        let target = source.rule();
        users.spawn(
            async move { expect_whole(&mut dialer.dial(&target).await?, body(2 * MIB)).await },
        );
        let (http_ingress, path) = (
            proxy.ingress(0)?,
            format!("/client/{name}/http/{}/", page.addr),
        );
        users.spawn(async move {
            let answer = http::get(http_ingress, &path).await?;
            ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
            ensure!(answer.body == body(MIB), "wrong bytes");
            Ok(())
        });
    }
    while let Some(user) = users.join_next().await {
        user??;
    }

    // An interrupted stream does not look complete with shards either, and dropped nodes leave no task on any shard.
    let mut cut = TcpStream::connect(proxy.ingress(2)?).await?;
    cut.write_all(b"x").await?;
    tokio::io::AsyncReadExt::read_exact(&mut cut, &mut [0]).await?;
    drop(proxy);
    expect_broken(&mut cut)
        .await
        .context("the proxy was dropped")?;
    for agent in agents {
        ensure!(agent.stop().await == 0, "the agent had to cut streams");
    }
    for shard in proxy_shards.iter().chain(&agent_shards) {
        probe::until("the shard has no task left", || shard.tasks() == 0).await?;
    }
    Ok(())
}

/// The connections begin on one idle shard, and have to move.
#[tokio::test]
async fn few_busy_http2_connections_to_one_agent_spread() -> Result {
    let shards = [Shard::start()?, Shard::start()?, Shard::start()?];
    let page = pages(|_| body(1000).to_vec()).await?;
    let pki = Pki::new("test.example.com")?;
    let mut config = proxy_config(&pki, "proxy-1")?;
    config.ingresses.push(http_ingress());
    let threads = Arc::new(Mutex::new(HashSet::new()));
    let (mut parts, seen) = (parts(&shards), threads.clone());
    parts.hooks.authorizer = Some(Arc::new(move |_: &DialInfo| {
        seen.lock().insert(std::thread::current().id());
        #[expect(
            clippy::disallowed_methods,
            reason = "keeps the shard busy on any host"
        )]
        std::thread::sleep(Duration::from_millis(2));
        Ok(())
    }));
    let proxy = Node::start(NodeConfig::Proxy(Box::new(config)), parts).await?;
    let config = agent_config(&pki, "a1", &[proxy.quic_addr()?], &[page.rule()])?;
    let _agent = Node::start(NodeConfig::Agent(Box::new(config)), Parts::current()).await?;
    proxy.agent_connections(1).await?;

    let (ingress, mut connections) = (proxy.ingress(0)?, JoinSet::new());
    let mut senders = Vec::new();
    for _ in 0..6 {
        let socket = TokioIo::new(TcpStream::connect(ingress).await?);
        let (sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await?;
        connections.spawn(connection);
        senders.extend(vec![sender; 4]);
    }
    let url = &format!("http://{ingress}/client/a1/http/{}/", page.addr);
    let threads = &threads;
    let requests = senders.into_iter().map(|mut sender| async move {
        while threads.lock().len() < 3 {
            let request = ::http::Request::get(url).body(Empty::<Bytes>::new())?;
            let response = sender.send_request(request).await?;
            ensure!(
                response.collect().await?.to_bytes() == body(1000),
                "wrong bytes"
            );
        }
        Ok(())
    });
    tokio::time::timeout(probe::PATIENCE, try_join_all(requests))
        .await
        .context("a shard has served no request")??;
    Ok(())
}

/// Proxies dial each other from their listening port, which all of their shards share. The answer reaches the shard
/// that dialled.
#[tokio::test]
async fn sharded_proxies_find_each_other() -> Result {
    const PROXIES: usize = 5;
    let pki = Pki::new("test.example.com")?;
    let mut proxies = Vec::new();
    let mut threads = Vec::new();
    for number in 0..PROXIES {
        let shards = [
            Shard::start()?,
            Shard::start()?,
            Shard::start()?,
            Shard::start()?,
        ];
        let mut config = proxy_config(&pki, &format!("proxy-{number}"))?;
        config.common.quic.shards = 4;
        // The proxies learn the other addresses by gossip alone.
        let first = proxies.first().map(Node::quic_addr).transpose()?;
        config.peers = first.iter().map(ToString::to_string).collect();
        proxies.push(Node::start(NodeConfig::Proxy(Box::new(config)), parts(&shards)).await?);
        threads.push(shards);
    }
    for proxy in &proxies {
        let peers = proxy.as_proxy()?;
        probe::until("the proxy is connected to all others", || {
            let connected = peers
                .reports()
                .peers()
                .into_iter()
                .filter(|peer| peer.connection.is_some());
            connected.count() == PROXIES - 1
        })
        .await?;
    }
    // The proxies must be dropped before their threads.
    drop(proxies);
    Ok(())
}
