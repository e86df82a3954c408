//! Streams that continue on lanes. The windows are small, so that little data needs many lanes.

use std::time::Duration;

use mesh_proto::close::ResetCode;
use quinn::{Dir, VarInt};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::body;
use super::path::{Path, RTT};
use crate::transport::Algorithm;
use crate::{StreamError, TunnelRecv, TunnelSend, TunnelStream};

const WINDOW: usize = 64 << 10;

/// The id of the first stream that the proxy opens.
const FIRST_STREAM: VarInt = VarInt::from_u32(1);

/// Virtual time in which everything here ends, unless it hangs.
const HANG: Duration = Duration::from_secs(300);

async fn path(budget_windows: u64) -> Path {
    Path::new(WINDOW as u32, budget_windows).await
}

async fn skip(recv: &mut TunnelRecv, windows: usize) {
    let mut bytes = vec![0; windows * WINDOW];
    let read = timeout(HANG, recv.read_exact(&mut bytes)).await;
    read.expect("in time").expect("open");
}

/// Writes until the stream fails, and returns the reason.
async fn flood(mut send: TunnelSend) -> StreamError {
    loop {
        if let Err(error) = send.write_frame(&[7; 10_000]).await {
            return error;
        }
    }
}

/// Starts an endless download, reads `windows` of it and stops. Returns the stream, and the windows that it then holds.
async fn stall_after(
    path: &Path,
    tasks: &mut JoinSet<()>,
    windows: usize,
) -> (TunnelStream, usize) {
    let (mut near, mut far) = path.open().await;
    let meter = far.meter().clone();
    tasks.spawn(async move { while far.write_all(&[7; 10_000]).await.is_ok() {} });
    skip(&mut near.recv, windows).await;
    sleep(10 * RTT).await;
    let sent = usize::try_from(meter.totals().sent_bytes).expect("small");
    (near, sent.div_ceil(WINDOW) - windows)
}

/// Returns the windows that a download delivers in ten round trips, once it is fast.
async fn rate(path: &Path) -> usize {
    let (mut near, far) = path.open().await;
    let mut tasks = JoinSet::new();
    tasks.spawn(flood(far.send));
    skip(&mut near.recv, 50).await;
    let (until, mut windows) = (Instant::now() + 10 * RTT, 0);
    while Instant::now() < until {
        skip(&mut near.recv, 1).await;
        windows += 1;
    }
    windows
}

