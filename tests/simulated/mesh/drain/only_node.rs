//! The drain of a node that no other one can replace: each role, with each kind of client, at each moment.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Kind;
use http_body_util::BodyExt as _;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use mesh_harness::Result;
use mesh_harness::sim::{HostNetwork, Link, NodeId, Service, World, echoes, run, settings};
use node::net::{Network as _, Socket};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::users::{User, addresses};

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);

/// More than a socket of the simulator holds, and less than the proxy can buffer beside that.
const DOWNLOAD_BYTES: usize = 280 << 10;

/// One byte more than the window of the HTTP/2 client. The proxy reads a piece of the response only if that begins within
/// the window, and packets may split the response anywhere.
const PAGE_BYTES: usize = 16 << 10;

const PROXY: &str = "role = 'proxy'
    [[ingress]]\nopen = true\nallow_from = ['10.0.0.0/8']\nkind = 'udp'\nlisten = '0.0.0.0:7'\nagent = 'a-1'\ntarget = 'udp:127.0.0.1:7'
    [[ingress]]\nopen = true\nallow_from = ['10.0.0.0/8']\nkind = 'tcp'\nlisten = '0.0.0.0:7'\nagent = 'a-1'\ntarget = '127.0.0.1:7'
    [[ingress]]\nopen = true\nallow_from = ['10.0.0.0/8']\nkind = 'sites'\nlisten = '0.0.0.0:80'
    [[site]]\nname = 'web'\nagent = 'a-1'\ntarget = '127.0.0.1:80'
    [[site]]\nname = 'files'\nagent = 'a-1'\ntarget = '127.0.0.1:81'
    [[site]]\nname = 'page'\nagent = 'a-1'\ntarget = '127.0.0.1:82'";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    Proxy,
    Agent,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Client {
    Port,
    Upload,
    Resumable,
    /// Its stream ends at once, but the proxy still has the end of the response.
    SlowDownload,
    /// The same, held back by the flow control of HTTP/2.
    SlowHttp2,
    /// One HTTP/2 connection after the other, each with overlapping requests.
    BusyHttp2,
    Flow,
    /// It sends the first byte of a request, and no more.
    Silent,
}

impl Client {
    fn delays(self, role: Role) -> bool {
        match self {
            Self::Port | Self::Upload | Self::Resumable => true,
            Self::SlowDownload | Self::SlowHttp2 => role == Role::Proxy,
            Self::BusyHttp2 | Self::Flow | Self::Silent => false,
        }
    }
}

/// When the client begins, in milliseconds. The signal comes at 1 s, and a proxy's notice ends at 6 s. Two other streams
/// last from 0 to 8 s and from 7 to 11 s, so that the node holds new work from 8 to 9 s.
const MOMENTS: [(&str, u32); 5] = [
    ("before the signal", 0),
    ("after the signal", 3000),
    ("after the notice", 7500),
    ("during a hold", 8500),
    ("after a hold", 10_000),
];

const OTHERS_END: Duration = Duration::from_secs(11);
const CLIENT_END: Duration = Duration::from_secs(20);

#[test]
fn the_only_proxy_serves_as_long_as_it_waits() -> Result {
    each_case("the_only_proxy_serves_as_long_as_it_waits", Role::Proxy)
}

#[test]
fn the_only_agent_serves_as_long_as_it_waits() -> Result {
    each_case("the_only_agent_serves_as_long_as_it_waits", Role::Agent)
}

fn each_case(name: &str, role: Role) -> Result {
    use Client::{BusyHttp2, Flow, Port, Resumable, Silent, SlowDownload, SlowHttp2, Upload};
    for client in [
        Port,
        Upload,
        Resumable,
        SlowDownload,
        SlowHttp2,
        BusyHttp2,
        Flow,
        Silent,
    ] {
        for (moment, begins_ms) in MOMENTS {
            run(name, async |world| {
                let drained = drain(world, role, client, begins_ms * MS).await;
                drained.with_context(|| format!("{client:?} {moment}"))
            })?;
        }
    }
    Ok(())
}

