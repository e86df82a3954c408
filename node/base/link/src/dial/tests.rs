use mesh_io::net::{Network as _, Socket, SystemNetwork};
use mesh_proto::wire::Open;
use prometheus::Registry;
use tokio::io::AsyncWriteExt as _;

use super::*;
use crate::quic::testing::pair;

/// How the remote node treats a dial.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Remote {
    Accepts,
    /// Stops the stream, and accepts the dial afterwards.
    StopsAndAccepts,
    Refuses,
    Finishes,
    Disconnects,
    AnswersGarbage,
    /// The connection has ended before the dial.
    Closed,
}

/// Returns a socket from which one byte can be read, and its other end.
async fn socket_with_payload() -> (Box<dyn Socket>, Box<dyn Socket>) {
    let listener = SystemNetwork.listen(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap();
    let mut user = SystemNetwork.connect(address).await.unwrap();
    user.write_all(b"x").await.unwrap();
    (listener.accept().await.unwrap(), user)
}

/// Dials on a new connection. With `expects_payload`, the remote node acts after the payload has arrived.
async fn attempt(
    early: &mut EarlyBytes<'_>,
    remote: Remote,
    expects_payload: bool,
) -> Result<(), Reason> {
    let pair = pair().await;
    let connection = TrackedConnection::new(pair.proxy);
    if remote == Remote::Closed {
        connection.close(0u32.into(), b"");
    }
    let server = async {
        let (mut send, mut recv) = pair.agent.accept_bi().await.unwrap();
        let _: Open = FrameReader::default().next(&mut recv).await.unwrap();
        if expects_payload {
            assert_eq!(recv.read(&mut [0; 8]).await.unwrap(), Some(1));
        }
        if remote == Remote::StopsAndAccepts {
            recv.stop(ResetCode::SocketFailed.code().into()).unwrap();
        }
        let answer = match remote {
            Remote::Accepts | Remote::StopsAndAccepts => {
                frames::encode(&Answer::Opened(Default::default()))
            }
            Remote::Refuses => frames::encode(&Answer::Refused(Refused::new(Reason::Draining, ""))),
            Remote::AnswersGarbage => Ok(vec![0xff; 16]),
            Remote::Finishes => Ok(Vec::new()),
            Remote::Disconnects | Remote::Closed => {
                pair.agent.close(0u32.into(), b"");
                Ok(Vec::new())
            }
        };
        send.write_all(&answer.unwrap()).await.unwrap();
        drop(send);
        std::future::pending().await
    };
    let client = async {
        let metrics = NodeMetrics::new(&Registry::new()).unwrap();
        let budget = StallBudget::new(1 << 20, 1 << 30, metrics.cut_as_stalled.clone());
        let dial = Dial {
            target: "service:web".parse().unwrap(),
            agent: "a1".parse().unwrap(),
            principal: "user:alice".parse().unwrap(),
            hops_left: 0,
            deadline_ms: 30_000,
            trace: None,
            ext: Vec::new(),
        };
        let until = Instant::now() + Duration::from_secs(30);
        let pending = PendingDial::open(&connection, until, &metrics, early).await?;
        pending
            .request(dial, until, std::future::pending(), &budget)
            .await
    };
    tokio::select! {
        biased;
        result = client => result.map(drop).map_err(|failure| failure.reason()),
        never = server => never,
    }
}

/// Each case follows a refused attempt, which has read and sent the payload without any effect.
#[tokio::test]
async fn only_bytes_of_the_last_attempt_count_as_sent() {
    for (remote, is_deferred, result, were_sent) in [
        (Remote::Closed, false, Err(Reason::Lost), false),
        (Remote::Disconnects, false, Err(Reason::Lost), true),
        (Remote::Disconnects, true, Err(Reason::Lost), false),
        (Remote::Finishes, false, Err(Reason::Lost), true),
        (Remote::Finishes, true, Err(Reason::Lost), false),
        (Remote::AnswersGarbage, false, Err(Reason::Internal), true),
        (Remote::Accepts, false, Ok(()), true),
        (Remote::Accepts, true, Ok(()), true),
        (Remote::StopsAndAccepts, true, Ok(()), false),
    ] {
        let (mut socket, _user) = socket_with_payload().await;
        let mut early = EarlyBytes::of(&mut *socket);
        let refused = attempt(&mut early, Remote::Refuses, true).await;
        assert_eq!((refused, early.were_sent()), (Err(Reason::Draining), true));

        early.defer(is_deferred);
        let outcome = (
            attempt(&mut early, remote, !is_deferred).await,
            early.were_sent(),
        );
        assert_eq!(outcome, (result, were_sent), "{remote:?}, {is_deferred}");
    }
}

#[tokio::test]
async fn a_header_alone_does_not_prevent_another_attempt() {
    let mut early = EarlyBytes::default().with_header(b"h".to_vec());
    let lost = attempt(&mut early, Remote::Disconnects, true).await;
    assert_eq!((lost, early.were_sent()), (Err(Reason::Lost), false));
    assert_eq!(attempt(&mut early, Remote::Accepts, true).await, Ok(()));
}

#[tokio::test]
async fn a_failed_socket_cancels_the_dial_only_on_request() {
    for cancels in [false, true] {
        let (mut socket, user) = socket_with_payload().await;
        user.set_reset_on_close(true);
        drop(user);
        let mut early = EarlyBytes::of(&mut *socket);
        if cancels {
            early = early.cancel_on_error();
        }
        let result = attempt(&mut early, Remote::Accepts, true).await;
        assert_eq!(result.is_err(), cancels);
    }
}
