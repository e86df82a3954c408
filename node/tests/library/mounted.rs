//! Proxies without sockets of their own, which are mounted in the axum router of a program.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::routing::get;
use certs::{Authority, Credentials, Kind, Request, Validity};
use http::StatusCode;
use hyper::server::conn::http1;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use mesh_tunnel::Proxy;
use mesh_tunnel::app::{self, Bound, Parts};
use mesh_tunnel::config::{AgentConfig, NodeConfig, ProxyConfig, Settings};
use mesh_tunnel::net::{BoxFuture, Listener, Network, Socket, SystemNetwork, UdpBinding};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

const PATIENCE: Duration = Duration::from_secs(60);

/// The system's network, on which a node can connect over TCP but cannot bind a port.
#[derive(Debug)]
struct NoPorts;

impl Network for NoPorts {
    fn bind_udp(&self, address: SocketAddr, _: u16) -> io::Result<UdpBinding> {
        panic!("a node binds udp {address}")
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        panic!("a node binds tcp {address}")
    }

    fn quic_runtime(&self) -> Arc<dyn mesh_tunnel::net::QuicRuntime> {
        SystemNetwork.quic_runtime()
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        SystemNetwork.connect(address)
    }

    fn connect_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        SystemNetwork.connect_unix(path)
    }

    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        SystemNetwork.resolve(host, port)
    }
}

/// An authority, and the web servers of a test. Dropping it stops them.
struct ControlPlane {
    authority: Authority,
    servers: JoinSet<io::Result<()>>,
}

impl ControlPlane {
    fn new() -> Result<Self> {
        Ok(Self {
            authority: Authority::create("example.com".parse()?, &Validity::days(1)?)?,
            servers: JoinSet::new(),
        })
    }

    fn identity(&self, kind: Kind, name: &str) -> Result<Arc<Credentials>> {
        let request = Request::new(kind, name.parse()?, Validity::days(1)?);
        let issued = self.authority.issue(&request)?;
        Ok(Arc::new(Credentials::from_pem(
            self.authority.ca_pem().as_bytes(),
            issued.cert_pem.as_bytes(),
            issued.key_pem.as_bytes(),
        )?))
    }

    fn proxy_settings(&self, name: &str, peers: &[SocketAddr]) -> Result<Settings> {
        let mut config = ProxyConfig::new(self.identity(Kind::Proxy, name)?, "default".parse()?);
        config.peers = peers.iter().copied().map(url).collect();
        config.drain_notice = Duration::ZERO;
        let mut settings = Settings::from(config);
        settings.set_udp_listen(false);
        Ok(settings)
    }

    /// Starts a proxy and its web server, and returns the address of the latter.
    async fn replica(&mut self, name: &str, peers: &[SocketAddr]) -> Result<(Bound, SocketAddr)> {
        let node = start(self.proxy_settings(name, peers)?).await?;
        let routes = Router::new()
            .route("/hello", get(async || "hello"))
            .nest_service("/connect", proxy(&node).service());
        Ok((node, self.serve(routes).await?))
    }

    /// Starts an agent whose `service:greet` sends a greeting.
    async fn agent(&mut self, name: &str, url: String) -> Result<Bound> {
        let config = AgentConfig::new(self.identity(Kind::Agent, name)?, vec![url]);
        let node = start(config.into()).await?;
        let mut listener = node.agent().unwrap().listen("greet")?;
        self.servers.spawn(async move {
            while let Some((mut stream, _)) = listener.accept().await {
                stream.read_to_end(&mut Vec::new()).await?;
                stream.write_all(b"greetings").await?;
                stream.shutdown().await?;
            }
            Ok(())
        });
        Ok(node)
    }

    async fn serve(&mut self, routes: Router) -> Result<SocketAddr> {
        let (listener, address) = listen().await?;
        let service = routes.into_make_service_with_connect_info::<SocketAddr>();
        self.servers
            .spawn(axum::serve(listener, service).into_future());
        Ok(address)
    }