/// Checks that no unidirectional stream and no part of the budget is left.
async fn assert_nothing_is_left(path: &Path) {
    for wire in [&path.down, &path.up] {
        wire.lose(|| false);
    }
    sleep(Duration::from_secs(30)).await;
    for connection in [&path.pair.proxy, &path.pair.agent] {
        let mut state = connection.shared().lock();
        assert_eq!(state.ended, None);
        for dir in [Dir::Uni, Dir::Bi] {
            assert_eq!(state.proto.streams().remote_open_streams(dir), 0, "{dir}");
        }
    }
    assert_eq!(path.budget.waiting_lanes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_fast_stream_has_several_windows_in_flight() {
    let windows = rate(&path(512).await).await;
    assert!((50..=80).contains(&windows), "{windows}");
}

#[tokio::test(start_paused = true)]
async fn a_sender_with_cubic_uses_lanes() {
    let path = Path::with_congestion(WINDOW as u32, 512, Algorithm::Cubic).await;
    let windows = rate(&path).await;
    assert!(windows > 30, "{windows}");
}

/// Over WebSocket, a node allows no unidirectional streams.
#[tokio::test(start_paused = true)]
async fn a_sender_without_unidirectional_streams_gets_no_permit() {
    let path = path(512).await;
    let proxy = path.pair.proxy.shared();
    let only_stream = proxy.lock().proto.streams().open(Dir::Uni);
    assert!(only_stream.is_some());
    let windows = rate(&path).await;
    assert!(windows <= 11, "{windows}");
    assert!(path.pair.agent.shared().lock().lanes.is_none());
}

/// The budget of the receiver is too small for any lane.
#[tokio::test(start_paused = true)]
async fn without_permits_a_stream_has_one_window() {
    let path = path(3).await;
    let windows = rate(&path).await;
    assert!((8..=11).contains(&windows), "{windows}");
    assert!(path.pair.agent.shared().lock().lanes.is_none());
}

#[tokio::test(start_paused = true)]
async fn only_a_stream_that_was_fast_holds_more_than_a_window() {
    let (path, mut tasks) = (path(512).await, JoinSet::new());
    assert_eq!(stall_after(&path, &mut tasks, 0).await.1, 1);
    assert_eq!(stall_after(&path, &mut tasks, 1).await.1, 1);
    let (_stream, held) = stall_after(&path, &mut tasks, 60).await;
    assert!((4..=8).contains(&held), "{held}");
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_slows_down_returns_its_lanes() {
    let (path, mut tasks) = (path(512).await, JoinSet::new());
    let (mut near, _) = stall_after(&path, &mut tasks, 60).await;
    assert!(path.budget.waiting_lanes() > 2);
    for _ in 0..20 {
        skip(&mut near.recv, 1).await;
        sleep(5 * RTT).await;
    }
    assert_eq!(path.budget.waiting_lanes(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_permit_expires_while_its_stream_is_idle() {
    let path = path(512).await;
    let (mut near, mut far) = path.open().await;
    let bytes = body(60 * WINDOW);
    let (written, ()) = tokio::join!(far.write_all(&bytes), skip(&mut near.recv, 60));
    written.expect("open");
    sleep(Duration::from_secs(3)).await;
    let unread = timeout(10 * RTT, far.write_all(&bytes[..=WINDOW])).await;
    assert!(unread.is_err(), "more than a window was accepted");
}

#[tokio::test(start_paused = true)]
async fn lanes_count_against_the_budget_for_stalled_streams() {
    let (path, mut tasks) = (path(12).await, JoinSet::new());
    tasks.spawn(path.budget.clone().enforce());
    let (mut wide, held) = stall_after(&path, &mut tasks, 60).await;
    assert!(held > 4, "{held}");
    // A quarter of the budget is taken, so no other stream gets lanes.
    let (second, held) = stall_after(&path, &mut tasks, 20).await;
    assert_eq!(held, 1);
    let mut narrow = vec![second];
    assert_eq!(path.budget.recent_resets(), None);
    for _ in 0..8 {
        narrow.push(stall_after(&path, &mut tasks, 0).await.0);
    }
    sleep(Duration::from_secs(4)).await;
    assert_eq!(path.budget.recent_resets().expect("a reset").streams, 1);
    assert_eq!(path.budget.waiting_lanes(), 0);
    let error = wide.read_u8().await.expect_err("reset");
    assert_eq!(StreamError::find_in(&error), Some(&StreamError::Stalled));
}

/// Returns a path that loses packets in both directions once its congestion window is large, and a random length.
async fn lossy_path(seed: u64) -> (Path, usize) {
    let path = path(512).await;
    rate(&path).await;
    let share = [0.0, 0.01, 0.05][seed as usize % 3];
    for (wire, seed) in [(&path.down, seed), (&path.up, !seed)] {
        let mut random = StdRng::seed_from_u64(seed);
        wire.lose(move || random.random_bool(share));
    }
    let length = StdRng::seed_from_u64(seed).random_range(3 * WINDOW..40 * WINDOW);
    (path, length)
}

#[tokio::test(start_paused = true)]
async fn all_bytes_arrive_before_the_end() {
    for seed in 0..9 {
        let (path, length) = lossy_path(seed).await;
        let (near, far) = path.open().await;
        let sent = body(length);
        let transfer = async |mut send: TunnelSend, mut recv: TunnelRecv| {
            let mut received = Vec::new();
            let write = async {
                send.write_all(&sent).await.expect("open");
                send.finish();
                // The handle does not have to outlive the lanes.
                let stopped = send.refused();
                drop(send);
                assert_eq!(stopped.await, StreamError::Closed);
            };
            let ((), read) = tokio::join!(write, recv.read_to_end(&mut received));
            read.expect("finished");
            assert!(received == sent, "seed {seed}");
        };
        let both =
            async { tokio::join!(transfer(far.send, near.recv), transfer(near.send, far.recv)) };
        timeout(HANG, both).await.expect("in time");
        assert_nothing_is_left(&path).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reset_never_looks_like_the_end() {
    for seed in 0..9 {
        let (path, length) = lossy_path(seed).await;
        let (mut near, mut far) = path.open().await;
        let (sent, mut received) = (body(length), Vec::new());
        let write = async {
            far.write_all(&sent).await.expect("open");
            far.send.reset(ResetCode::DrainDeadline);
        };
        let both = async { tokio::join!(write, near.read_to_end(&mut received)) };
        let error = timeout(HANG, both).await.expect("in time").1;
        let error = error.expect_err("reset");
        let cause = StreamError::find_in(&error).map(StreamError::cause);
        assert_eq!(cause, Some("drain_deadline"), "seed {seed}");
        assert!(sent.starts_with(&received), "seed {seed}");
        drop((near, far));
        assert_nothing_is_left(&path).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_sender_learns_why_the_reader_stopped() {
    for seed in 0..9 {
        let (path, length) = lossy_path(seed).await;
        let (mut near, far) = path.open().await;
        let read = async {
            skip(&mut near.recv, length / WINDOW).await;
            near.recv.stop(ResetCode::StalledTooLong);
        };
        let both = async { tokio::join!(flood(far.send), read) };
        let (error, ()) = timeout(HANG, both).await.expect("in time");
        assert_eq!(error.cause(), "stalled_too_long", "seed {seed}");
        drop((near, far.recv));
        assert_nothing_is_left(&path).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_finished_stream_ends_when_its_reader_leaves() {
    for seed in 0..9 {
        let (path, length) = lossy_path(seed).await;
        let (mut near, mut far) = path.open().await;
        let write = async move {
            // Fails if the reader has left.
            if far.write_all(&body(length + 3 * WINDOW)).await.is_ok() {
                far.send.finish();
            }
            far.send.stopped().await;
        };
        let read = async move {
            skip(&mut near.recv, length / WINDOW).await;
            drop(near);
        };
        let both = async { tokio::join!(write, read) };
        timeout(HANG, both).await.expect("in time");
        assert_nothing_is_left(&path).await;
    }
}

/// The sender does not wait for a reader that has stalled with several windows unread.
#[tokio::test(start_paused = true)]
async fn the_bytes_before_a_failure_arrive() {
    let path = path(512).await;
    let (mut near, mut far) = path.open().await;
    let sent = body(64 * WINDOW);
    let write = async {
        far.write_all(&sent).await.expect("open");
        far.break_off(ResetCode::SocketFailed, 2 * HANG).await;
    };
    let both = async { tokio::join!(write, skip(&mut near.recv, 60)) };
    timeout(HANG, both).await.expect("in time");
    sleep(RTT).await;
    assert!(path.budget.waiting_lanes() >= 3);
    let mut rest = Vec::new();
    near.read_to_end(&mut rest).await.expect_err("failed");
    assert!(rest == sent[60 * WINDOW..], "{} bytes", rest.len());
    drop((near, far));
    assert_nothing_is_left(&path).await;
}

/// Returns both ends of a stream that has carried 20 windows, and so has a permit.
async fn idle_with_permit(path: &Path) -> (TunnelStream, TunnelStream) {
    let (mut near, mut far) = path.open().await;
    let bytes = body(20 * WINDOW);
    let (written, ()) = tokio::join!(far.write_all(&bytes), skip(&mut near.recv, 20));
    written.expect("open");
    (near, far)
}

/// The limit of the connection also blocks a stream whose last lane is still empty.
#[tokio::test(start_paused = true)]
async fn no_two_lanes_begin_at_one_offset() {
    let path = path(512).await;
    let _ends = idle_with_permit(&path).await;
    let shared = path.pair.agent.shared();
    let mut state = shared.lock();
    let opened = [(); 2].map(|()| {
        let lanes = state.lanes.as_mut().expect("a permit");
        lanes
            .outgoing
            .request(FIRST_STREAM.into(), 20 * WINDOW as u64);
        state.open_lane(shared.now())
    });
    assert_eq!(opened, [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_misplaced_lane_fails_the_stream() {
    for offset in [0, 1 << 40] {
        let path = path(512).await;
        let (mut near, mut far) = idle_with_permit(&path).await;
        {
            let shared = path.pair.agent.shared();
            let mut state = shared.lock();
            let lanes = state.lanes.as_mut().expect("a permit");
            lanes.outgoing.request(FIRST_STREAM.into(), offset);
            assert!(state.open_lane(shared.now()));
        }
        far.send.finish();
        let end = timeout(HANG, near.read(&mut [0])).await.expect("in time");
        let error = end.expect_err("not complete");
        let cause = StreamError::find_in(&error).map(StreamError::cause);
        assert_eq!(cause, Some("protocol_error"), "{offset}");
        drop((near, far));
        assert_nothing_is_left(&path).await;
    }
}
