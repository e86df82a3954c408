//! Streams that share the send buffer of a connection.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;

use tokio::time::timeout;

use super::{PATIENCE, pair};
use crate::transport::Limits;

/// Bulk data fills its share of the buffer, and leaves space for small writes.
#[tokio::test]
async fn small_writes_do_not_wait_behind_bulk() {
    const BULK: usize = 8;
    let pair = pair().await;
    let mut streams = Vec::new();
    for _ in 0..=BULK {
        streams.push(pair.proxy.open_bi().await.expect("allowed").0);
    }
    let mut small = streams.pop().expect("one more");
    // In one poll, during which nothing is sent.
    let chunk = vec![0; 100_000];
    let written = poll_fn(|cx| {
        let mut written = vec![0; BULK];
        for (stream, written) in streams.iter_mut().zip(&mut written) {
            while let Poll::Ready(bytes) = stream.poll_write(cx, &chunk) {
                *written += bytes.expect("open");
            }
        }
        let answer = small.poll_write(cx, &chunk[..1_000]);
        assert!(matches!(answer, Poll::Ready(Ok(1_000))), "{answer:?}");
        Poll::Ready(written)
    })
    .await;
    let window = Limits::FOR_TESTS.stream_window_bytes as usize;
    let all: usize = written.iter().sum();
    assert!(all < BULK * window, "{written:?} is not all that they have");
    // Blocked writers continue when there is space again.
    let mut tasks = tokio::task::JoinSet::new();
    for mut stream in streams {
        tasks.spawn(async move { stream.write_all(&vec![0; 3_000_000]).await });
    }
    let agent = pair.agent.clone();
    let reader = tokio::spawn(async move {
        let mut readers = tokio::task::JoinSet::new();
        for _ in 0..=BULK {
            let (_, mut recv) = agent.accept_bi().await.expect("a stream");
            readers.spawn(async move {
                let mut total = 0;
                let mut buffer = vec![0; 100_000];
                while let Ok(Some(read)) = recv.read(&mut buffer).await {
                    total += read;
                }
                total
            });
        }
        readers.join_all().await.into_iter().sum::<usize>()
    });
    let done = timeout(PATIENCE, tasks.join_all()).await.expect("in time");
    assert!(done.iter().all(Result::is_ok), "{done:?}");
    drop(small);
    let read = timeout(PATIENCE, reader).await.expect("in time");
    assert_eq!(read.expect("no panic"), all + 1_000 + BULK * 3_000_000);
}

/// Each of many bulk streams makes progress.
#[tokio::test]
async fn blocked_writers_take_turns() {
    const STREAMS: usize = 16;
    const ALL: u64 = 60_000_000;
    let pair = pair().await;
    let mut writers = tokio::task::JoinSet::new();
    for number in 0..STREAMS {
        let mut send = pair.proxy.open_bi().await.expect("allowed").0;
        writers.spawn(async move {
            let chunk = vec![u8::try_from(number).expect("few"); 300_000];
            while send.write_all(&chunk).await.is_ok() {}
        });
    }
    let received: Arc<[AtomicU64; STREAMS]> = Arc::default();
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..STREAMS {
        let mut recv = pair.agent.accept_bi().await.expect("a stream").1;
        let received = received.clone();
        readers.spawn(async move {
            let mut buffer = vec![0; 100_000];
            while let Ok(Some(read)) = recv.read(&mut buffer).await {
                received[usize::from(buffer[0])].fetch_add(read as u64, Ordering::Relaxed);
                let all: u64 = received.iter().map(|of| of.load(Ordering::Relaxed)).sum();
                if all > ALL {
                    break;
                }
            }
        });
    }
    timeout(PATIENCE, readers.join_next())
        .await
        .expect("in time");
    let received: Vec<u64> = received
        .iter()
        .map(|of| of.load(Ordering::Relaxed))
        .collect();
    let fair = ALL / STREAMS as u64;
    assert!(
        received.iter().all(|of| *of > fair / 3),
        "{received:?}, {fair} is fair"
    );
}
