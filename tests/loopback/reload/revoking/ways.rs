//! The ways into a proxy: their configs, and a client for each.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use certs::Credentials;
use data_encoding::BASE64;
use mesh_harness::hostile::{self, careless_tls};
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

pub(super) const TOKEN: &str = "the-token-of-bob-0123456789";

/// The wait for something that may never come. Tests repeat a check that it can falsify.
const SILENCE: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listener {
    Http,
    /// A site with the restrictions of its ingress.
    Sites,
    /// A site with its own restrictions.
    Site,
    Passthrough,
    Connect,
    Socks5,
    Tcp,
    Udp,
    /// The local port of `mesh forward`.
    Forward,
    Admin,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Auth {
    Open,
    Token,
    ClientCa,
    Users,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Way {
    pub(super) listener: Listener,
    pub(super) auth: Auth,
    pub(super) address: SocketAddr,
}

impl Way {
    /// Returns each listener with each method that it supports. A node has only one admin listener, which gets `admin`.
    pub(super) fn all(admin: Auth) -> Result<Vec<Self>> {
        let every = &[Auth::Open, Auth::Token, Auth::ClientCa, Auth::Users][..];
        let mut ways = Vec::new();
        for (listener, methods) in [
            (Listener::Http, every),
            (Listener::Sites, every),
            (Listener::Site, every),
            (Listener::Passthrough, &[Auth::Open]),
            (Listener::Connect, every),
            (Listener::Socks5, &[Auth::Open, Auth::Token]),
            (Listener::Tcp, &[Auth::Open, Auth::ClientCa, Auth::Users]),
            (Listener::Udp, &[Auth::Open]),
            (Listener::Forward, &[Auth::Users]),
            (Listener::Admin, &[admin]),
        ] {
            for &auth in methods {
                let address = free_port()?;
                ways.push(Self {
                    listener,
                    auth,
                    address,
                });
            }
        }
        Ok(ways)
    }

    pub(super) fn has_certificate(self) -> bool {
        matches!(self.auth, Auth::ClientCa | Auth::Users)
    }

    /// Returns the tables of the config, with further `keys` beside `auth`.
    pub(super) fn tables(self, target: &Target, keys: &str) -> String {
        let auth = match self.auth {
            Auth::Open => "",
            Auth::Token => "auth.tokens_file = 'tokens'",
            Auth::ClientCa => "auth.client_ca = 'clients.pem'",
            Auth::Users => "auth.users = true",
        };
        let tls = if self.has_certificate() {
            "tls = { cert = 'node.pem', key = 'node.key' }"
        } else {
            ""
        };
        let (address, access) = (self.address, format!("{auth}\n{keys}\n"));
        let ingress = |kind| format!("[[ingress]]\nkind = '{kind}'\nlisten = '{address}'\n{tls}\n");
        let backend = format!("agent = 'a1'\ntarget = '{}'\n", target.tcp.addr);
        let site = format!(
            "[[site]]\nname = '{}'\ningresses = ['{address}']\n{backend}",
            self.host()
        );
        match self.listener {
            Listener::Http => ingress("http") + &access,
            Listener::Sites => ingress("sites") + &access + &site,
            Listener::Site => ingress("sites") + &site + &access,
            Listener::Passthrough => {
                ingress("sites") + &site + &access + "scheme = 'passthrough'\nopen = true\n"
            }
            Listener::Connect => ingress("connect") + &access + "agent = 'a1'\n",
            Listener::Socks5 => ingress("socks5") + &access + "agent = 'a1'\n",
            Listener::Tcp => ingress("tcp") + &access + &backend,
            Listener::Udp => {
                ingress("udp") + &format!("{access}agent = 'a1'\ntarget = 'udp:{}'\n", target.udp)
            }
            Listener::Forward => String::new(),
            Listener::Admin => format!("[admin]\nlisten = '{address}'\n{access}"),
        }
    }

    fn host(self) -> String {
        if matches!(self.listener, Listener::Http | Listener::Admin) {
            "localhost".to_owned()
        } else {
            format!("s{}.localhost", self.address.port())
        }
    }

    /// Opens a connection that works.
    pub(super) async fn enter(self, target: &Target, client: &Credentials) -> Result<Connection> {
        let mut connection =
            timeout(probe::PATIENCE, self.connect(target.tcp.addr, client)).await??;
        connection.check().await?;
        Ok(connection)
    }

    async fn connect(self, target: SocketAddr, client: &Credentials) -> Result<Connection> {
        if self.listener == Listener::Udp {
            let socket = UdpSocket::bind("127.0.0.1:0").await?;
            socket.connect(self.address).await?;
            return Ok(Connection::Flow(socket));
        }
        let socket = TcpStream::connect(self.address).await?;
        socket.set_nodelay(true)?;
        let mut stream: Box<dyn Stream> = Box::new(socket);
        let host = self.host();
        let tls = Arc::new(careless_tls(Some(hostile::identity(client)?), &[])?.0);
        if self.has_certificate() && self.listener != Listener::Forward {
            let connector = TlsConnector::from(tls.clone());
            stream = Box::new(connector.connect(host.clone().try_into()?, stream).await?);
        }
        let token = if self.auth == Auth::Token { TOKEN } else { "" };
        let get = |path: &str| {
            format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Mesh-Token: {token}\r\n")
        };
        match self.listener {
            Listener::Http | Listener::Sites | Listener::Site => {
                let head = get(&format!("/client/a1/http/{target}/")) + UPGRADE;
                request(&mut stream, &head, "101").await?;
            }
            Listener::Connect => {
                let password = BASE64.encode(format!("a1:{token}").as_bytes());
                let head = format!(
                    "CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nProxy-Authorization: Basic {password}\r\n"
                );
                request(&mut stream, &head, "200").await?;
            }
            Listener::Socks5 => {
                let method = if token.is_empty() { 0 } else { 2 };
                exchange(&mut stream, &[5, 1, method], &[5, method]).await?;
                if !token.is_empty() {
                    let login = [
                        &b"\x01\x02a1"[..],
                        &[token.len().try_into()?],
                        token.as_bytes(),
                    ];
                    exchange(&mut stream, &login.concat(), &[1, 0]).await?;
                }
                let [high, low] = target.port().to_be_bytes();
                exchange(&mut stream, &[5, 1, 0, 1, 127, 0, 0, 1, high, low], &[5, 0]).await?;
                stream.read_exact(&mut [0; 8]).await?;
            }
            Listener::Passthrough => {
                let mut hello = Vec::new();
                rustls::ClientConnection::new(tls, host.try_into()?)?.write_tls(&mut hello)?;
                exchange(&mut stream, &hello, &hello).await?;
            }
            Listener::Admin => {
                request(
                    &mut stream,
                    &(get("/api/v1/events") + "Connection: close\r\n"),
                    "200",
                )
                .await?;
                return Ok(Connection::Events(stream));
            }
            Listener::Tcp | Listener::Udp | Listener::Forward => {}
        }
        Ok(Connection::Echo(stream))
    }
}

const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\n";

pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

pub(super) enum Connection {
    Echo(Box<dyn Stream>),
    Events(Box<dyn Stream>),
    Flow(UdpSocket),
}

impl Connection {
    /// Waits for the end of an idle stream, and returns whether that is an error.
    pub(super) async fn is_reset(&mut self) -> bool {
        let Self::Echo(stream) = self else {
            return false;
        };
        matches!(
            timeout(probe::PATIENCE, stream.read(&mut [0])).await,
            Ok(Err(_))
        )
    }

    /// Fails if the connection has ended.
    pub(super) async fn check(&mut self) -> Result {
        match self {
            Self::Echo(stream) => {
                timeout(probe::PATIENCE, exchange(stream, b"ping", b"ping")).await??;
            }
            Self::Events(stream) => ensure!(
                timeout(SILENCE / 10, stream.read_to_end(&mut Vec::new()))
                    .await
                    .is_err()
            ),
            Self::Flow(socket) => {
                socket.send(b"ping").await?;
                timeout(SILENCE, socket.recv(&mut [0; 4])).await??;
            }
        }
        Ok(())
    }
}

/// Echoes over UDP and TCP; after an HTTP request, it first accepts the upgrade.
pub(super) struct Target {
    pub(super) tcp: Service,
    pub(super) udp: SocketAddr,
    _task: JoinSet<()>,
}

impl Target {
    pub(super) async fn start() -> Result<Self> {
        let tcp = Service::start(|mut stream, _| async move {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first == *b"G" {
                read_head(&mut stream).await?;
                let head = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n");
                stream.write_all(head.as_bytes()).await?;
            }
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await.map(drop)
        });
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        let (udp, mut task) = (socket.local_addr()?, JoinSet::new());
        task.spawn(async move {
            let mut packet = [0; 4];
            while let Ok((_, from)) = socket.recv_from(&mut packet).await {
                let _ = socket.send_to(&packet, from).await;
            }
        });
        Ok(Self {
            tcp: tcp.await?,
            udp,
            _task: task,
        })
    }
}

async fn exchange(stream: &mut impl Stream, sent: &[u8], expected: &[u8]) -> Result {
    stream.write_all(sent).await?;
    stream.flush().await?;
    let mut received = vec![0; expected.len()];
    stream.read_exact(&mut received).await?;
    ensure!(received == expected, "{received:?}");
    Ok(())
}

async fn request(stream: &mut impl Stream, head: &str, status: &str) -> Result {
    stream.write_all(format!("{head}\r\n").as_bytes()).await?;
    stream.flush().await?;
    let head = read_head(stream).await?;
    ensure!(head.split(' ').nth(1) == Some(status), "{head}");
    Ok(())
}

pub(super) async fn read_head(stream: &mut impl Stream) -> std::io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await?.into());
    }
    Ok(head)
}
