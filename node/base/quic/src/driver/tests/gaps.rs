//! The patterns of loss that leave the most gaps in a stream. quinn-proto closes the connection if there are too many.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep};

use super::body;
use super::path::{Path, RTT};

/// Returns a path with a large congestion window, which loses each `nth` packet of the agent for three round trips.
async fn path_that_loses(window_bytes: u32, nth: u32) -> Path {
    let path = Path::new(window_bytes, 512).await;
    let (mut near, mut far) = path.open().await;
    let mut bytes = vec![0; 16 << 20];
    let sent = bytes.clone();
    tokio::try_join!(far.write_all(&sent), near.read_exact(&mut bytes)).expect("open");
    sleep(RTT).await;
    let (until, mut packets) = (Instant::now() + 3 * RTT, 0);
    path.down.lose(move || {
        packets += 1;
        packets % nth == 0 && Instant::now() < until
    });
    path
}

#[tokio::test(start_paused = true)]
async fn gaps_in_the_largest_window_close_nothing() {
    let path = path_that_loses(4 << 20, 3).await;
    let (mut near, mut far) = path.open().await;
    let sent = body(5 << 20);
    let mut received = vec![0; sent.len()];
    tokio::try_join!(far.write_all(&sent), near.read_exact(&mut received)).expect("open");
    assert!(received == sent);
}

/// Each write would leave in a packet of its own, so that a window holds very many.
#[tokio::test(start_paused = true)]
async fn gaps_between_many_short_writes_close_nothing() {
    for nth in [2, 3] {
        let path = path_that_loses(2 << 20, nth).await;
        let (mut near, mut far) = path.open().await;
        let sent = body(1_000_000);
        let write = async {
            for burst in sent.chunks(10_000) {
                for message in burst.chunks(100) {
                    far.write_all(message).await?;
                    tokio::task::yield_now().await;
                }
                sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        };
        let mut received = vec![0; sent.len()];
        tokio::try_join!(write, near.read_exact(&mut received)).expect("open");
        assert!(received == sent);
    }
}
