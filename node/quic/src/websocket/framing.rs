//! The messages of one WebSocket.
//!
//! tungstenite's buffers never shrink: they take 20 KiB after a QUIC handshake, and more after bulk data. Its state is
//! therefore dropped whenever it holds no bytes, and is created again for the next message.

use std::io::{self, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mesh_proto::wire::websocket::MESSAGE_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig, WebSocketContext};
use tokio_tungstenite::tungstenite::{Error, Message, Result};

/// The most bytes of one read.
const READ_BYTES: usize = 8 << 10;

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// An open WebSocket.
pub struct WebSocket {
    io: Box<dyn Io>,
    role: Role,
    /// `None` while no message is partly read or written.
    codec: Option<Box<WebSocketContext>>,
    /// The bytes that were read, less the shortest encodings of the returned messages. At zero, `codec` holds no input.
    /// If an intermediary splits messages into frames, it stays above zero, and the buffers are kept.
    unparsed_bytes: u64,
}

impl WebSocket {
    /// Wraps a connection whose HTTP upgrade is complete.
    pub fn new(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, role: Role) -> Self {
        Self {
            io: Box::new(io),
            role,
            codec: None,
            unparsed_bytes: 0,
        }
    }

    /// Returns the next message, and answers pings and a Close.
    pub(super) fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<Message>> {
        if let Poll::Ready(message) = self.poll_codec(cx, |codec, io| codec.read(io))? {
            if message.is_close() {
                // RFC 6455, section 5.5.1. The caller drops the WebSocket next, so a full socket loses the answer.
                let _ = self.poll_flush(cx);
                // The codec of a server ends without flushing the socket.
                let _ = Pin::new(&mut *self.io).poll_flush(cx);
            }
            let header = FrameHeader {
                mask: (self.role == Role::Server).then_some([0; 4]),
                ..FrameHeader::default()
            };
            let payload_bytes = message.len() as u64;
            let bytes = header.len(payload_bytes) as u64 + payload_bytes;
            self.unparsed_bytes = self.unparsed_bytes.saturating_sub(bytes);
            return Poll::Ready(Ok(message));
        }
        if self.unparsed_bytes == 0 {
            ready!(self.poll_flush(cx))?;
            self.codec = None;
        }
        Poll::Pending
    }

    /// Starts to write a message. [`Self::poll_flush`] must complete before the next one.
    pub(super) fn start_send(&mut self, cx: &mut Context<'_>, message: Message) -> Result<()> {
        match self.poll_codec(cx, |codec, io| codec.write(io, message)) {
            Poll::Ready(result) => result,
            // The codec keeps the rest.
            Poll::Pending => Ok(()),
        }
    }

    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.poll_codec(cx, |codec, io| codec.flush(io))
    }

    fn poll_codec<T>(
        &mut self,
        cx: &mut Context<'_>,
        call: impl FnOnce(&mut WebSocketContext, &mut NonBlockingIo<'_, '_>) -> Result<T>,
    ) -> Poll<Result<T>> {
        let codec = self.codec.get_or_insert_with(|| {
            let config = WebSocketConfig::default()
                .read_buffer_size(READ_BYTES)
                .write_buffer_size(0)
                // One message, and answers to pings.
                .max_write_buffer_size(MESSAGE_BYTES_MAX + 1024)
                .max_message_size(Some(MESSAGE_BYTES_MAX))
                .max_frame_size(Some(MESSAGE_BYTES_MAX));
            Box::new(WebSocketContext::new(self.role, Some(config)))
        });
        let mut io = NonBlockingIo {
            io: Pin::new(&mut *self.io),
            cx,
            read_bytes: &mut self.unparsed_bytes,
        };
        match call(codec, &mut io) {
            Err(Error::Io(error)) if error.kind() == io::ErrorKind::WouldBlock => Poll::Pending,
            result => Poll::Ready(result),
        }
    }
}

