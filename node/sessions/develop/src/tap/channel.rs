//! HTTP/2 between a tap, which is the client, and an agent. Each of its streams carries the bytes of a socket.

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::{Either, select};
use h2::{Ping, PingPong, RecvStream, SendStream};
use http::HeaderMap;
use mesh_io::net::Socket;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};

/// The most open streams of a channel.
pub(crate) const STREAMS_MAX: u32 = 256;

/// The windows, in bytes. That of the connection is never the limit, so a stalled stream delays no other.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 256 << 10;
pub(crate) const WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;

/// The most bytes that are read from a socket at a time.
const CHUNK_BYTES: usize = 16 << 10;

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The time after which a silent peer is lost.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that one direction of a stream gets after the other has failed.
const FAILURE_GRACE: Duration = Duration::from_secs(2);

/// Completes when the peer no longer answers, as after the loss of a node.
pub(crate) async fn heartbeat(pings: Option<PingPong>) -> io::Result<Infallible> {
    let mut pings = pings.ok_or_else(|| io::Error::other("the channel has a heartbeat already"))?;
    loop {
        let answered = timeout(PING_TIMEOUT, pings.ping(Ping::opaque())).await;
        let answer = answered.map_err(|_| io::Error::other("the other end does not respond"))?;
        answer.map_err(io::Error::other)?;
        sleep(PING_INTERVAL).await;
    }
}

/// Copies between a socket and a stream. A failure of either resets the other, after the bytes before it.
pub(crate) async fn bridge(
    socket: Box<dyn Socket>,
    mut send: SendStream<Bytes>,
    mut receive: RecvStream,
) {
    socket.set_reset_on_close(true);
    let broken = socket.broken();
    let (mut input, mut output) = tokio::io::split(socket);
    let work = async {
        let sending = pin!(send_all(&mut input, &mut send));
        let receiving = pin!(receive_all(&mut receive, &mut output));
        match select(sending, receiving).await {
            Either::Left((Ok(()), receiving)) => receiving.await.is_ok(),
            Either::Right((Ok(()), sending)) => sending.await.is_ok(),
            Either::Right((Err(Failure::Stream), _)) => false,
            // Dropping the stream would discard its queue. The peer drops it when it has read the failure.
            Either::Left((Err(_), receiving)) => {
                let _ = timeout(FAILURE_GRACE, receiving).await;
                false
            }
            // A program may respond and close before it has read the request.
            Either::Right((Err(Failure::Socket), sending)) => {
                let _ = timeout(FAILURE_GRACE, sending).await;
                false
            }
        }
    };
    let is_whole = tokio::select! {
        biased;
        is_whole = work => is_whole,
        () = async { broken.await; sleep(FAILURE_GRACE).await } => false,
    };
    input.unsplit(output).set_reset_on_close(!is_whole);
    if !is_whole && !receive.is_end_stream() {
        let _ = timeout(FAILURE_GRACE, poll_fn(|cx| send.poll_reset(cx))).await;
    }
}

enum Failure {
    Socket,
    Stream,
}

async fn send_all(
    input: &mut (impl AsyncRead + Unpin),
    stream: &mut SendStream<Bytes>,
) -> Result<(), Failure> {
    loop {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let read = tokio::select! {
            biased;
            read = input.read_buf(&mut chunk) => read,
            _ = poll_fn(|cx| stream.poll_reset(cx)) => return Err(Failure::Stream),
        };
        let Ok(length) = read else {
            // Unlike RST_STREAM, trailers follow the data.
            let _ = stream.send_trailers(HeaderMap::new());
            return Err(Failure::Socket);
        };
        stream.reserve_capacity(length);
        while length > 0 && stream.capacity() == 0 {
            let granted = poll_fn(|cx| stream.poll_capacity(cx)).await;
            granted.and_then(Result::ok).ok_or(Failure::Stream)?;
        }
        // A copy, so that a queue of small chunks does not keep their whole buffers.
        let sent = stream.send_data(Bytes::copy_from_slice(&chunk), length == 0);
        sent.map_err(|_| Failure::Stream)?;
        if length == 0 {
            return Ok(());
        }
    }
}

