//! Stream limits that cost memory before they are used, and windows that must have room for stalled streams.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use anyhow::{bail, ensure};
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::fleet::{Node, Pair, proxy_config};
use mesh_harness::pki::Pki;
use mesh_harness::quic;
use mesh_harness::services::Service;
use mesh_link::quic::transport::connection_window_bytes;
use mesh_proto::wire::{ALPN_AGENT, ALPN_USER};
use node::config::QuicConfig;
use quinn::{Connection, SendStream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

/// Maximum number of streams that a proxy allows before authentication, or to an agent without permission to dial.
/// quinn allocates memory for each allowed stream, even if it is never opened.
const STREAMS_MAX: usize = 64;

/// Number of streams opened at the same time: many times the initial limit of an agent.
const BURST: usize = 300;

/// Opens as many streams as the peer allows now.
fn allowed(connection: &Connection) -> Result<Vec<SendStream>> {
    let mut context = Context::from_waker(Waker::noop());
    let mut streams = Vec::new();
    while streams.len() <= 100_000 {
        match pin!(connection.open_bi()).poll(&mut context) {
            Poll::Ready(stream) => streams.push(stream?.0),
            Poll::Pending => break,
        }
    }
    Ok(streams)
}

/// The limit is low although `streams_max` is 4,096, because the latter is for the side that accepts dials.
#[tokio::test]
async fn a_proxy_allows_few_streams() -> Result {
    let pki = Pki::new("test.example.com")?;
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;
    let address = proxy.quic_addr()?;
    for (kind, name, alpn) in [
        (Kind::Agent, "a1", ALPN_AGENT),
        (Kind::User, "alice", ALPN_USER),
    ] {
        let credentials = pki.issue(kind, name)?;
        let raw = quic::connect(address, &credentials, alpn).await?;
        let streams = allowed(&raw.connection)?.len();
        ensure!(
            (1..=STREAMS_MAX).contains(&streams),
            "{streams} streams for {name}"
        );
        raw.connection.close(0u32.into(), b"");
    }
    // An agent that has sent its hello.
    let credentials = pki.issue(Kind::Agent, "a1")?;
    let agent = quic::agent(address, &credentials).await?;
    proxy.agent_connections(1).await?;
    // A new limit may follow the hello, but it arrives no later than the first dial.
    let dialer = proxy.as_proxy()?.dialer("a1")?;
    tokio::select! {
        dialled = dialer.dial("127.0.0.1:1") => bail!("the dial has ended: {:?}", dialled.err()),
        accepted = agent.raw.connection.accept_bi() => drop(accepted?),
    }
    let streams = allowed(&agent.raw.connection)?.len();
    ensure!(streams <= STREAMS_MAX, "{streams} streams for an agent");
    Ok(())
}

/// An agent allows few streams at first, and more as they are used. A burst of dials waits for that, and none is
/// refused.
#[tokio::test]
async fn an_agent_takes_a_burst_of_streams() -> Result {
    let echo = Service::echo().await?;
    let pair = Pair::start(&[echo.rule()], Vec::new()).await?;
    let dialer = pair.proxy.as_proxy()?.dialer("a1")?;
    let mut dials = JoinSet::new();
    for _ in 0..BURST {
        let (dialer, target) = (dialer.clone(), echo.rule());
        dials.spawn(async move { dialer.dial(&target).await });
    }
    let mut streams = Vec::new();
    while let Some(dialled) = dials.join_next().await {
        streams.push(dialled??);
    }
    // All streams are open at the same time.
    for stream in &mut streams {
        stream.write_all(b"here").await?;
        stream.read_exact(&mut [0; 4]).await?;
    }
    drop(streams);
    pair.stop().await;
    Ok(())
}

/// With any config, the connection window has room for `stalled_streams_max` stalled streams and one more, and for the
/// bytes that quinn lets accumulate before it sends a window update.
#[test]
fn the_connection_window_holds_all_stalled_streams() {
    for stream_window_bytes in [64 << 10, 256 << 10, 2 << 20, 4 << 20] {
        for stalled_streams_max in [1, 16, 64, 128, 1000, 4096] {
            let config = QuicConfig {
                stream_window_bytes,
                stalled_streams_max,
                ..QuicConfig::default()
            };
            let stalled = u64::from(stream_window_bytes) * u64::from(stalled_streams_max);
            let window = connection_window_bytes(&config);
            assert!(
                window - window / 8 >= stalled + u64::from(stream_window_bytes),
                "{stalled_streams_max} streams of {stream_window_bytes} in {window}"
            );
        }
    }
}
