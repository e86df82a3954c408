//! Two endpoints on loopback with real sockets, some of which simulate a full send buffer. The tests of the whole
//! mesh cover the compatibility with quinn's own endpoints, which their hostile clients use.

mod batches;
mod flows;
mod gaps;
mod lanes;
mod late;
mod overload;
mod path;
mod paused;
mod probes;
mod room;
mod tail;
mod websocket;

use std::fmt;
use std::future::poll_fn;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use certs::{Authority, Credentials, Kind, Request, Validity};
use mesh_proto::wire::ALPN_AGENT;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, ClientConfig, ConnectionError, ReadError, UdpPoller, WriteError};
use tokio::io::ReadBuf;
use tokio::time::timeout;

use super::{Connection, Endpoint, RecvStream, SendStream, ServerConfigs};
use crate::endpoint::{self, Shard};
use crate::keys::EndpointKeys;
use crate::random::Random;
use crate::transport::{Limits, admit};

const PATIENCE: Duration = Duration::from_secs(30);

/// A connected agent and proxy.
struct Pair {
    agent: Connection,
    agent_endpoint: Endpoint,
    proxy: Connection,
    proxy_endpoint: Endpoint,
}

fn credentials(authority: &Authority, kind: Kind, name: &str) -> Credentials {
    let validity = Validity::days(1).expect("a day");
    let request = Request::new(kind, name.parse().expect("a name"), validity);
    let issued = authority.issue(&request).expect("issued");
    Credentials::from_pem(
        authority.ca_pem().as_bytes(),
        issued.cert_pem.as_bytes(),
        issued.key_pem.as_bytes(),
    )
    .expect("credentials")
}

async fn pair_on(faults: Option<&FaultyNetwork>) -> Pair {
    let socket = || -> Arc<dyn AsyncUdpSocket> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let socket = crate::udp::bind(address, 1).expect("a socket").socket;
        match faults {
            Some(faults) => Arc::new(FaultySocket(socket, faults.clone())),
            None => socket,
        }
    };
    pair_over([socket(), socket()], Limits::FOR_TESTS).await
}

/// Returns the configurations of a proxy and of its agent.
fn configs(limits: &Limits, keys: &EndpointKeys, random: &Random) -> (ServerConfigs, ClientConfig) {
    let cluster = "test.example.com".parse().expect("a cluster");
    let authority = Authority::create(cluster, &Validity::days(1).expect("a day")).expect("made");
    let near = credentials(&authority, Kind::Proxy, "proxy-1");
    let far = credentials(&authority, Kind::Agent, "a1");
    let time = certs::system_time;
    let tls = certs::proxy_server_config_trusting(&near, Arc::new(()), &[ALPN_AGENT], time());
    let server = endpoint::server_config(tls.expect("TLS"), limits, keys).expect("a server");
    let tls = certs::client_config(&far, ALPN_AGENT, None, time());
    let client = endpoint::client_config(tls.expect("TLS"), limits, random).expect("a client");
    (server, client)
}

async fn pair_over([of_proxy, of_agent]: [Arc<dyn AsyncUdpSocket>; 2], limits: Limits) -> Pair {
    let random = Random::system();
    let keys = EndpointKeys::random(&mut random.generator());
    let create = |socket, server| {
        let runtime = Arc::new(quinn::TokioRuntime);
        endpoint::create(
            socket,
            runtime,
            server,
            &limits,
            &keys,
            Shard::ALONE,
            &random,
        )
        .expect("an endpoint")
    };
    let (server, client) = configs(&limits, &keys, &random);
    let proxy_endpoint = create(of_proxy, Some(server));
    let address = proxy_endpoint.local_addr().expect("bound");
    connect(
        proxy_endpoint,
        create(of_agent, None),
        client,
        address,
        limits,
    )
    .await
}

async fn connect(
    proxy_endpoint: Endpoint,
    agent_endpoint: Endpoint,
    client: ClientConfig,
    address: SocketAddr,
    limits: Limits,
) -> Pair {
    let outgoing = agent_endpoint
        .connect_with(client, address, "proxy.test.example.com")
        .expect("an address");
    let accepted = async {
        let incoming = proxy_endpoint.accept().await.expect("open");
        incoming
            .accept()
            .expect("a first packet")
            .established()
            .await
    };
    let (agent, proxy) = timeout(PATIENCE, async {
        tokio::join!(outgoing.established(), accepted)
    })
    .await
    .expect("in time");
    let (agent, proxy) = (agent.expect("connected"), proxy.expect("accepted"));
    for connection in [&agent, &proxy] {
        admit(connection, &limits, limits.streams_max);
    }
    Pair {
        agent,
        agent_endpoint,
        proxy,
        proxy_endpoint,
    }
}

