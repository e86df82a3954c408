//! A reader that pauses stops its sender and loses nothing, whatever the sizes of the writes.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{sleep, timeout};

use super::body;
use super::path::{Path, RTT};
use crate::transport::Limits;

const WINDOW: usize = 2 << 20;

/// A writer that has waited so long waits for its reader, and not for a lost packet.
const BLOCKED: Duration = Duration::from_secs(60);

/// The sizes of writes and the pauses after them, which are repeated.
type Writes = Vec<(usize, Duration)>;

fn long_and_short() -> Writes {
    [1100, 50, 50]
        .map(|bytes| (bytes, Duration::from_millis(2)))
        .into()
}

/// Returns some phases, each of which repeats a few sizes, or shuffles them.
fn random_writes(random: &mut StdRng, mtu: usize) -> Writes {
    let mut writes = Writes::new();
    for _ in 0..random.random_range(1..4) {
        let ranges = [
            1..20,
            20..128,
            20..128,
            128..400,
            400..mtu,
            mtu - 200..mtu + 200,
        ];
        let mut sizes = vec![random.random_range(500..mtu)];
        for _ in 0..random.random_range(1..6) {
            let range = ranges.choose(random).expect("some").clone();
            sizes.push(random.random_range(range));
        }
        if random.random_ratio(1, 4) {
            writes.push((random.random_range(1..1200 * mtu), RTT));
        }
        let (is_shuffled, burst) = (
            random.random(),
            *[1, 1, 3, 10].choose(random).expect("some"),
        );
        let pause = Duration::from_millis(random.random_range(1..30));
        for number in 0..random.random_range(100..3000) {
            let at = if is_shuffled {
                random.random_range(0..sizes.len())
            } else {
                number % sizes.len()
            };
            writes.push((sizes[at], pause * u32::from(number % burst == 0)));
        }
    }
    writes
}

/// Writes until flow control stops it, and returns the number of bytes.
async fn fill(send: &mut (impl AsyncWrite + Unpin), data: &[u8], writes: &Writes) -> usize {
    let mut sent = 0;
    for &(bytes, pause) in writes.iter().cycle() {
        assert!(sent < data.len(), "the sender was not stopped");
        let piece = &data[sent..data.len().min(sent + bytes)];
        match timeout(BLOCKED, send.write(piece)).await {
            Ok(written) => sent += written.expect("open"),
            Err(_) => break,
        }
        if pause.is_zero() {
            yield_now().await;
        } else {
            sleep(pause).await;
        }
    }
    sent
}

async fn assert_reads(recv: &mut (impl AsyncRead + Unpin), expected: &[u8]) {
    let mut received = vec![0; expected.len()];
    recv.read_exact(&mut received).await.expect("open");
    assert!(received == expected);
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_is_not_accepted_holds_one_window_at_either_end() {
    let path = Path::new(WINDOW as u32, 512).await;
    let (agent, proxy, data) = (&path.pair.agent, &path.pair.proxy, body(2 * WINDOW));
    for (sender, receiver) in [(agent, proxy), (proxy, agent)] {
        let (mut send, _recv) = sender.open_bi().await.expect("open");
        assert_eq!(fill(&mut send, &data, &long_and_short()).await, WINDOW);
        let (_send, mut recv) = receiver.accept_bi().await.expect("open");
        assert_reads(&mut recv, &data[..WINDOW]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_pauses_on_lanes() {
    let path = Path::new(WINDOW as u32, 512).await;
    let ((mut near, mut far), data) = (path.open().await, body(12 * WINDOW));
    let (written, ()) = tokio::join!(far.write_all(&data), assert_reads(&mut near, &data));
    written.expect("open");
    // The first write opens a new lane while the permit is valid.
    far.write_all(&data[..WINDOW + 1]).await.expect("open");
    let sent = fill(&mut far, &data[WINDOW + 1..], &long_and_short()).await;
    assert!(path.budget.waiting_lanes() > 0);
    assert_reads(&mut near, &data[..WINDOW + 1 + sent]).await;
}

#[tokio::test(start_paused = true)]
async fn no_sizes_and_pauses_of_writes_close_the_connection() {
    let is_full = std::env::var("MESH_TEST_DEPTH").is_ok_and(|depth| depth == "full");
    for seed in 0..if is_full { 500 } else { 16 } {
        assert!(
            tokio::spawn(pause_at_random(seed)).await.is_ok(),
            "seed {seed}"
        );
    }
}

async fn pause_at_random(seed: u64) {
    let random = &mut StdRng::seed_from_u64(seed);
    let window = *[WINDOW / 2, WINDOW, 3 << 20].choose(random).expect("some");
    let mtu_max = *[1200, 1452, 1452, 4000, 8952].choose(random).expect("some");
    let limits = Limits {
        stream_window_bytes: window as u32,
        mtu_max,
        ..Limits::FOR_TESTS
    };
    let path = Path::with_limits(limits, 512).await;
    // MTU discovery ends meanwhile.
    sleep(30 * RTT).await;
    let percent = *[0, 0, 1, 5, 15].choose(random).expect("some");
    for wire in [&path.down, &path.up] {
        let mut random = StdRng::from_rng(random);
        wire.lose(move || random.random_ratio(percent, 100));
    }
    let (mut other_near, mut other_far) = path.open().await;
    let mut streams = JoinSet::new();
    for _ in 0..random.random_range(1..3) {
        let (mut reader, mut writer) = path.open().await;
        if random.random() {
            std::mem::swap(&mut reader, &mut writer);
        }
        let writes = random_writes(random, mtu_max.into());
        let read = random.random_range(0..window / 2);
        streams.spawn(async move {
            let data = body(2 * window);
            let mut sent = fill(&mut writer, &data, &writes).await;
            assert_reads(&mut reader, &data[..read]).await;
            sent += fill(&mut writer, &data[sent..], &writes).await;
            assert!(sent <= read + window + 1, "{sent}");
            assert_reads(&mut reader, &data[read..sent]).await;
        });
    }
    streams.join_all().await;
    other_far.write_all(b"open").await.expect("open");
    assert_reads(&mut other_near, b"open").await;
}
