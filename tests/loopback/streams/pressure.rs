//! Limits of what a slow reader may buffer, and isolation of other streams from it.

use std::sync::atomic::Ordering;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::fleet::{Node, Pair, tcp_ingress};
use mesh_harness::network::TestNetwork;
use mesh_harness::probe::{self};
use mesh_harness::services::Service;
use node::user::forward::Forwarder;
use node::user::{UserClient, UserConfig, UserParts};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::streams::support::{Handled, MIB, body, endless, expect_whole, ping_pong, sent};

/// The bytes that a forwarder may hold besides QUIC's window: the chunks of the one write that waits for the socket
/// (192 KiB at most).
const IN_HAND_BYTES: u64 = 192 << 10;

/// The maximum number of bytes in one read from a socket.
const BLOCK_BYTES: u64 = 256 << 10;

/// One direction of all streams between two nodes.
#[derive(Clone, Copy)]
struct Direction<'a> {
    sender: &'a Node,
    sender_net: &'a TestNetwork,
    receiver_net: &'a TestNetwork,
}

impl<'a> Direction<'a> {
    fn download(handled: &'a Handled) -> Self {
        Self {
            sender: &handled.pair.agent,
            sender_net: &handled.agent_net,
            receiver_net: &handled.proxy_net,
        }
    }

    fn upload(handled: &'a Handled) -> Self {
        Self {
            sender: &handled.pair.proxy,
            sender_net: &handled.proxy_net,
            receiver_net: &handled.agent_net,
        }
    }

    /// Returns the bytes that the sender has read from sockets, and not yet written to QUIC.
    fn at_sender(self) -> Result<u64> {
        let read = self.sender_net.read();
        Ok(read.saturating_sub(sent(self.sender)?))
    }

    /// Returns the bytes that the sender has written to QUIC, and the receiver not yet to sockets.
    fn at_receiver(self) -> Result<u64> {
        let sent = sent(self.sender)?;
        Ok(sent.saturating_sub(self.receiver_net.written()))
    }

    /// Waits until the receiver holds `bytes`, and cannot write to so many `sockets`.
    async fn wait_until_full(self, bytes: u64, sockets: usize) -> Result {
        probe::eventually("the window is full", || async {
            let held = self.at_receiver()?;
            ensure!(held >= bytes, "{held} bytes, not {bytes}");
            let blocked = self.receiver_net.blocked();
            ensure!(
                blocked >= sockets,
                "{blocked} sockets are full, not {sockets}"
            );
            Ok(())
        })
        .await
    }
}

/// Who stops reading.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SlowReader {
    /// A user in the proxy's process, for whom QUIC's window is the only buffer.
    Library,
    User,
    Target,
}

fn default_window() -> u64 {
    node::config::QuicConfig::default()
        .stream_window_bytes
        .into()
}