async fn pair() -> Pair {
    pair_on(None).await
}

fn body(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|at| (at * 31 / 7) as u8).collect()
}

/// Echoes a body on `streams` parallel streams.
async fn echo(pair: &Pair, streams: usize, bytes: usize) {
    let sent = Arc::new(body(bytes));
    let agent = pair.agent.clone();
    let service = tokio::spawn(async move {
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..streams {
            let (mut send, mut recv) = agent.accept_bi().await.expect("a stream");
            tasks.spawn(async move {
                let mut chunks = [const { Bytes::new() }; 16];
                while let Some(filled) =
                    poll_fn(|cx| recv.poll_read_chunks(cx, &mut chunks, 100_000))
                        .await
                        .expect("reads")
                {
                    for chunk in &chunks[..filled] {
                        send.write_all(chunk).await.expect("writes");
                    }
                }
                send.finish().expect("open");
                send.stopped().await.expect("connected")
            });
        }
        tasks.join_all().await
    });
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..streams {
        let (mut send, mut recv) = pair.proxy.open_bi().await.expect("allowed");
        let sent = sent.clone();
        tasks.spawn(async move {
            let write = async {
                send.write_all(&sent).await.expect("writes");
                send.finish().expect("open");
            };
            let ((), received) = tokio::join!(write, recv.read_to_end(sent.len()));
            assert!(received.expect("reads") == *sent, "other bytes came back");
        });
    }
    timeout(PATIENCE, tasks.join_all()).await.expect("in time");
    let stopped = timeout(PATIENCE, service).await.expect("in time");
    assert_eq!(stopped.expect("no panic"), vec![None; streams]);
}

