//! Forwarding between a socket and a stream of a real connection.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use mesh_config::QuicConfig;
use mesh_io::forward::{ForwardError, stream};
use mesh_proto::close::ResetCode;
use prometheus::Registry;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::observe::metrics::{NodeMetrics, StreamMeter};
use crate::quic::stall::StallBudget;
use crate::quic::testing::pair;
use crate::quic::{ReadError, TunnelStream};

/// More bytes than a connection sends in its first flight.
const ANSWER_BYTES: usize = 200_000;

/// The socket of a service that responded and closed before it had read the request: the response can still be read,
/// and writes fail.
struct EarlyCloser {
    answer: Vec<u8>,
    /// The error that writes return.
    failure: io::ErrorKind,
    /// A write has returned the error. Reads then return an end of file, as on Linux.
    has_failed: bool,
}

impl AsyncRead for EarlyCloser {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.answer.is_empty() && !self.has_failed {
            return Poll::Pending;
        }
        let bytes = into.remaining().min(self.answer.len());
        into.put_slice(&self.answer[..bytes]);
        self.answer.drain(..bytes);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for EarlyCloser {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.has_failed = true;
        Poll::Ready(Err(self.failure.into()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Sends a request to such a service through a tunnel, checks that the whole response arrives, and returns how the
/// response ended.
async fn answer_of(failure: io::ErrorKind) -> Result<(), ReadError> {
    let pair = pair().await;
    let (mut send, mut recv) = pair.proxy.open_bi().await.expect("allowed");
    send.write_all(&[b'x'; 10_000]).await.expect("writes");
    let (far_send, far_recv) = pair.agent.accept_bi().await.expect("a stream");
    let metrics = NodeMetrics::new(&Registry::new()).expect("metrics");
    let config = QuicConfig::default();
    let budget = StallBudget::new(
        config.stream_window_bytes,
        config.buffer_bytes_max,
        metrics.cut_as_stalled.clone(),
    );
    let tunnel = TunnelStream::new(far_send, far_recv, StreamMeter::open(&metrics), &budget);
    let mut service = EarlyCloser {
        answer: vec![b'y'; ANSWER_BYTES],
        failure,
        has_failed: false,
    };
    let mut answer = Vec::new();
    let read = async {
        let mut buffer = vec![0; ANSWER_BYTES];
        while let Some(read) = recv.read(&mut buffer).await? {
            answer.extend_from_slice(&buffer[..read]);
        }
        Ok::<_, ReadError>(())
    };
    let (forwarded, end) = tokio::join!(stream(&mut service, tunnel), read);
    assert!(
        matches!(&forwarded, Err(ForwardError::Socket(_))),
        "{forwarded:?}"
    );
    assert!(answer == [b'y'; ANSWER_BYTES], "{} bytes", answer.len());
    // The service stops the rest of the request.
    let stopped = send.stopped().await.expect("connected");
    assert_eq!(stopped, Some(ResetCode::SocketFailed.code().into()));
    end
}

/// Web servers do this with uploads that they refuse.
#[tokio::test]
async fn answer_before_a_failure_is_delivered() {
    // EPIPE means that the service had ended its response in order.
    let end = answer_of(io::ErrorKind::BrokenPipe).await;
    assert_eq!(end, Ok(()));
    let end = answer_of(io::ErrorKind::ConnectionReset).await;
    let reset = ReadError::Reset(ResetCode::SocketFailed.code().into());
    assert_eq!(end, Err(reset));
}