    /// Starts a TCP load balancer that uses the `backends` in turn.
    async fn balance(&mut self, backends: Vec<SocketAddr>) -> Result<SocketAddr> {
        let (listener, address) = listen().await?;
        self.servers.spawn(async move {
            let mut connections = JoinSet::new();
            for backend in backends.into_iter().cycle() {
                let (mut client, _) = listener.accept().await?;
                connections.spawn(async move {
                    let mut server = TcpStream::connect(backend).await?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                });
            }
            Ok(())
        });
        Ok(address)
    }
}

#[tokio::test]
async fn an_agent_connects_beside_the_routes_of_the_program() -> Result<()> {
    let mut plane = ControlPlane::new()?;
    let (node, address) = plane.replica("p1", &[]).await?;
    assert_eq!(proxy(&node).quic_addr(), "0.0.0.0:0".parse()?);
    let _agent = plane.agent("a1", url(address)).await?;
    assert_greets(&node, "a1").await?;

    let remote = proxy(&node).agent_connections()[0].remote;
    assert_eq!(remote.ip(), address.ip());
    assert!(![0, address.port()].contains(&remote.port()), "{remote}");
    assert_eq!(fetch(address, "/hello").await?.1, "hello");
    let (status, _) = fetch(address, "/connect/mesh-transport").await?;
    assert_eq!(status, StatusCode::UPGRADE_REQUIRED);

    timeout(PATIENCE, node.shutdown()).await?;
    let (status, _) = fetch(address, "/connect/mesh-transport").await?;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(fetch(address, "/hello").await?.1, "hello");
    Ok(())
}