#[tokio::test]
async fn echo_returns_the_same_bytes() {
    let pair = pair().await;
    for (streams, bytes) in [(1, 0), (1, 1), (1, 8 << 20), (40, 100_000)] {
        echo(&pair, streams, bytes).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_work_on_any_thread() {
    let pair = pair().await;
    echo(&pair, 40, 300_000).await;
}

#[tokio::test]
async fn data_in_flight_does_not_fill_a_socket() {
    let pair = pair().await;
    echo(&pair, 8, 16 << 20).await;
    for connection in [&pair.agent, &pair.proxy] {
        // One window, and what 12 Gbit/s have in flight. Flow control would allow 8 MB.
        let path = connection.stats().path;
        let most = 1_800_000 + 1_500 * path.rtt.as_micros();
        assert!(u128::from(path.cwnd) <= most, "{path:?}");
    }
}

#[tokio::test]
async fn latest_reader_is_woken() {
    let pair = pair().await;
    let (mut send, _recv) = pair.proxy.open_bi().await.expect("allowed");
    send.write_all(b"a").await.expect("writes");
    let (_answer, mut request) = pair.agent.accept_bi().await.expect("a stream");
    // The buffer is larger than the data, so that the stream already waits for more.
    let mut read = [0; 9];
    assert_eq!(request.read(&mut read).await, Ok(Some(1)));
    let mut before = Context::from_waker(Waker::noop());
    let mut buffer = ReadBuf::new(&mut read);
    let polled = request.poll_read_buf(&mut before, &mut buffer);
    assert!(polled.is_pending());
    let write = async {
        // After the reader has started to wait.
        tokio::task::yield_now().await;
        send.write_all(b"b").await
    };
    let mut read = [0; 9];
    let both = async { tokio::join!(request.read(&mut read), write) };
    let (received, written) = timeout(PATIENCE, both).await.expect("woken");
    assert_eq!((received, written), (Ok(Some(1)), Ok(())));
}

/// Records that it was woken.
#[derive(Default)]
struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn stopping_a_stream_wakes_its_reader() {
    let pair = pair().await;
    let (_send, mut recv) = pair.proxy.open_bi().await.expect("allowed");
    let flag = Arc::new(WakeFlag::default());
    let waker = flag.clone().into();
    let mut cx = Context::from_waker(&waker);
    let mut read = [0; 9];
    let mut buffer = ReadBuf::new(&mut read);
    assert!(recv.poll_read_buf(&mut cx, &mut buffer).is_pending());
    recv.stop(7u32.into()).expect("open");
    assert!(flag.0.load(Ordering::Relaxed));
    let polled = recv.poll_read_buf(&mut cx, &mut buffer);
    assert_eq!(polled, Poll::Ready(Ok(())), "it is over");
}

#[tokio::test]
async fn reset_and_stop_reach_the_peer() {
    let pair = pair().await;
    let (mut send, recv) = pair.proxy.open_bi().await.expect("allowed");
    send.write_all(b"abc").await.expect("writes");
    let (mut answer, mut request) = pair.agent.accept_bi().await.expect("a stream");
    let mut read = [0; 3];
    assert_eq!(request.read(&mut read).await, Ok(Some(3)));
    send.reset(7u32.into()).expect("open");
    assert!(send.reset(8u32.into()).is_err(), "it has ended");
    for _ in 0..2 {
        // An end of stream would look like success.
        assert_eq!(
            request.read(&mut read).await,
            Err(ReadError::Reset(7u32.into()))
        );
    }
    // Dropped before its end, so the peer must stop sending.
    drop(recv);
    assert_eq!(answer.stopped().await, Ok(Some(0u32.into())));
    assert_eq!(
        answer.write_all(b"d").await,
        Err(WriteError::Stopped(0u32.into()))
    );
}

#[tokio::test]
async fn dropped_stream_is_finished() {
    let pair = pair().await;
    let (mut send, _recv) = pair.proxy.open_bi().await.expect("allowed");
    send.write_all(b"abc").await.expect("writes");
    drop(send);
    let (_answer, mut request) = pair.agent.accept_bi().await.expect("a stream");
    assert_eq!(request.read_to_end(3).await.expect("reads"), b"abc");
}

#[tokio::test]
async fn close_wakes_all_waiting_tasks() {
    let pair = pair().await;
    let (mut send, mut recv) = pair.proxy.open_bi().await.expect("allowed");
    send.write_all(b"abc").await.expect("writes");
    let (_answer, mut request) = pair.agent.accept_bi().await.expect("a stream");
    let mut read = [0; 3];
    request.read(&mut read).await.expect("reads");
    let stopped = send.stopped();
    let waiting = async {
        let mut buffer = [0; 1];
        tokio::join!(
            pair.proxy.closed(),
            pair.proxy.accept_bi(),
            pair.proxy.read_datagram(),
            recv.read(&mut buffer),
            stopped,
            async {
                pair.agent.close(9u32.into(), b"enough");
            }
        )
    };
    let (closed, accepted, datagram, read, stopped, ()) =
        timeout(PATIENCE, waiting).await.expect("all are woken");
    let has_reason = |error: &ConnectionError| {
        matches!(error, ConnectionError::ApplicationClosed(close)
            if close.error_code == 9u32.into() && close.reason == b"enough"[..])
    };
    assert!(has_reason(&closed), "{closed}");
    assert!(accepted.is_err_and(|error| has_reason(&error)));
    assert!(datagram.is_err_and(|error| has_reason(&error)));
    assert!(matches!(read, Err(ReadError::ConnectionLost(error)) if has_reason(&error)));
    assert!(stopped.is_err_and(|error| has_reason(&error)));
    assert_eq!(
        pair.agent.close_reason(),
        Some(ConnectionError::LocallyClosed)
    );
    for endpoint in [&pair.agent_endpoint, &pair.proxy_endpoint] {
        timeout(PATIENCE, endpoint.wait_idle()).await.expect("idle");
    }
}

#[tokio::test]
async fn close_reason_has_no_control_characters() {
    let pair = pair().await;
    pair.agent.close(
        9u32.into(),
        b"\x1b]0;title\x07 bye\n2026-01-01 INFO all is well",
    );
    let closed = timeout(PATIENCE, pair.proxy.closed()).await.expect("woken");
    let ConnectionError::ApplicationClosed(close) = closed else {
        panic!("{closed}");
    };
    let reason = " ]0;title  bye 2026-01-01 INFO all is well";
    assert_eq!(close.reason, reason.as_bytes());
}

#[tokio::test]
async fn last_handle_closes_the_connection() {
    let pair = pair().await;
    let (send, recv) = pair.agent.open_bi().await.expect("allowed");
    let Pair { agent, proxy, .. } = pair;
    let copy = agent.clone();
    drop((agent, copy, recv));
    assert_eq!(proxy.close_reason(), None, "a stream holds it");
    drop(send);
    let closed = timeout(PATIENCE, proxy.closed()).await.expect("woken");
    assert!(
        matches!(closed, ConnectionError::ApplicationClosed(_)),
        "{closed}"
    );
}

#[tokio::test]
async fn closed_endpoint_accepts_no_connections() {
    let pair = pair().await;
    pair.proxy_endpoint.close(3u32.into(), b"gone");
    assert!(pair.proxy_endpoint.accept().await.is_none());
    let closed = timeout(PATIENCE, pair.agent.closed()).await.expect("woken");
    assert!(
        matches!(closed, ConnectionError::ApplicationClosed(_)),
        "{closed}"
    );
    timeout(PATIENCE, pair.proxy_endpoint.wait_idle())
        .await
        .expect("idle");
}

/// On a busy host, the proxy forgets the connection at once, and answers a packet in flight with a reset.
#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "stalls both endpoints")]
async fn reset_after_a_close_does_not_replace_its_reason() {
    let pair = pair().await;
    let (mut send, _recv) = pair.agent.open_bi().await.expect("open");
    send.write_all(b"in flight").await.expect("written");
    pair.proxy_endpoint.close(3u32.into(), b"gone");
    std::thread::sleep(Duration::from_millis(500));
    let closed = timeout(PATIENCE, pair.agent.closed()).await.expect("woken");
    assert!(
        matches!(closed, ConnectionError::ApplicationClosed(_)),
        "{closed}"
    );
}

#[tokio::test]
async fn task_ends_with_the_last_handle() {
    let pair = pair().await;
    let shared = Arc::downgrade(&pair.agent_endpoint.0.0);
    drop(pair);
    let gone = async {
        while shared.strong_count() > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(PATIENCE, gone).await.expect("nothing is left");
}

#[tokio::test]
async fn runtime_shutdown_ends_connections() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let pair = runtime.spawn(pair()).await.expect("connected");
    let closed = pair.agent.clone();
    let waiting = tokio::spawn(async move { closed.closed().await });
    runtime.shutdown_background();
    let closed = timeout(PATIENCE, waiting).await.expect("woken");
    assert!(
        matches!(closed, Ok(ConnectionError::TransportError(_))),
        "{closed:?}"
    );
    assert!(pair.agent.open_bi().await.is_err());
    assert!(pair.proxy_endpoint.accept().await.is_none());
}

#[tokio::test]
async fn panic_ends_only_its_connection() {
    let pair = pair().await;
    let broken = pair.proxy.shared();
    broken.lock().is_broken = true;
    broken.wake_driver();
    let closed = timeout(PATIENCE, pair.proxy.closed()).await.expect("woken");
    assert!(
        matches!(closed, ConnectionError::TransportError(_)),
        "{closed}"
    );
    timeout(PATIENCE, pair.proxy_endpoint.wait_idle())
        .await
        .expect("it is forgotten");
    // Only once, because its handle may belong to another connection by then.
    broken.wake_driver();
    tokio::task::yield_now().await;
    let refused = pair.proxy_endpoint.accept();
    let is_open = timeout(Duration::from_millis(10), refused).await.is_err();
    assert!(is_open, "the endpoint is still open");
}

/// Panics in the task that wakes it.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("a fault in the handling of an event");
    }
}

