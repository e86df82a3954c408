//! Streams whose sender has announced where they break off.

use mesh_proto::close::{ResetCode, StopCode};
use quinn::{ReadError, VarInt, WriteError};

use super::{PATIENCE, RecvStream, SendStream, body, pair};

const FAILED: ResetCode = ResetCode::SocketFailed;

/// A stream in both directions, whose first bytes have arrived.
struct Ends {
    near: (SendStream, RecvStream),
    far: (SendStream, RecvStream),
    _pair: super::Pair,
}

async fn ends() -> Ends {
    let pair = pair().await;
    let mut near = pair.proxy.open_bi().await.expect("allowed");
    near.0.write_all(b"request").await.expect("writes");
    let mut far = pair.agent.accept_bi().await.expect("a stream");
    far.1.read(&mut [0; 7]).await.expect("reads");
    Ends {
        near,
        far,
        _pair: pair,
    }
}

/// Announces that the direction of `send` breaks off after `bytes`.
fn announce((_, recv): &mut (SendStream, RecvStream), bytes: u64) {
    let code = StopCode::encode(FAILED, bytes);
    let code = VarInt::from_u64(code).expect("62 bits");
    recv.stop(code).expect("open");
}

async fn expect_failure(recv: &mut RecvStream) {
    let end = recv.read(&mut [0; 8]).await;
    let code = VarInt::from(FAILED.code());
    assert!(
        matches!(end, Err(ReadError::Reset(is)) if is == code),
        "{end:?}"
    );
}

/// The sender does not wait for the reader, and its reset does not drop the announced bytes.
#[tokio::test]
async fn announced_bytes_survive_a_reset() {
    let mut ends = ends().await;
    let answer = body(1_000_000);
    ends.far.0.write_all(&answer).await.expect("writes");
    let length = ends.far.0.offset();
    assert_eq!(length, 1_000_000);
    announce(&mut ends.far, length);
    let stopped = tokio::time::timeout(PATIENCE, ends.far.0.stopped());
    let code = VarInt::from(FAILED.code());
    let stopped = stopped.await.expect("before anything was read");
    assert_eq!(stopped.expect("connected"), Some(code));
    ends.far.0.reset(code).expect("open");

    let (mut send, mut recv) = ends.near;
    let mut read = vec![0; answer.len()];
    let mut filled = 0;
    while filled < read.len() {
        let more = recv.read(&mut read[filled..]).await.expect("reads");
        filled += more.expect("more");
    }
    assert!(read == answer);
    expect_failure(&mut recv).await;
    // Without the announcement, which only the driver uses.
    let refused = send.write_all(b"more").await;
    assert!(
        matches!(refused, Err(WriteError::Stopped(is)) if is == code),
        "{refused:?}"
    );
}

/// The announcement wakes a reader that has already read all data.
#[tokio::test]
async fn announcement_behind_the_last_byte_ends_the_stream() {
    let mut ends = ends().await;
    ends.far.0.write_all(b"answer").await.expect("writes");
    let (_send, mut recv) = ends.near;
    let read = recv.read(&mut [0; 8]).await.expect("reads");
    assert_eq!(read, Some(6));
    let announced = async {
        tokio::task::yield_now().await;
        announce(&mut ends.far, 6);
        ends.far.0.stopped().await.expect("connected")
    };
    let (stopped, ()) = tokio::join!(announced, expect_failure(&mut recv));
    assert_eq!(stopped, Some(FAILED.code().into()));
}

/// Flow control still limits a peer that announces more than it may send.
#[tokio::test]
async fn endless_announcement_is_bounded() {
    let mut ends = ends().await;
    announce(&mut ends.far, 1 << 50);
    let all = body(24_000_000);
    let mut send = ends.far.0;
    let write = async {
        send.write_all(&all).await.expect("writes");
        send.finish().expect("open");
    };
    let mut recv = ends.near.1;
    {
        let mut write = std::pin::pin!(write);
        let waited = tokio::time::timeout(std::time::Duration::from_millis(300), &mut write);
        waited.await.expect_err("it was taken without a reader");
        let (read, ()) = tokio::join!(recv.read_to_end(all.len()), write);
        assert!(read.expect("whole") == all);
    }
}
