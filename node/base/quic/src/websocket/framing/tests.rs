//! The other end of these WebSockets is tungstenite's codec, as in nodes of version 0.5.0.

use std::task::Waker;

use futures_util::{SinkExt as _, StreamExt as _};
use mesh_proto::wire::websocket::MESSAGE_BYTES_MAX;
use tokio::io::{AsyncWriteExt as _, BufWriter, DuplexStream, duplex};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message as Theirs;
use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame};

use super::*;

/// Returns both ends for both roles, over pipes that split frames at different places.
async fn pairs() -> Vec<(WebSocket, WebSocketStream<DuplexStream>)> {
    let mut pairs = Vec::new();
    for pipe_bytes in [1, 7, 3000, 256 << 10] {
        for (role, other_role) in [(Role::Client, Role::Server), (Role::Server, Role::Client)] {
            let (near, far) = duplex(pipe_bytes);
            // Like TLS, this writer may keep bytes until it is flushed.
            let ours = WebSocket::new(BufWriter::new(near), role);
            let theirs = WebSocketStream::from_raw_socket(far, other_role, None).await;
            pairs.push((ours, theirs));
        }
    }
    pairs
}

fn pattern(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|index| (index % 251) as u8).collect()
}

async fn receive(websocket: &mut WebSocket) -> io::Result<Message> {
    std::future::poll_fn(|cx| websocket.poll_receive(cx)).await
}

async fn flush(websocket: &mut WebSocket) {
    let flushed = std::future::poll_fn(|cx| websocket.poll_flush(cx));
    flushed.await.unwrap();
}

fn assert_idle(websocket: &mut WebSocket) {
    let polled = websocket.poll_receive(&mut Context::from_waker(Waker::noop()));
    assert!(polled.is_pending());
    assert_eq!(websocket.reader.capacity(), 0);
    assert_eq!(websocket.outgoing.capacity(), 0);
}

#[tokio::test]
async fn received_messages_are_whole_and_leave_no_buffers() {
    let sizes = [0, 1, 125, 126, 2047, 2048, 9000, 9000, 3, MESSAGE_BYTES_MAX];
    for (mut ours, mut theirs) in pairs().await {
        let send = async {
            for bytes in sizes {
                theirs.feed(Theirs::binary(pattern(bytes))).await.unwrap();
            }
            theirs.flush().await.unwrap();
        };
        let check = async {
            for bytes in sizes {
                let expected = Message::Binary(pattern(bytes)[..].into());
                assert_eq!(receive(&mut ours).await.unwrap(), expected);
            }
        };
        tokio::join!(send, check);
        assert_idle(&mut ours);
    }
}

#[tokio::test]
async fn packets_are_sent_in_messages_that_earlier_nodes_accept() {
    for (packet_bytes, bytes, messages) in [
        (35, 35, 1),
        (4000, 64_000, 4),
        (16_000, 48_017, 4),
        (50, 1000, 2),
    ] {
        let packets = pattern(bytes);
        for (mut ours, mut theirs) in pairs().await {
            ours.queue_packets(packet_bytes, &packets).unwrap();
            let check = async {
                let mut received = Vec::new();
                for _ in 0..messages {
                    let message = theirs.next().await.unwrap().unwrap().into_data();
                    let batch = PacketBatch::decode(&message).unwrap();
                    assert_eq!(batch.packet_bytes, packet_bytes);
                    received.extend_from_slice(batch.packets);
                }
                assert_eq!(received, packets);
            };
            tokio::join!(flush(&mut ours), check);
            assert_idle(&mut ours);
        }
    }
}

#[tokio::test]
async fn fragments_are_joined_around_a_ping() {
    let fragment =
        |kind, is_final| Theirs::Frame(Frame::message("ab", OpCode::Data(kind), is_final));
    for (mut ours, mut theirs) in pairs().await {
        let other_end = async {
            for message in [
                fragment(Data::Binary, false),
                Theirs::Ping("p".into()),
                fragment(Data::Continue, true),
                Theirs::text("skipped"),
            ] {
                theirs.send(message).await.unwrap();
            }
            assert_eq!(
                theirs.next().await.unwrap().unwrap(),
                Theirs::Pong("p".into())
            );
        };
        let check = async {
            for expected in [
                Message::Ping("p".into()),
                Message::Binary("abab".into()),
                Message::Other,
            ] {
                assert_eq!(receive(&mut ours).await.unwrap(), expected);
            }
            flush(&mut ours).await;
        };
        tokio::join!(other_end, check);
        assert_idle(&mut ours);
    }
}

#[tokio::test]
async fn pings_of_a_peer_that_does_not_read_take_no_memory() {
    let (near, mut far) = duplex(16);
    let mut ours = WebSocket::new(near, Role::Client);
    let cx = &mut Context::from_waker(Waker::noop());
    for _ in 0..100 {
        far.write_all(b"\x89\x04ping").await.unwrap();
        assert_eq!(
            receive(&mut ours).await.unwrap(),
            Message::Ping("ping".into())
        );
        assert!(ours.poll_receive(cx).is_pending());
        assert!(ours.outgoing.len() <= 10, "{}", ours.outgoing.len());
    }
}

#[tokio::test]
async fn a_close_is_answered_before_the_websocket_is_dropped() {
    let close = |reason: &str| {
        Theirs::Close(Some(CloseFrame {
            code: CloseCode::Away,
            reason: reason.into(),
        }))
    };
    // The last two pipes have space for the answer.
    for (mut ours, mut theirs) in pairs().await.split_off(6) {
        theirs.send(close("reload")).await.unwrap();
        assert!(matches!(receive(&mut ours).await, Ok(Message::Close(_))));
        drop(ours);
        assert_eq!(theirs.next().await.unwrap().unwrap(), close(""));
    }
}

#[tokio::test]
async fn invalid_frames_are_errors_before_their_payload_arrives() {
    let almost_full = [b"\x02\x7e\x40\x00", &[0; 16 << 10][..], b"\x80\x03"].concat();
    for (role, bytes, why) in [
        (Role::Client, &b"\xc2\x01"[..], "extension"),
        (Role::Client, b"\x82\x81mask", "mask"),
        (Role::Server, b"\x82\x01", "mask"),
        (Role::Client, b"\x83\x01", "opcode"),
        (Role::Client, b"\x09\x01", "fragmented"),
        (Role::Client, b"\x89\x7e\x00\x7e", "too long"),
        (Role::Client, b"\x82\x7e\x40\x03", "too long"),
        (
            Role::Client,
            b"\x82\x7f\xff\xff\xff\xff\xff\xff\xff\xff",
            "too long",
        ),
        (Role::Client, &almost_full, "too long"),
        (Role::Client, b"\x80\x00", "out of order"),
        (Role::Client, b"\x02\x00\x82\x00", "out of order"),
        (Role::Client, b"\x82\x02a", "end of file"),
    ] {
        let (near, mut far) = duplex(64 << 10);
        far.write_all(bytes).await.unwrap();
        drop(far);
        let error = receive(&mut WebSocket::new(near, role)).await.unwrap_err();
        assert!(error.to_string().contains(why), "{why}: {error}");
    }
}

#[test]
fn a_close_with_an_invalid_code_is_a_protocol_error() {
    assert_eq!(answer_to_close(b""), b"");
    assert_eq!(answer_to_close(b"\x03\xe9bye"), b"\x03\xe9");
    for invalid in [&b"\x03"[..], b"\x00\x01", b"\x03\xee"] {
        assert_eq!(answer_to_close(invalid), b"\x03\xea");
    }
}