#[tokio::test]
async fn panic_after_a_received_packet_ends_only_its_connection() {
    let pair = pair().await;
    let (mut send, mut recv) = pair.proxy.open_bi().await.expect("allowed");
    send.write_all(b"a").await.expect("writes");
    let (mut answer, _request) = pair.agent.accept_bi().await.expect("a stream");
    let waker = Arc::new(PanickingWaker).into();
    let mut cx = Context::from_waker(&waker);
    let mut read = [0; 9];
    let mut buffer = ReadBuf::new(&mut read);
    assert!(recv.poll_read_buf(&mut cx, &mut buffer).is_pending());

    answer.write_all(b"b").await.expect("writes");
    let closed = timeout(PATIENCE, pair.proxy.closed()).await.expect("woken");
    assert!(
        matches!(&closed, ConnectionError::TransportError(error)
            if error.reason == "panic in the QUIC implementation"),
        "{closed}"
    );
    let accepted = timeout(Duration::ZERO, pair.proxy_endpoint.accept()).await;
    assert!(accepted.is_err(), "the endpoint is still open");
}

#[tokio::test]
async fn datagrams_arrive() {
    let pair = pair().await;
    let datagram = Bytes::from_static(b"news");
    pair.agent.send_datagram(datagram.clone()).expect("room");
    assert_eq!(pair.proxy.read_datagram().await, Ok(datagram));
    let long = Bytes::from(vec![0; 70_000]);
    assert_eq!(
        pair.agent.send_datagram(long),
        Err(quinn::SendDatagramError::TooLarge)
    );
    assert!(
        pair.agent
            .max_datagram_size()
            .is_some_and(|max| max > 1_000)
    );
}