/// Gives tungstenite the I/O traits of `std`, and counts the bytes that it reads.
struct NonBlockingIo<'a, 'b> {
    io: Pin<&'a mut dyn Io>,
    cx: &'a mut Context<'b>,
    read_bytes: &'a mut u64,
}

impl Read for NonBlockingIo<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(buffer);
        or_would_block(self.io.as_mut().poll_read(self.cx, &mut buffer))?;
        *self.read_bytes += buffer.filled().len() as u64;
        Ok(buffer.filled().len())
    }
}

impl Write for NonBlockingIo<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        or_would_block(self.io.as_mut().poll_write(self.cx, bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        or_would_block(self.io.as_mut().poll_flush(self.cx))
    }
}

fn or_would_block<T>(polled: Poll<io::Result<T>>) -> io::Result<T> {
    match polled {
        Poll::Ready(result) => result,
        Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
    use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame};

    use super::*;

    /// Returns a sender and a receiver for both roles, over pipes that split frames at different places.
    fn pairs() -> impl Iterator<Item = [WebSocket; 2]> {
        [1, 7, 64 << 10].into_iter().flat_map(|pipe_bytes| {
            [(Role::Client, Role::Server), (Role::Server, Role::Client)].map(|roles| {
                let (near, far) = tokio::io::duplex(pipe_bytes);
                [WebSocket::new(near, roles.0), WebSocket::new(far, roles.1)]
            })
        })
    }

    /// Returns the messages that both sides receive.
    fn send(pair: &mut [WebSocket; 2], message: Message) -> Vec<Message> {
        let (cx, mut received) = (&mut Context::from_waker(Waker::noop()), Vec::new());
        let turns = message.len() + 32;
        pair[0].start_send(cx, message).unwrap();
        for side in (0..turns).flat_map(|_| [0, 1]) {
            if let Poll::Ready(message) = pair[side].poll_receive(cx) {
                received.push(message.unwrap());
            }
        }
        received
    }

    #[test]
    fn an_idle_websocket_has_no_buffers() {
        for mut pair in pairs() {
            for bytes in [0, 1, 125, 126, MESSAGE_BYTES_MAX] {
                let message = Message::binary(vec![7; bytes]);
                assert_eq!(send(&mut pair, message.clone()), [message]);
                assert!(pair.iter().all(|side| side.codec.is_none()), "{bytes}");
            }
            let (ping, pong) = (Message::Ping("a".into()), Message::Pong("a".into()));
            assert_eq!(send(&mut pair, ping.clone()), [ping, pong]);
            assert!(pair.iter().all(|side| side.codec.is_none()));
        }
    }

    #[test]
    fn a_close_is_answered_before_the_websocket_is_dropped() {
        let cx = &mut Context::from_waker(Waker::noop());
        let close = Message::Close(Some(CloseFrame {
            code: CloseCode::Away,
            reason: "reload".into(),
        }));
        for roles in [(Role::Client, Role::Server), (Role::Server, Role::Client)] {
            let (near, far) = tokio::io::duplex(1024);
            let mut closer = WebSocket::new(near, roles.0);
            // Like TLS, this writer may keep bytes until it is flushed.
            let mut other = WebSocket::new(tokio::io::BufWriter::new(far), roles.1);
            closer.start_send(cx, close.clone()).unwrap();
            let received = other.poll_receive(cx).map(Result::unwrap);
            assert_eq!(received, Poll::Ready(close.clone()));
            drop(other);
            let answer = closer.poll_receive(cx).map(Result::unwrap);
            assert_eq!(answer, Poll::Ready(close.clone()));
        }
    }

    #[test]
    fn fragments_are_kept_until_their_message_is_complete() {
        let fragment =
            |kind, is_last| Message::Frame(Frame::message("ab", OpCode::Data(kind), is_last));
        for mut pair in pairs() {
            assert_eq!(send(&mut pair, fragment(Data::Binary, false)), []);
            assert_eq!(send(&mut pair, Message::Ping("a".into())).len(), 2);
            assert_eq!(
                send(&mut pair, fragment(Data::Continue, true)),
                [Message::binary("abab")]
            );
        }
    }
}