#[tokio::test]
async fn a_middleware_supplies_the_address_however_the_service_is_mounted() -> Result<()> {
    let mut plane = ControlPlane::new()?;
    let node = start(plane.proxy_settings("p1", &[])?).await?;
    // `X-Forwarded-For` has no port. The proxy sends nothing to this address.
    let forwarded: SocketAddr = "127.0.0.7:0".parse()?;
    let service = proxy(&node)
        .service()
        .layer(axum::Extension(ConnectInfo(forwarded)));
    let with_fallback = || Router::new().fallback(async || "hello");
    for (name, prefix, routes) in [
        ("a1", "/a/b", with_fallback().nest("/a/b", service.clone())),
        ("a2", "", with_fallback().merge(service.clone())),
        ("a3", "", Router::new().fallback_service(service.clone())),
    ] {
        let address = plane.serve(routes).await?;
        let url = format!("http://{address}{prefix}");
        let _agent = plane.agent(name, url).await?;
        assert_greets(&node, name).await?;
        for connection in proxy(&node).agent_connections() {
            assert_eq!(connection.remote.ip(), forwarded.ip());
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_hyper_server_can_have_tls_and_any_type_of_stream() -> Result<()> {
    let mut plane = ControlPlane::new()?;
    let node = start(plane.proxy_settings("p1", &[])?).await?;
    for (name, is_known_type) in [("a1", true), ("a2", false)] {
        let (listener, address) = listen().await?;
        let tls = TlsAcceptor::from(Arc::new(certs::unauthenticated_server_config()?));
        let routes = proxy(&node).service();
        plane.servers.spawn(async move {
            loop {
                let (stream, remote) = listener.accept().await?;
                let stream = tls.accept(stream).await?;
                let routes = routes.clone().layer(axum::Extension(ConnectInfo(remote)));
                let service = TowerToHyperService::new(routes);
                let server = http1::Builder::new();
                let served = if is_known_type {
                    let io = TokioIo::new(stream);
                    server.serve_connection(io, service).with_upgrades().await
                } else {
                    let io = TokioIo::new(BufReader::new(stream));
                    server.serve_connection(io, service).with_upgrades().await
                };
                served.map_err(io::Error::other)?;
            }
        });
        let _agent = plane.agent(name, format!("https://{address}")).await?;
        assert_greets(&node, name).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_server_without_client_addresses_gets_the_remedy() -> Result<()> {
    let mut plane = ControlPlane::new()?;
    let node = start(plane.proxy_settings("p1", &[])?).await?;
    let (listener, address) = listen().await?;
    let server = axum::serve(listener, proxy(&node).service());
    plane.servers.spawn(server.into_future());

    let (status, text) = fetch(address, "/mesh-transport").await?;
    assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR);
    assert!(text.contains("into_make_service_with_connect_info"));

    drop(node);
    let (status, _) = fetch(address, "/mesh-transport").await?;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    Ok(())
}

#[tokio::test]
async fn replicas_peer_by_url_also_after_a_reload_and_a_restart() -> Result<()> {
    let mut plane = ControlPlane::new()?;
    let (first, first_address) = plane.replica("p1", &[]).await?;
    let _agent = plane.agent("a1", url(first_address)).await?;

    let mut settings = plane.proxy_settings("p2", &[])?;
    let second = start(settings.clone()).await?;
    settings.set_udp_listen(true).edit_config(|config| {
        if let NodeConfig::Proxy(config) = config {
            config.peers = vec![url(first_address)];
        }
    });
    let reloaded = second.apply(settings)?;
    assert_eq!(reloaded.changed, ["proxy.peers"]);
    assert_eq!(reloaded.needs_restart, ["quic.listen"]);
    assert_greets(&second, "a1").await?;
    assert!(proxy(&second).agent_connections().is_empty());

    drop(second);
    let (second, second_address) = plane.replica("p2", &[first_address]).await?;
    assert_greets(&second, "a1").await?;
    let _other = plane.agent("a2", url(second_address)).await?;
    assert_greets(&first, "a2").await
}

#[tokio::test]
async fn an_agent_finds_both_replicas_through_one_url() -> Result<()> {
    let mut plane = ControlPlane::new()?;
    let (first, first_address) = plane.replica("p1", &[]).await?;
    let (second, second_address) = plane.replica("p2", &[first_address]).await?;
    let backends = vec![first_address, first_address, second_address];
    let balancer = plane.balance(backends).await?;

    let connections = Arc::new(AtomicUsize::new(0));
    let has_both = Arc::new(tokio::sync::Notify::new());
    let mut parts = parts();
    parts.hooks.on_connect = Some(Arc::new({
        let has_both = has_both.clone();
        move |_| {
            if connections.fetch_add(1, Ordering::Relaxed) == 1 {
                has_both.notify_one();
            }
        }
    }));
    let config = AgentConfig::new(plane.identity(Kind::Agent, "a1")?, vec![url(balancer)]);
    let _agent = app::start(config.into(), parts).await?;
    timeout(PATIENCE, has_both.notified()).await?;
    assert_eq!(proxy(&first).agent_connections().len(), 1);
    assert_eq!(proxy(&second).agent_connections().len(), 1);
    Ok(())
}

fn parts() -> Parts {
    let mut parts = Parts::current();
    parts.network = Arc::new(NoPorts);
    parts
}

async fn start(settings: Settings) -> Result<Bound> {
    Ok(app::start(settings, parts()).await?)
}

fn proxy(node: &Bound) -> &Proxy {
    node.proxy().unwrap()
}

fn url(server: SocketAddr) -> String {
    format!("http://{server}/connect")
}

async fn listen() -> Result<(TcpListener, SocketAddr)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

async fn fetch(server: SocketAddr, path: &str) -> Result<(StatusCode, String)> {
    let client = Client::builder(TokioExecutor::new()).build_http::<Body>();
    let response = client
        .get(format!("http://{server}{path}").parse()?)
        .await?;
    let status = response.status();
    let body = to_bytes(Body::new(response.into_body()), 1024).await?;
    Ok((status, String::from_utf8(body.to_vec())?))
}

/// Waits for `agent`, and dials its service through the proxy of `node`.
async fn assert_greets(node: &Bound, agent: &str) -> Result<()> {
    timeout(PATIENCE, proxy(node).wait_for(agent)).await??;
    let mut stream = proxy(node).dialer(agent)?.dial("service:greet").await?;
    stream.shutdown().await?;
    let mut text = String::new();
    timeout(PATIENCE, stream.read_to_string(&mut text)).await??;
    assert_eq!(text, "greetings");
    Ok(())
}
