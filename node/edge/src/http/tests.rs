//! A proxy and an agent on loopback, with scripted targets.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod bodies;
mod connections;
mod endings;
mod forwarding;
mod framing;
mod notice;
mod refusals;
mod secured;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_agent::{Agent, AgentAssembly, Listeners};
use mesh_config::{AgentConfig, IngressConfig, IngressKind, NodeSpec, ProxyConfig};
use mesh_io::clock::WallClock;
use mesh_io::net::SystemNetwork;
use mesh_link::hooks::{DialInfo, Hooks};
use mesh_proto::allow::AllowList;
use mesh_proto::grant::{Grant, Permission};
use mesh_proto::principal::Principal;
use mesh_proxy::{Proxy, ProxyAssembly};
use mesh_quic::random::Random;
use prometheus::Registry;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// The timeout of each test step.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns an address that refuses connections. The socket keeps other tests from listening there.
fn closed_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

struct Mesh {
    authority: Authority,
    proxy: Proxy,
    agent: Agent,
    ingress: SocketAddr,
    /// The principals of all authorized requests, in order.
    principals: Arc<Mutex<Vec<Principal>>>,
}

impl Mesh {
    async fn start() -> Self {
        Self::start_with(|_, _| {}).await
    }

    /// `change` can modify the ingress's config before the start.
    async fn start_with(change: impl FnOnce(&Authority, &mut IngressConfig)) -> Self {
        let authority = Authority::create(
            "test.example.com".parse().unwrap(),
            &Validity::days(2).unwrap(),
        )
        .unwrap();
        let mut ingress = IngressConfig::new(
            ([127, 0, 0, 1], 0).into(),
            IngressKind::Http { upstream_ca: None },
        );
        change(&authority, &mut ingress);
        let mut config = ProxyConfig::new(
            credentials(&authority, Kind::Proxy, "p1"),
            "blue".parse().unwrap(),
        );
        config.common.quic.listen = ([127, 0, 0, 1], 0).into();
        config.common.drain_deadline = Duration::from_secs(5);
        config.drain_notice = Duration::ZERO;
        config.ingresses = vec![ingress];
        let clients = ["ingress:*", "token:*", "user:*"];
        config.grants = vec![Grant {
            who: clients.map(|who| who.parse().unwrap()).into(),
            may: [Permission::Dial].into(),
            agents: None,
            targets: None,
        }];
        let principals = Arc::new(Mutex::new(Vec::new()));
        let seen = principals.clone();
        let authorizer = move |dial: &DialInfo| {
            seen.lock().unwrap().push(dial.principal.clone());
            Ok(())
        };
        let hooks = Hooks {
            authorizer: Some(Arc::new(authorizer)),
            ..Hooks::default()
        };
        let proxy = Proxy::from_spec(
            NodeSpec::new(config),
            ProxyAssembly {
                network: Arc::new(SystemNetwork),
                registry: Registry::new(),
                random: Random::system(),
                clock: WallClock::system(),
                hooks,
                store: None,
                shards: vec![Handle::current()],
                edge: crate::create,
                signer: None,
            },
        )
        .await
        .unwrap();
        let mut config = AgentConfig::new(
            credentials(&authority, Kind::Agent, "a1"),
            vec![proxy.quic_addr().to_string()],
        );
        config.common.drain_deadline = Duration::from_secs(1);
        config.allow = AllowList(vec![
            "127.0.0.1:*".parse().unwrap(),
            "localhost:*".parse().unwrap(),
        ]);
        let assembly = AgentAssembly {
            network: Arc::new(SystemNetwork),
            registry: Registry::new(),
            random: Random::system(),
            clock: WallClock::system(),
            hooks: Hooks::default(),
            shards: vec![Handle::current()],
            extend: |_, _| {},
            listeners: Listeners::default(),
        };
        let agent = Agent::from_spec(NodeSpec::new(config), assembly, None).unwrap();
        for _ in 0..500 {
            if !proxy.agent_connections().is_empty() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let ingress = proxy.ingress_addrs()[0];
        Self {
            authority,
            proxy,
            agent,
            ingress,
            principals,
        }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.ingress).await.unwrap()
    }

    /// Sends `request` after replacing `TARGET` and `HOST`. The caller reads the response.
    async fn send(&self, target: SocketAddr, request: &str) -> TcpStream {
        let mut stream = self.connect().await;
        stream
            .write_all(self.fill(target, request).as_bytes())
            .await
            .unwrap();
        stream
    }

    fn fill(&self, target: SocketAddr, request: &str) -> String {
        request
            .replace("TARGET", &format!("/client/a1/http/{target}"))
            .replace("HOST", &format!("Host: {}", self.ingress))
    }

    /// Sends `request`, which must contain `Connection: close`, and returns the response.
    async fn fetch(&self, target: SocketAddr, request: &str) -> String {
        let mut stream = self.send(target, request).await;
        read_all(&mut stream).await.unwrap()
    }

    async fn stop(self) {
        self.agent.shutdown().await;
        self.proxy.shutdown().await;
    }
}

fn credentials(authority: &Authority, kind: Kind, name: &str) -> Arc<Credentials> {
    let request = Request::new(kind, name.parse().unwrap(), Validity::days(1).unwrap());
    let issued = authority.issue(&request).unwrap();
    let (ca, cert, key) = (authority.ca_pem(), &issued.cert_pem, &issued.key_pem);
    Arc::new(Credentials::from_pem(ca.as_bytes(), cert.as_bytes(), key.as_bytes()).unwrap())
}

/// Reads to the end. Returns an error if the connection breaks.
async fn read_all(stream: &mut (impl AsyncRead + Unpin)) -> std::io::Result<String> {
    let mut text = Vec::new();
    tokio::time::timeout(STEP_TIMEOUT, stream.read_to_end(&mut text))
        .await
        .expect("no end")?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

/// Reads until the text contains `end`.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        let read = tokio::time::timeout(STEP_TIMEOUT, stream.read_u8()).await;
        match read.unwrap_or_else(|_| panic!("no {end:?} in {text:?}")) {
            Ok(byte) => text.push(char::from(byte)),
            Err(error) => panic!("{error} in {text:?}, before {end:?}"),
        }
    }
    text
}

/// A target, which stops when it is dropped.
struct Target {
    addr: SocketAddr,
    accepted: Arc<Mutex<usize>>,
    _tasks: JoinSet<()>,
}

impl Target {
    /// Runs `serve` for each connection, with the number of the connection from 0.
    async fn start<F, Fut>(serve: F) -> Self
    where
        F: Fn(TcpStream, usize) -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let accepted = Arc::new(Mutex::new(0));
        let count = accepted.clone();
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let number = {
                    let mut count = count.lock().unwrap();
                    *count += 1;
                    *count - 1
                };
                connections.spawn(serve(stream, number));
            }
        });
        Self {
            addr,
            accepted,
            _tasks: tasks,
        }
    }

    /// Responds to each request with the request's own head as text, after it has received
    /// `body_end`. Keeps the connection open.
    async fn mirror(body_end: &'static str) -> Self {
        Self::start(move |mut stream, _| async move {
            loop {
                let mut request = String::new();
                while !request.ends_with(body_end) {
                    let Ok(byte) = stream.read_u8().await else {
                        return;
                    };
                    request.push(char::from(byte));
                }
                let head = format!(
                    "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n",
                    request.len()
                );
                if stream
                    .write_all(format!("{head}{request}").as_bytes())
                    .await
                    .is_err()
                {
                    return;
                }
            }
        })
        .await
    }

    fn accepted(&self) -> usize {
        *self.accepted.lock().unwrap()
    }
}