async fn drain(world: &mut World, role: Role, client: Client, begins: Duration) -> Result {
    let (mut tasks, proxy, agent) = start_fleet(world).await?;
    let host = world.net().add_host("client");
    let user = User::start(world, host, addresses(world, &[proxy]), "0:a-1/127.0.0.1:7")?;
    user.echoes(b"hello").await?;
    let clients = Clients {
        network: world.net().network(host),
        proxy: world.quic_addr(proxy),
        start: Instant::now(),
    };
    let start = clients.start;
    let mut visits = JoinSet::new();
    for count in 0..55 {
        visits.spawn(clients.clone().visit(count * 400 * MS));
    }
    let leave = async {
        sleep(SECOND).await;
        let node = if role == Role::Proxy { proxy } else { agent };
        anyhow::Ok((world.leave(node)?.await, start.elapsed()))
    };
    let ((cut, left), (), (), ()) = tokio::try_join!(
        leave,
        clients.stream(Duration::ZERO, 8 * SECOND),
        clients.stream(7 * SECOND, OTHERS_END),
        clients.run(client, &user, begins),
    )?;
    let end = if client.delays(role) {
        CLIENT_END
    } else {
        OTHERS_END
    };
    ensure!(cut == 0, "{cut} streams were cut");
    ensure!(left >= end && left < end + SECOND, "left after {left:?}");
    for (at, result) in visits.join_all().await {
        if at < end - 100 * MS {
            let took = result.with_context(|| format!("the visit at {at:?}"))?;
            ensure!(took < 1200 * MS, "the visit at {at:?} took {took:?}");
        }
    }
    tasks.shutdown().await;
    user.stop().await;
    Ok(())
}

/// Returns the task of the UDP target, the proxy and the agent.
async fn start_fleet(world: &mut World) -> Result<(JoinSet<()>, NodeId, NodeId)> {
    world.net().set_default_link(Link::latency(5 * MS));
    let settings = settings(world, Kind::Proxy, PROXY)?;
    let proxy = world
        .start_proxies_with(1, &mut |_, plan| {
            plan.load(&settings);
            plan.config.drain_notice = 5 * SECOND;
            Ok(())
        })
        .await?[0];
    let rules = ["127.0.0.1:*".into(), "udp:127.0.0.1:7".into()];
    let agent = world
        .start_agents_with(1, &mut |_, plan| plan.allow(&rules))
        .await?[0];
    world.serve_loopback(agent, 7, Service::Echo)?;
    world.serve_loopback(agent, 80, Service::HttpEcho)?;
    world.serve_loopback(agent, 81, Service::HttpSource(DOWNLOAD_BYTES))?;
    world.serve_loopback(agent, 82, Service::HttpSource(PAGE_BYTES))?;
    let socket = world
        .net()
        .network(agent.into())
        .datagrams("127.0.0.1:7".parse()?)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        while let Ok((packet, sender)) = socket.recv_from().await {
            socket.send_to(&packet, sender);
        }
    });
    world
        .until("the agent is connected", |w| w.connections(agent) == 1)
        .await?;
    Ok((tasks, proxy, agent))
}

/// The clients of the proxy. Their times count from `start`.
#[derive(Clone)]
struct Clients {
    network: Arc<HostNetwork>,
    proxy: SocketAddr,
    start: Instant,
}

impl Clients {
    async fn run(&self, client: Client, user: &User, begins: Duration) -> Result {
        sleep_until(self.start + begins).await;
        let end = sleep_until(self.start + CLIENT_END);
        match client {
            Client::Port => self.stream(begins, CLIENT_END).await,
            Client::Resumable => echo_until(user.connect().await?, self.start + CLIENT_END).await,
            Client::Upload => {
                let mut socket = self
                    .request("POST", "web", "Content-Length: 2\r\n\r\nx")
                    .await?;
                end.await;
                socket.write_all(b"y").await?;
                let response = read_response(socket).await?;
                ensure!(response.ends_with(b"xy"), "the upload was not echoed");
                Ok(())
            }
            Client::SlowDownload => {
                let socket = self.request("GET", "files", "\r\n").await?;
                end.await;
                let response = read_response(socket).await?;
                ensure!(response.len() > DOWNLOAD_BYTES && response.ends_with(b"\r\n0\r\n\r\n"));
                Ok(())
            }
            Client::SlowHttp2 => {
                let (mut sender, _connection) = self.http2().await?;
                let request = http::Request::get("http://page/").body(String::new())?;
                let response = sender.send_request(request).await?;
                end.await;
                let body = response.into_body().collect().await?.to_bytes();
                ensure!(body.len() == PAGE_BYTES, "received {} bytes", body.len());
                Ok(())
            }
            Client::BusyHttp2 => self.multiplex().await,
            Client::Flow => self.play().await,
            Client::Silent => {
                let mut socket = self.connect(80).await?;
                socket.write_all(b"G").await?;
                end.await;
                Ok(())
            }
        }
    }

