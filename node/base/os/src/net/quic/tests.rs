//! Tests the socket with the operating system's sockets on loopback.

use std::future::poll_fn;
use std::net::Ipv4Addr;
use std::sync::Arc;

use super::*;

const SEGMENT_BYTES: usize = 1_200;

/// The longest wait for a datagram.
const PATIENCE: std::time::Duration = std::time::Duration::from_secs(10);

/// Binds a socket on loopback. Returns it with its address.
fn receiver() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    socket.set_nonblocking(true).expect("a socket option");
    let address = socket.local_addr().expect("bound");
    (socket, address)
}

fn sender() -> Arc<QuicSocket> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    Arc::new(QuicSocket::new(socket).expect("a socket of a runtime"))
}

/// Returns the contents of `segments` datagrams. Their bytes are their numbers, which begin with `first`.
fn datagrams(first: u8, segments: u8) -> Vec<u8> {
    (first..first + segments)
        .flat_map(|number| [number; SEGMENT_BYTES])
        .collect()
}

fn transmit(destination: SocketAddr, contents: &[u8]) -> Transmit<'_> {
    Transmit {
        destination,
        ecn: None,
        contents,
        segment_size: Some(SEGMENT_BYTES),
        src_ip: None,
    }
}

/// Receives `count` datagrams. Returns their numbers and lengths.
async fn receive(socket: UdpSocket, count: usize) -> Vec<(u8, usize)> {
    let socket = tokio::net::UdpSocket::from_std(socket).expect("a socket of a runtime");
    let mut buffer = [0; 2_000];
    let mut received = Vec::new();
    while received.len() < count {
        let next = tokio::time::timeout(PATIENCE, socket.recv(&mut buffer));
        let length = next.await.expect("in time").expect("a datagram");
        received.push((buffer[0], length));
    }
    received
}

fn whole(numbers: std::ops::Range<u8>) -> Vec<(u8, usize)> {
    numbers.map(|number| (number, SEGMENT_BYTES)).collect()
}

#[tokio::test]
async fn one_call_sends_many_datagrams() {
    let ((socket, address), sender) = (receiver(), sender());
    let contents = datagrams(0, 40);
    sender
        .try_send(&transmit(address, &contents))
        .expect("room");
    assert_eq!(receive(socket, 40).await, whole(0..40));
}

async fn assert_sends_after_waiting(sender: &QuicSocket) {
    let (socket, address) = receiver();
    sender.is_blocked.store(true, Ordering::Relaxed);
    sender.room().await;
    assert!(!sender.is_blocked());
    let contents = datagrams(0, 1);
    sender
        .try_send(&transmit(address, &contents))
        .expect("room");
    assert_eq!(receive(socket, 1).await, whole(0..1));
}

#[tokio::test]
async fn senders_wait_for_a_full_send_buffer() {
    // On loopback, the send buffer is full only while the kernel copies datagrams. The test therefore sets the flag,
    // and the wait finds space.
    assert_sends_after_waiting(&sender()).await;
}

#[tokio::test]
async fn without_descriptors_senders_retry() {
    let mut sender = sender();
    let socket_mut = Arc::get_mut(&mut sender).expect("the only reference");
    socket_mut.socket.duplicate = |_| Err(io::ErrorKind::Other.into());
    assert_sends_after_waiting(&sender).await;
}

#[tokio::test]
async fn waiting_senders_share_a_descriptor() {
    let sender = sender();
    let (one, other) = (sender.socket.writable(), sender.socket.writable());
    assert!(Arc::ptr_eq(&one.expect("one"), &other.expect("another")));
    assert_eq!(
        sender.socket.waiting.lock().strong_count(),
        0,
        "no sender waits"
    );
}

#[tokio::test]
async fn datagrams_wake_the_reader_after_the_queue_was_empty() {
    let to = sender();
    let address = to.local_addr().expect("bound");
    let from = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a socket");
    let mut buffers: Vec<Vec<u8>> = vec![vec![0; 65_536]; 4];
    for number in 0..5_u8 {
        from.send_to(&[number; 9], address).expect("sent");
        let mut bufs: Vec<_> = buffers.iter_mut().map(|b| IoSliceMut::new(b)).collect();
        let mut meta = [RecvMeta::default(); 4];
        let messages = poll_fn(|cx| to.poll_recv(cx, &mut bufs, &mut meta))
            .await
            .expect("received");
        assert_eq!((messages, meta[0].len), (1, 9));
        assert_eq!(buffers[0][0], number);
    }
}
