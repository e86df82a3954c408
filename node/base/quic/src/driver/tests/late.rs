//! A thread that often waits for a CPU.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, advance};

use super::path::{Path, RTT};

/// The time between two turns of the thread.
const WAIT: Duration = Duration::from_millis(10);

#[tokio::test(start_paused = true)]
async fn a_sender_with_late_turns_becomes_faster() {
    let path = Path::new(2 << 20, 100).await;
    let (mut near, mut far) = path.open().await;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move { while far.write_all(&[7; 10_000]).await.is_ok() {} });
    tasks.spawn(async {
        loop {
            advance(WAIT).await;
            for _ in 0..1_000 {
                yield_now().await;
            }
        }
    });
    let began = Instant::now();
    let mut bytes = vec![0; 8 << 20];
    near.read_exact(&mut bytes).await.expect("open");
    // With quinn-proto's ten packets in each turn, they take over 70 round trips of virtual time.
    let round_trips = began.elapsed().div_duration_f64(RTT);
    assert!(round_trips < 25.0, "{round_trips}");
}
