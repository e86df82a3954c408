//! The size of packets and writes over a WebSocket, in virtual time.

use std::sync::atomic::AtomicUsize;

use tokio::io::{
    AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream, duplex, join, split,
};
use tokio::task::JoinSet;

use super::*;
use crate::websocket::{self, Role, WebSocket, WebSocketEndpoint};

/// Records the size of the longest write.
struct Measured<W>(W, Arc<AtomicUsize>);

impl<W: AsyncWrite + Unpin> AsyncWrite for Measured<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.1.fetch_max(bytes.len(), Ordering::Relaxed);
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Copies at most `bytes_per_milli` in each millisecond.
async fn throttle(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    bytes_per_milli: usize,
) {
    let mut buffer = vec![0; bytes_per_milli];
    while let Ok(bytes @ 1..) = from.read(&mut buffer).await
        && to.write_all(&buffer[..bytes]).await.is_ok()
    {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Echoes `bytes` at this rate. Returns the size of the agent's packets afterwards, and that of its longest write.
async fn sizes_at(bytes_per_milli: usize, bytes: usize) -> (u16, usize) {
    let (of_agent, near) = duplex(128 << 10);
    let (of_proxy, far) = duplex(128 << 10);
    let (near_read, near_write) = split::<DuplexStream>(near);
    let (far_read, far_write) = split(far);
    let mut link = JoinSet::new();
    link.spawn(throttle(near_read, far_write, bytes_per_milli));
    link.spawn(throttle(far_read, near_write, bytes_per_milli));

    let limits = Limits::FOR_TESTS;
    let random = Random::system();
    let (server, client) = configs(
        &limits,
        &EndpointKeys::random(&mut random.generator()),
        &random,
    );
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 7443));
    let create = |socket, server| {
        let runtime = Arc::new(quinn::TokioRuntime);
        WebSocketEndpoint::new(socket, address, server, runtime, &random).expect("an endpoint")
    };
    let longest_write = Arc::new(AtomicUsize::new(0));
    let (read, write) = split(of_agent);
    let of_agent = join(read, Measured(write, longest_write.clone()));
    let agent = create(WebSocket::new(of_agent, Role::Client), None);
    let proxy = create(
        WebSocket::new(of_proxy, Role::Server),
        Some(websocket::server_config(&server, &limits)),
    );
    let client = websocket::client_config(client, &limits);
    let pair = connect(
        proxy.endpoint.clone(),
        agent.endpoint,
        client,
        address,
        limits,
    )
    .await;
    proxy.await_replacements(&pair.proxy, Duration::MAX);

    // Together with the upgrade, the handshake fits into TCP's initial window.
    assert!(longest_write.load(Ordering::Relaxed) < 5000);
    let min_rtt = pair.agent.min_rtt();
    echo(&pair, 2, bytes / 2).await;
    assert!(pair.agent.min_rtt() <= min_rtt);
    (
        pair.agent.stats().path.current_mtu,
        longest_write.load(Ordering::Relaxed),
    )
}

#[tokio::test(start_paused = true)]
async fn packets_and_writes_grow_only_on_a_busy_connection() {
    // A message has a header of 8 bytes, and the size of its packets.
    assert_eq!(sizes_at(25_000, 16_000_000).await, (4000, 16_010));
    assert_eq!(sizes_at(50_000, 8_000_000).await, (4000, 4 * 16_010));
    assert_eq!(sizes_at(50_000, 32_000_000).await, (16_000, 4 * 16_010));
}