async fn receive_all(
    stream: &mut RecvStream,
    output: &mut (impl AsyncWrite + Unpin),
) -> Result<(), Failure> {
    while let Some(data) = stream.data().await {
        let data = data.map_err(|_| Failure::Stream)?;
        output.write_all(&data).await.map_err(|_| Failure::Socket)?;
        output.flush().await.map_err(|_| Failure::Socket)?;
        let _ = stream.flow_control().release_capacity(data.len());
    }
    if !matches!(stream.trailers().await, Ok(None)) {
        return Err(Failure::Stream);
    }
    output.shutdown().await.map_err(|_| Failure::Socket)
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};
    use mesh_io::net::pipe;
    use tokio::task::JoinSet;

    use super::*;

    /// Returns the sockets at the tap and at the agent, and the tasks between them.
    async fn bridged() -> ([Box<dyn Socket>; 2], JoinSet<()>) {
        let ((one, other), mut tasks) = (pipe::pair(), JoinSet::new());
        let (client, server) =
            tokio::join!(h2::client::handshake(one), h2::server::handshake(other));
        let ((mut client, connection), mut server) = (client.unwrap(), server.unwrap());
        tasks.spawn(async { drop(connection.await) });
        let request = Request::post("http://agent/").body(()).unwrap();
        let (response, up) = client.send_request(request, false).unwrap();
        let (request, mut respond) = server.accept().await.unwrap().unwrap();
        let down = respond.send_response(Response::new(()), false).unwrap();
        drop(respond);
        tasks.spawn(async move { drop((server.accept().await, client)) });
        let ((tap, tap_end), (agent, agent_end)) = (pipe::pair(), pipe::pair());
        tasks.spawn(bridge(tap_end, up, response.await.unwrap().into_body()));
        tasks.spawn(bridge(agent_end, down, request.into_body()));
        ([tap, agent], tasks)
    }

    #[tokio::test(start_paused = true)]
    async fn all_bytes_arrive_before_an_end_or_a_reset() {
        let sent: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
        for (from_agent, is_reset) in [(false, false), (false, true), (true, false), (true, true)] {
            let (mut sockets, _tasks) = bridged().await;
            sockets.rotate_left(usize::from(from_agent));
            let [mut source, mut sink] = sockets;
            let write = async {
                source.write_all(&sent).await.unwrap();
                source.set_reset_on_close(is_reset);
                drop(source);
            };
            let mut received = Vec::new();
            let ((), read) = tokio::join!(write, sink.read_to_end(&mut received));
            assert_eq!(read.is_err(), is_reset, "from the agent: {from_agent}");
            assert!(
                received == sent,
                "{from_agent} {is_reset}: {}",
                received.len()
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_close_leaves_the_other_direction_open() {
        let ([mut tap, mut agent], _tasks) = bridged().await;
        tap.shutdown().await.unwrap();
        assert_eq!(agent.read(&mut [0]).await.unwrap(), 0);
        sleep(FAILURE_GRACE * 10).await;
        agent.write_all(b"late").await.unwrap();
        agent.shutdown().await.unwrap();
        let mut received = Vec::new();
        tap.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"late");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reset_after_a_half_close_reaches_the_other_end() {
        let ([mut tap, agent], _tasks) = bridged().await;
        tap.shutdown().await.unwrap();
        tap.set_reset_on_close(true);
        drop(tap);
        timeout(FAILURE_GRACE * 4, agent.broken()).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_that_stalls_stops_the_writer() {
        let ([mut tap, _agent], _tasks) = bridged().await;
        let large = vec![0; 1 << 20];
        assert!(timeout(PING_TIMEOUT, tap.write_all(&large)).await.is_err());
    }
}
