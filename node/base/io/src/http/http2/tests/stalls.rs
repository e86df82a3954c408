//! Uploads that are not read.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::time::{sleep, timeout};

use super::{BUDGET_BYTES, Direction, FRAME_BYTES, LONG, Path, SECOND, STREAM_BYTES_MIN, read_for};
use crate::http::transparent::full;

const UPLOAD_BYTES: usize = 300 << 10;

#[derive(Debug, Clone, Copy)]
enum End {
    Read,
    /// Dropped with a known length.
    Discarded,
    Dropped,
    /// As another thread can do.
    DroppedDuringPoll,
}

#[tokio::test(start_paused = true)]
async fn ended_stalls_keep_neither_budget_nor_credit() {
    for end in [
        End::Read,
        End::Discarded,
        End::Dropped,
        End::DroppedDuringPoll,
    ] {
        let mut path = Path::new(Direction::Upload, Duration::ZERO, BUDGET_BYTES).await;
        let late = stream::once(sleep(60 * SECOND)).map(|()| Ok(Frame::data(Bytes::from("late"))));
        let lasting = path.send(StreamBody::new(late).boxed_unsync()).await;
        sleep(SECOND).await;
        let mut stalled = Vec::new();
        for _ in 0..60 {
            stalled.push(match end {
                End::Read | End::Discarded => path.send(full(vec![7; UPLOAD_BYTES])).await,
                End::Dropped | End::DroppedDuringPoll => path.open(FRAME_BYTES).await.0,
            });
        }
        sleep(5 * SECOND).await;
        assert!(BUDGET_BYTES - path.free_bytes() > 10 << 20, "{end:?}");
        match end {
            End::Read => {
                for body in
                    join_all(stalled.into_iter().map(http_body_util::BodyExt::collect)).await
                {
                    assert_eq!(body.unwrap().to_bytes().len(), UPLOAD_BYTES);
                }
            }
            End::Discarded | End::Dropped => drop(stalled),
            End::DroppedDuringPoll => {
                *path.to_drop.lock() = stalled;
                drop(path.send(full("")).await);
            }
        }
        sleep(5 * SECOND).await;
        assert_eq!(path.free_bytes(), BUDGET_BYTES, "{end:?}");

        // Without a budget, the client can fill the first window of 16 streams, and no more.
        *path.budget.free_bytes.lock() = 0;
        let mut unread = Vec::new();
        for (streams, has_credit) in [(15, true), (17, false)] {
            while unread.len() < streams {
                unread.push(path.open(FRAME_BYTES).await);
            }
            sleep(SECOND).await;
            let other = path.send(full("text")).await;
            let arrived = timeout(SECOND, other.collect()).await;
            assert_eq!(arrived.is_ok(), has_credit, "{end:?}");
        }
        drop(unread);
        let lasting = timeout(60 * SECOND, lasting.collect()).await.unwrap();
        assert_eq!(lasting.unwrap().to_bytes(), "late");
    }
}

#[tokio::test(start_paused = true)]
async fn unread_uploads_block_others_only_without_a_budget() {
    const UNREAD: usize = 60;
    for budget_bytes in [BUDGET_BYTES, 0] {
        let mut path = Path::new(Direction::Upload, Duration::ZERO, budget_bytes).await;
        let mut unread = Vec::new();
        for _ in 0..UNREAD {
            unread.push(path.open(FRAME_BYTES).await);
        }
        sleep(5 * SECOND).await;
        let taken = budget_bytes - path.free_bytes();
        assert!(taken <= UNREAD * STREAM_BYTES_MIN as usize);
        let other = path.send(full("text")).await;
        assert_eq!(
            timeout(SECOND, other.collect()).await.is_ok(),
            budget_bytes > 0
        );
    }
}

/// A short burst lets the windows of all streams grow by more than the connection has delivered.
#[tokio::test(start_paused = true)]
async fn uploads_that_stall_after_a_burst_block_no_other() {
    for round_trips in 1..=6 {
        let mut path = Path::new(Direction::Upload, LONG, BUDGET_BYTES).await;
        let mut stalled = Vec::new();
        for _ in 0..20 {
            stalled.push(path.open(FRAME_BYTES).await);
        }
        read_for(&mut stalled[0].0, round_trips * LONG).await;
        sleep(5 * SECOND).await;
        let other = path.send(full("text")).await;
        let arrived = timeout(SECOND, other.collect()).await;
        assert!(arrived.is_ok(), "{round_trips}");
    }
}