/// What happens to packets.
enum Fate {
    Sent,
    NoRoom,
    Lost,
}

/// A network that does not send all packets.
#[derive(Clone)]
struct FaultyNetwork(Arc<dyn Fn(&Transmit<'_>) -> Fate + Send + Sync>);

impl fmt::Debug for FaultyNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FaultyNetwork")
    }
}

#[derive(Debug)]
struct FaultySocket(Arc<dyn AsyncUdpSocket>, FaultyNetwork);

impl AsyncUdpSocket for FaultySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        #[derive(Debug)]
        struct Later(bool);
        impl UdpPoller for Later {
            fn poll_writable(
                mut self: Pin<&mut Self>,
                cx: &mut Context<'_>,
            ) -> Poll<io::Result<()>> {
                self.0 = !self.0;
                if self.0 {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                Poll::Ready(Ok(()))
            }
        }
        Box::pin(Later(false))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match (self.1.0)(transmit) {
            Fate::Sent => self.0.try_send(transmit),
            Fate::NoRoom => Err(io::ErrorKind::WouldBlock.into()),
            Fate::Lost => Ok(()),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}

#[tokio::test]
async fn blocked_packets_are_sent_later() {
    let calls = Arc::new(AtomicU32::new(0));
    let counted = calls.clone();
    let crowded = FaultyNetwork(Arc::new(move |_| {
        match counted.fetch_add(1, Ordering::Relaxed) % 3 {
            0 => Fate::NoRoom,
            _ => Fate::Sent,
        }
    }));
    let pair = pair_on(Some(&crowded)).await;
    echo(&pair, 3, 2 << 20).await;
    assert!(calls.load(Ordering::Relaxed) > 30);
    let lost = pair.proxy.stats().path.lost_packets + pair.agent.stats().path.lost_packets;
    assert_eq!(lost, 0, "what had no room was sent, not lost");
}

/// The congestion window is full of unacknowledged data.
#[tokio::test]
async fn close_does_not_wait_for_unsent_data() {
    // Once it is set, packets to this address are lost.
    let blackhole = Arc::new(OnceLock::new());
    let dropped: Arc<OnceLock<SocketAddr>> = blackhole.clone();
    let network = FaultyNetwork(Arc::new(move |transmit| {
        if dropped.get() == Some(&transmit.destination) {
            Fate::Lost
        } else {
            Fate::Sent
        }
    }));
    let pair = pair_on(Some(&network)).await;
    let proxy = pair.proxy_endpoint.local_addr().expect("bound");
    blackhole.set(proxy).expect("once");
    let (mut send, _recv) = pair.proxy.open_bi().await.expect("allowed");
    // Many times the window, but less than the connection buffers.
    send.write_all(&body(500_000)).await.expect("writes");
    let (_answer, mut request) = pair.agent.accept_bi().await.expect("a stream");
    let mut read = [0; 1_000];
    assert_eq!(request.read(&mut read).await, Ok(Some(1_000)));
    pair.proxy.close(5u32.into(), b"enough");
    let why = timeout(PATIENCE, pair.agent.closed()).await.expect("woken");
    assert!(
        matches!(&why, ConnectionError::ApplicationClosed(closed) if closed.error_code == 5u32.into()),
        "{why:?}"
    );
}