/// The peer offers endless data, in either direction and to either kind of reader. The bytes that the nodes have read
/// and not yet written stay below the stream window, and other streams continue.
#[tokio::test]
async fn slow_reader_is_bounded() -> Result {
    let window = default_window();
    for reader in [SlowReader::Library, SlowReader::User, SlowReader::Target] {
        let target = match reader {
            SlowReader::Library | SlowReader::User => endless().await?,
            SlowReader::Target => Service::silent().await?,
        };
        let echo = Service::echo().await?;
        let ingresses = vec![
            tcp_ingress("a1", &target.rule())?,
            tcp_ingress("a1", &echo.rule())?,
        ];
        let allow = [target.rule(), echo.rule()];
        let handled = Handled::start(&allow, |config| config.ingresses = ingresses, |_| {}).await?;
        let proxy = &handled.pair.proxy;
        let mut other = TcpStream::connect(proxy.ingress(1)?).await?;

        let mut client = JoinSet::<Result>::new();
        let (direction, least, most) = if reader == SlowReader::Library {
            let stream = proxy.as_proxy()?.dialer("a1")?.dial(&target.rule()).await?;
            client.spawn(async move {
                let _unread = stream;
                std::future::pending().await
            });
            (Direction::download(&handled), window - BLOCK_BYTES, window)
        } else {
            let mut socket = TcpStream::connect(proxy.ingress(0)?).await?;
            client.spawn(async move {
                if reader == SlowReader::User {
                    std::future::pending::<()>().await;
                }
                loop {
                    socket.write_all(body(64 << 10)).await?;
                }
            });
            let direction = match reader {
                SlowReader::Target => Direction::upload(&handled),
                SlowReader::Library | SlowReader::User => Direction::download(&handled),
            };
            (direction, window / 2, window + IN_HAND_BYTES)
        };

        let sockets = usize::from(reader != SlowReader::Library);
        direction.wait_until_full(least, sockets).await?;
        // A sender that is not held back would move many windows during these round trips.
        for _ in 0..200 {
            ping_pong(&mut other, 1).await?;
            let held = direction.at_receiver()?;
            ensure!(held <= most, "{reader:?}: the receiver holds {held} bytes");
            let held = direction.at_sender()?;
            ensure!(
                held <= BLOCK_BYTES,
                "{reader:?}: the sender holds {held} bytes"
            );
        }
        if reader != SlowReader::Target {
            client.shutdown().await;
            probe::until("the stream is closed", || target.open() == 0).await?;
        }
    }
    Ok(())
}

/// The maximum number of streams is blocked, in each direction, and a new stream still transfers 16 MiB.
#[tokio::test]
async fn stalled_streams_do_not_stall_the_connection() -> Result {
    const STALLED: u32 = 64;
    const WINDOW: u32 = 256 << 10;
    let (endless, silent) = (endless().await?, Service::silent().await?);
    let (source, sink) = (
        Service::source(16 * MIB as u64).await?,
        Service::sink().await?,
    );
    let allow = [endless.rule(), silent.rule(), source.rule(), sink.rule()];
    let handled = Handled::start(
        &allow,
        |config| {
            config.common.quic.stream_window_bytes = WINDOW;
            config.common.quic.stalled_streams_max = STALLED;
        },
        |config| {
            config.common.quic.stream_window_bytes = WINDOW;
            config.common.quic.stalled_streams_max = STALLED;
        },
    )
    .await?;
    let dialer = handled.pair.proxy.as_proxy()?.dialer("a1")?;

    let mut downloads = Vec::new();
    for _ in 0..STALLED {
        downloads.push(dialer.dial(&endless.rule()).await?);
    }
    let windows = u64::from(STALLED) * u64::from(WINDOW);
    let full = windows - u64::from(STALLED) * 4096;
    Direction::download(&handled)
        .wait_until_full(full, 0)
        .await?;
    expect_whole(&mut dialer.dial(&source.rule()).await?, body(16 * MIB)).await?;

    let mut uploads = JoinSet::new();
    for _ in 0..STALLED {
        let mut stream = dialer.dial(&silent.rule()).await?;
        uploads.spawn(async move { while stream.write_all(&[1; 16 << 10]).await.is_ok() {} });
    }
    // A receiver announces a larger window only after an eighth of it was read.
    Direction::upload(&handled)
        .wait_until_full(windows - windows / 8, STALLED as usize)
        .await?;
    let mut stream = dialer.dial(&sink.rule()).await?;
    stream.write_all(body(16 * MIB)).await?;
    stream.shutdown().await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    let expected = mesh_harness::services::Checksum::of(body(16 * MIB)).to_string();
    ensure!(answer == expected, "{answer} instead of {expected}");

    ensure!(
        endless.open() == STALLED as usize,
        "{} downloads are open",
        endless.open()
    );
    ensure!(
        silent.open() == STALLED as usize,
        "{} uploads are open",
        silent.open()
    );
    ensure!(uploads.try_join_next().is_none(), "an upload broke");
    Ok(())
}

