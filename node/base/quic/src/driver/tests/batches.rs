//! Packets that the kernel has not joined.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::path::Path;

#[tokio::test(start_paused = true)]
async fn packets_that_wait_in_the_socket_share_an_acknowledgement() {
    let path = Path::new(2 << 20, 100).await;
    let (mut near, mut far) = path.open().await;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { while far.write_all(&[7; 10_000]).await.is_ok() {} });
    near.read_exact(&mut vec![0; 8 << 20]).await.expect("open");
    let stats = path.pair.proxy.stats();
    // With one call in a turn, there are two.
    assert!(
        stats.udp_rx.datagrams / stats.udp_tx.datagrams >= 6,
        "{stats:?}"
    );
}
