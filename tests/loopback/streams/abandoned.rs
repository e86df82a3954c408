//! Users that disconnect without notice leave no stream, task or connection behind, in any state of their stream.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::fleet::{Pair, http_ingress, tcp_ingress};
use mesh_harness::services::Service;
use mesh_harness::{depth, probe, quic};
use mesh_proto::close::ResetCode;
use mesh_proto::principal::Principal;
use mesh_proto::wire::{ALPN_USER, Answer, Dial, Open};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;

use crate::streams::support::{body, deaf, endless, streams_open};

/// Clients that are connected at the same time: each has four sockets in this process, with their buffers.
const AT_ONCE: usize = 125;

/// Resources that must return to their earlier counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Resources {
    tasks: usize,
    streams: (u64, u64),
    connections: usize,
}

impl Resources {
    fn now(pair: &Pair, service: &Service) -> Self {
        Self {
            tasks: Handle::current().metrics().num_alive_tasks(),
            streams: (
                streams_open(&pair.proxy).unwrap_or(u64::MAX),
                streams_open(&pair.agent).unwrap_or(u64::MAX),
            ),
            connections: service.open(),
        }
    }

    async fn wait_for_return(self, pair: &Pair, service: &Service) -> Result {
        let mut last = self;
        probe::until("all resources are released", || {
            last = Self::now(pair, service);
            last == self
        })
        .await
        .map_err(|error| error.context(format!("{last:?} instead of {self:?}")))
    }
}

/// Connects with a small receive buffer.
async fn connect(to: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(16 << 10)?;
    Ok(socket.connect(to).await?)
}

/// Users disconnect during a download through each ingress, and in the proxy's process.
#[tokio::test]
async fn reset_reaches_the_other_end() -> Result {
    let service = Service::start(|mut stream, _| async move {
        // The service answers only after a request: the head of an HTTP request, or four bytes.
        stream.read_exact(&mut [0; 4]).await?;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000000\r\n\r\n")
            .await?;
        loop {
            stream.write_all(body(16 << 10)).await?;
        }
    })
    .await?;
    let ingresses = vec![tcp_ingress("a1", &service.rule())?, http_ingress()];
    let pair = Pair::start_with(
        &[service.rule()],
        |config| {
            config.ingresses = ingresses;
            config.common.quic.stream_window_bytes = 64 << 10;
        },
        |_| {},
    )
    .await?;
    let (tcp, http) = (pair.proxy.ingress(0)?, pair.proxy.ingress(1)?);
    let dialer = pair.proxy.as_proxy()?.dialer("a1")?;
    let request = format!(
        "GET /client/a1/http/{}/ HTTP/1.1\r\nhost: localhost\r\n\r\n",
        service.addr
    );
    let before = Resources::now(&pair, &service);

    let clients = depth(2, 8) * AT_ONCE;
    let mut vanished = 0;
    while vanished < clients {
        let mut sockets = Vec::new();
        let mut streams = Vec::new();
        for client in 0..AT_ONCE {
            match client % 4 {
                // Some clients have already ended their upload.
                0 | 1 => {
                    let mut socket = connect(tcp).await?;
                    socket.write_all(b"GET ").await?;
                    if client % 8 == 0 {
                        socket.shutdown().await?;
                    }
                    sockets.push(socket);
                }
                2 => {
                    let mut socket = connect(http).await?;
                    socket.write_all(request.as_bytes()).await?;
                    sockets.push(socket);
                }
                _ => {
                    let mut stream = dialer.dial(&service.rule()).await?;
                    stream.write_all(b"GET ").await?;
                    streams.push(stream);
                }
            }
        }
        let mut part = [0; 1024];
        for socket in &mut sockets {
            socket.read_exact(&mut part).await?;
        }
        for stream in &mut streams {
            stream.read_exact(&mut part).await?;
        }
        vanished += sockets.len() + streams.len();
        // New streams can overtake the resets of the previous ones.
        probe::until("only the current connections are open", || {
            service.open() == before.connections + AT_ONCE
        })
        .await
        .map_err(|error| error.context(format!("{} are open", service.open())))?;
    }
    ensure!(
        service.accepted() == clients,
        "{} were served",
        service.accepted()
    );
    before.wait_for_return(&pair, &service).await
}

/// Users disconnect while both sides are idle, while their upload is blocked, and after the end of their upload.
#[tokio::test]
async fn silent_streams_are_closed() -> Result {
    let silent = deaf().await?;
    let pair = Pair::start(&[silent.rule()], vec![tcp_ingress("a1", &silent.rule())?]).await?;
    let ingress = pair.proxy.ingress(0)?;
    let before = Resources::now(&pair, &silent);

    let idle = TcpStream::connect(ingress).await?;
    let mut ended = TcpStream::connect(ingress).await?;
    ended.shutdown().await?;
    let mut upload = TcpStream::connect(ingress).await?;
    let full = tokio::time::timeout(Duration::from_secs(1), async {
        while upload.write_all(&[1; 64 << 10]).await.is_ok() {}
    });
    ensure!(full.await.is_err(), "the upload broke");
    probe::until("three streams are open", || silent.open() == 3).await?;

    for socket in [idle, ended, upload] {
        socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    }
    before.wait_for_return(&pair, &silent).await
}

/// A user stops one of its QUIC streams and keeps its connection. The service is silent, so that no failed write
/// notifies the agent.
#[tokio::test]
async fn a_stream_that_a_user_stops_is_closed() -> Result {
    let (silent, endless) = (deaf().await?, endless().await?);
    let pair = Pair::start(&[silent.rule(), endless.rule()], Vec::new()).await?;
    let alice = pair.pki.issue(Kind::User, "alice")?;
    let user = quic::connect(pair.proxy.quic_addr()?, &alice, ALPN_USER).await?;
    let dial = |service: &Service| -> Result<Open> {
        Ok(Open::Dial(Dial {
            target: service.rule().parse()?,
            agent: "a1".parse()?,
            principal: Principal::User("alice".parse()?),
            hops_left: 0,
            deadline_ms: 10_000,
            trace: None,
            ext: Vec::new(),
        }))
    };
    let before = Resources::now(&pair, &silent);
    for finished in [false, true] {
        let (answer, mut send, mut recv) = quic::ask(&user.connection, &dial(&silent)?).await?;
        ensure!(matches!(answer, Answer::Opened(_)), "{answer:?}");
        probe::until("the stream is open", || silent.open() == 1).await?;
        if finished {
            send.finish()?;
            recv.stop(ResetCode::Cancelled.code().into())?;
        }
        drop((send, recv));
        before.wait_for_return(&pair, &silent).await?;
    }
    let (answer, _send, mut recv) = quic::ask(&user.connection, &dial(&endless)?).await?;
    ensure!(matches!(answer, Answer::Opened(_)), "{answer:?}");
    recv.read_exact(&mut [0; 1000]).await?;
    recv.stop(ResetCode::Cancelled.code().into())?;
    before.wait_for_return(&pair, &silent).await?;
    ensure!(
        user.connection.close_reason().is_none(),
        "the user's connection was closed"
    );
    Ok(())
}