/// One direction is blocked, and seven bytes arrive in the other direction, from either side.
#[tokio::test]
async fn write_while_other_direction_is_full() -> Result {
    // Writes endlessly, and counts the bytes that it reads.
    let loud = Service::start(|mut stream, stats| async move {
        let (mut read, mut write) = stream.split();
        let shout = async {
            loop {
                write.write_all(&[7; 16 << 10]).await?;
            }
        };
        let listen = async {
            let mut seven = [0; 7];
            read.read_exact(&mut seven).await?;
            assert_eq!(&seven, b"arrived");
            stats.read.fetch_add(7, Ordering::SeqCst);
            std::future::pending::<std::io::Result<()>>().await
        };
        tokio::select! {
            broken = shout => broken,
            broken = listen => broken,
        }
    })
    .await?;
    // Reads nothing, and writes seven bytes on request.
    let (request_write, write_requested) = tokio::sync::watch::channel(false);
    let deaf = Service::start(move |mut stream, _| {
        let mut write_requested = write_requested.clone();
        async move {
            let _ = write_requested
                .wait_for(|write_requested| *write_requested)
                .await;
            stream.write_all(b"arrived").await?;
            std::future::pending().await
        }
    })
    .await?;
    let ingresses = vec![
        tcp_ingress("a1", &loud.rule())?,
        tcp_ingress("a1", &deaf.rule())?,
    ];
    let allow = [loud.rule(), deaf.rule()];
    let handled = Handled::start(&allow, |config| config.ingresses = ingresses, |_| {}).await?;
    let pair = &handled.pair;
    let full = default_window() / 8 * 7;

    let mut client = TcpStream::connect(pair.proxy.ingress(0)?).await?;
    Direction::download(&handled)
        .wait_until_full(full, 1)
        .await?;
    client.write_all(b"arrived").await?;
    probe::until("the seven bytes have arrived", || {
        loud.stats().read.load(Ordering::SeqCst) == 7
    })
    .await?;

    let (mut read, mut write) = TcpStream::connect(pair.proxy.ingress(1)?)
        .await?
        .into_split();
    let mut upload = JoinSet::new();
    upload.spawn(async move { while write.write_all(&[1; 16 << 10]).await.is_ok() {} });
    Direction::upload(&handled).wait_until_full(full, 1).await?;
    request_write.send_replace(true);
    let mut seven = [0; 7];
    read.read_exact(&mut seven).await?;
    ensure!(&seven == b"arrived", "{seven:?}");
    Ok(())
}

/// A node watches a socket with a second descriptor only while it does not read it.
#[tokio::test]
async fn a_pause_leaves_no_second_descriptor() -> Result {
    let echo = Service::echo().await?;
    let ingress = tcp_ingress("a1", &echo.rule())?;
    let handled = Handled::start(
        &[echo.rule()],
        |config| config.ingresses = vec![ingress],
        |_| {},
    )
    .await?;
    let Pair { pki, proxy, .. } = &handled.pair;
    let proxies = vec![proxy.quic_addr()?.to_string()];
    let config = UserConfig::new(pki.issue(Kind::User, "alice")?, proxies);
    let user = UserClient::start(config, UserParts::default())?;
    let spec = format!("0:a1/{}", echo.rule()).parse()?;
    let forwarder = Forwarder::start(&user, &handled.proxy_net, &[spec], 1)?;
    let (plain, resumable) = (proxy.ingress(0)?, &forwarder.listening()[0].local);

    let watched = || [handled.proxy_net.watched(), handled.agent_net.watched()];
    for address in [plain.to_string(), resumable.to_string()] {
        let (mut reader, mut writer) = TcpStream::connect(address).await?.into_split();
        let mut written = 0;
        loop {
            tokio::select! {
                paused = probe::until("both ends pause", || watched() == [1, 1]) => break paused?,
                bytes = writer.write(body(MIB)) => written += bytes? as u64,
            }
        }
        let mut echoed = (&mut reader).take(written);
        tokio::io::copy(&mut echoed, &mut tokio::io::sink()).await?;
        probe::until("both ends read again", || watched() == [0, 0]).await?;
        ping_pong(&mut reader.reunite(writer)?, 1).await?;
    }
    Ok(())
}