    async fn connect(&self, port: u16) -> Result<Box<dyn Socket>> {
        Ok(self
            .network
            .connect(SocketAddr::new(self.proxy.ip(), port))
            .await?)
    }

    async fn stream(&self, begins: Duration, ends: Duration) -> Result {
        sleep_until(self.start + begins).await;
        echo_until(self.connect(7).await?, self.start + ends).await
    }

    async fn request(&self, method: &str, site: &str, rest: &str) -> Result<Box<dyn Socket>> {
        let mut socket = self.connect(80).await?;
        let request = format!("{method} / HTTP/1.1\r\nHost: {site}\r\nConnection: close\r\n{rest}");
        socket.write_all(request.as_bytes()).await?;
        Ok(socket)
    }

    /// Returns `at`, and how long a short request took at that time.
    async fn visit(self, at: Duration) -> (Duration, Result<Duration>) {
        sleep_until(self.start + at).await;
        let visit = async {
            read_response(self.request("GET", "web", "\r\n").await?).await?;
            Ok(self.start.elapsed() - at)
        };
        (at, visit.await)
    }

    /// Returns a connection with a small window, and its task.
    async fn http2(&self) -> Result<(http2::SendRequest<String>, JoinSet<hyper::Result<()>>)> {
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(u32::try_from(PAGE_BYTES)? - 1)
            .handshake(TokioIo::new(self.connect(80).await?))
            .await?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        Ok((sender, task))
    }

    /// Sends a request every 100 ms until the node stops, and connects again after each GOAWAY.
    async fn multiplex(&self) -> Result {
        let (mut connections, mut requests) = (Vec::new(), JoinSet::new());
        while self.start.elapsed() < CLIENT_END
            && let Ok((mut sender, task)) = self.http2().await
        {
            connections.push(task);
            while self.start.elapsed() < CLIENT_END && sender.ready().await.is_ok() {
                let body = "x".repeat(30 << 10);
                let response = sender.send_request(http::Request::post("http://web/").body(body)?);
                requests.spawn(async {
                    let response = response.await.ok()?;
                    // The echo exceeds the window, so the request lasts until it is read.
                    sleep(250 * MS).await;
                    response
                        .into_body()
                        .collect()
                        .await
                        .ok()
                        .map(|body| body.to_bytes().len())
                });
                sleep(100 * MS).await;
            }
        }
        ensure!(
            requests.join_all().await.contains(&Some(30 << 10)),
            "no request succeeded"
        );
        Ok(())
    }

    /// Sends packets until the end. Each must be answered while other streams keep the node.
    async fn play(&self) -> Result {
        let socket = self.network.datagrams("0.0.0.0:0".parse()?)?;
        while self.start.elapsed() < CLIENT_END {
            socket.send_to(b"x", SocketAddr::new(self.proxy.ip(), 7));
            let answer = tokio::time::timeout(200 * MS, socket.recv_from()).await;
            let now = self.start.elapsed();
            ensure!(answer.is_ok() || now > OTHERS_END, "no answer at {now:?}");
            sleep(50 * MS).await;
        }
        Ok(())
    }
}

async fn echo_until(mut socket: Box<dyn Socket>, end: Instant) -> Result {
    socket.write_all(b"x").await?;
    socket.read_u8().await?;
    sleep_until(end).await;
    echoes(socket, b"the end").await
}

async fn read_response(mut socket: Box<dyn Socket>) -> Result<Vec<u8>> {
    let mut response = Vec::new();
    socket.read_to_end(&mut response).await?;
    let start = String::from_utf8_lossy(&response[..response.len().min(300)]);
    ensure!(start.starts_with("HTTP/1.1 200"), "received: {start}");
    Ok(response)
}
