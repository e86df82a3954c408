//! The messages of one WebSocket (RFC 6455).
//!
//! tungstenite parses and formats the headers of frames, but its codec is not used. That codec copies each message, and
//! returns it as immutable bytes, which QUIC would have to copy again to decrypt them in place. It also keeps its
//! buffers while the WebSocket is idle. Here, a large message is read straight into the allocation in which QUIC
//! decrypts it, and an idle WebSocket has no buffers.

mod reader;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use mesh_proto::wire::websocket::PacketBatch;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Control, Data, OpCode};

use self::reader::MessageReader;

/// The longest header of a frame, in bytes.
const HEADER_BYTES_MAX: usize = 14;

trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A received message.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message {
    Binary(BytesMut),
    /// The payload must be returned in a Pong.
    Ping(BytesMut),
    /// The payload is empty, or begins with a status code.
    Close(BytesMut),
    /// A text or a Pong.
    Other,
}

/// An open WebSocket.
pub struct WebSocket {
    io: Box<dyn Io>,
    role: Role,
    reader: MessageReader,
    /// The frames that wait for `io`, which has accepted the first `written` bytes of them.
    outgoing: Vec<u8>,
    written: usize,
    /// Something was written or queued since `io` was last flushed.
    needs_flush: bool,
    /// The answer to the latest Ping, until `outgoing` is empty. Earlier ones may be omitted (RFC 6455, section 5.5.3),
    /// so a peer that sends Pings without reading cannot fill the memory.
    pong: Option<BytesMut>,
}

impl WebSocket {
    /// Wraps a connection whose HTTP upgrade is complete.
    pub fn new(io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static, role: Role) -> Self {
        Self {
            io: Box::new(io),
            role,
            reader: MessageReader::new(role),
            outgoing: Vec::new(),
            written: 0,
            needs_flush: false,
            pong: None,
        }
    }

    /// Returns the next message, and answers a Ping or a Close.
    pub(super) fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Message>> {
        let Poll::Ready(message) = self.reader.poll_message(cx, Pin::new(&mut *self.io))? else {
            ready!(self.poll_flush(cx))?;
            return Poll::Pending;
        };

        match &message {
            Message::Ping(payload) => {
                self.pong = Some(payload.clone());
                self.needs_flush = true;
                // A full socket delays the answer until the next flush.
                let _ = self.poll_flush(cx)?;
            }
            Message::Close(payload) => {
                // RFC 6455, section 5.5.1. The caller drops the WebSocket next, so a full socket loses the answer.
                self.pong = None;
                self.queue_frame(OpCode::Control(Control::Close), &[answer_to_close(payload)])?;
                let _ = self.poll_flush(cx);
            }
            Message::Binary(_) | Message::Other => {}
        }
        Poll::Ready(Ok(message))
    }

    /// Queues `packets` in as few messages as possible. [`Self::poll_flush`] writes them together, and must complete
    /// before the next call.
    pub(super) fn queue_packets(&mut self, packet_bytes: u16, packets: &[u8]) -> io::Result<()> {
        let size = packet_bytes.to_be_bytes();
        let messages = packets.chunks(PacketBatch::bytes_max(packet_bytes));
        self.outgoing
            .reserve_exact(packets.len() + messages.len() * (HEADER_BYTES_MAX + size.len()));
        for packets in messages {
            self.queue_frame(OpCode::Data(Data::Binary), &[&size, packets])?;
        }
        Ok(())
    }

    /// Writes all queued frames, and frees their buffer.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.needs_flush {
            return Poll::Ready(Ok(()));
        }

        loop {
            while self.written < self.outgoing.len() {
                let unwritten = &self.outgoing[self.written..];
                match ready!(Pin::new(&mut *self.io).poll_write(cx, unwritten))? {
                    0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                    bytes => self.written += bytes,
                }
            }
            self.outgoing = Vec::new();
            self.written = 0;

            let Some(payload) = self.pong.take() else {
                break;
            };
            self.queue_frame(OpCode::Control(Control::Pong), &[&payload])?;
        }

        ready!(Pin::new(&mut *self.io).poll_flush(cx))?;
        self.needs_flush = false;
        Poll::Ready(Ok(()))
    }

    /// Queues one frame, whose payload consists of `parts`.
    fn queue_frame(&mut self, opcode: OpCode, parts: &[&[u8]]) -> io::Result<()> {
        #[expect(
            clippy::disallowed_methods,
            reason = "a mask must be unpredictable, and has no effect on a simulation"
        )]
        let mask = (self.role == Role::Client).then(rand::random);
        let header = FrameHeader {
            opcode,
            mask,
            ..FrameHeader::default()
        };
        let payload_bytes: usize = parts.iter().map(|part| part.len()).sum();
        header
            .format(payload_bytes as u64, &mut self.outgoing)
            .map_err(io::Error::other)?;

        let start = self.outgoing.len();
        for part in parts {
            self.outgoing.extend_from_slice(part);
        }
        if let Some(mask) = mask {
            apply_mask(&mut self.outgoing[start..], mask);
        }
        self.needs_flush = true;
        Ok(())
    }
}

/// Returns the payload of the answer to a Close: its status code, or "protocol error" if that must not be sent.
fn answer_to_close(payload: &[u8]) -> &[u8] {
    const PROTOCOL_ERROR: &[u8] = &1002_u16.to_be_bytes();

    match payload.first_chunk() {
        None if payload.is_empty() => &[],
        Some(code) if CloseCode::from(u16::from_be_bytes(*code)).is_allowed() => code,
        None | Some(_) => PROTOCOL_ERROR,
    }
}

/// Masks or unmasks a payload (RFC 6455, section 5.3), sixteen bytes at a time.
fn apply_mask(payload: &mut [u8], mask: [u8; 4]) {
    let wide_mask = u128::from_ne_bytes(std::array::from_fn(|index| mask[index % 4]));
    let (blocks, rest) = payload.as_chunks_mut();
    for block in blocks {
        *block = (u128::from_ne_bytes(*block) ^ wide_mask).to_ne_bytes();
    }
    for (byte, mask) in rest.iter_mut().zip(mask.iter().cycle()) {
        *byte ^= mask;
    }
}
