//! Reads the frames of a WebSocket, checks them, and joins fragments to messages.

use std::io::{self, Cursor};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use mesh_proto::wire::websocket::MESSAGE_BYTES_MAX;
use tokio::io::AsyncRead;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Control, Data, OpCode};
use tokio_util::io::poll_read_buf;

use super::{HEADER_BYTES_MAX, Message, apply_mask};

/// The size of a read while the length of the next frame is unknown, in bytes.
const READ_BYTES: usize = 2 << 10;

/// The longest payload of a Ping, Pong or Close, in bytes.
const CONTROL_BYTES_MAX: usize = 125;

/// Turns a byte stream into messages.
///
/// QUIC keeps the allocation of a packet until its data is read, which a slow reader can delay for long. Each returned
/// payload therefore has an allocation of about its own size. Short frames are copied out of the buffer into which they
/// were read together. For a longer one, the buffer is replaced by one of its size, which then becomes the payload.
pub(super) struct MessageReader {
    /// The frames of a client are masked, and those of a server are not.
    expects_masks: bool,
    /// The bytes that were read and not yet returned. They begin with the header of a frame.
    buffer: BytesMut,
    /// The kind and the payload so far of a message that an intermediary has split into fragments.
    fragments: Option<(Data, BytesMut)>,
}

impl MessageReader {
    pub(super) fn new(role: Role) -> Self {
        Self {
            expects_masks: role == Role::Server,
            buffer: BytesMut::new(),
            fragments: None,
        }
    }

    /// Returns the next message. After an error, the WebSocket must be dropped.
    pub(super) fn poll_message<R: AsyncRead + ?Sized>(
        &mut self,
        cx: &mut Context<'_>,
        mut io: Pin<&mut R>,
    ) -> Poll<io::Result<Message>> {
        loop {
            let (header, payload) = ready!(self.poll_frame(cx, io.as_mut()))?;
            let message = match header.opcode {
                OpCode::Control(Control::Ping) => Some(Message::Ping(payload)),
                OpCode::Control(Control::Close) => Some(Message::Close(payload)),
                OpCode::Control(Control::Pong | Control::Reserved(_)) => Some(Message::Other),
                OpCode::Data(kind) => self.join(kind, payload, header.is_final)?,
            };
            if let Some(message) = message {
                return Poll::Ready(Ok(message));
            }
        }
    }

    /// Returns the next frame, with its payload unmasked.
    fn poll_frame<R: AsyncRead + ?Sized>(
        &mut self,
        cx: &mut Context<'_>,
        mut io: Pin<&mut R>,
    ) -> Poll<io::Result<(FrameHeader, BytesMut)>> {
        loop {
            let mut cursor = Cursor::new(&self.buffer[..]);
            let parsed = FrameHeader::parse(&mut cursor).map_err(io::Error::other)?;
            let header_bytes = cursor.position() as usize;

            let mut wanted = READ_BYTES;
            if let Some((header, length)) = parsed {
                let payload_bytes = self.check(&header, length)?;
                let frame_bytes = header_bytes + payload_bytes;
                if self.buffer.len() >= frame_bytes {
                    self.buffer.advance(header_bytes);
                    let payload = self.take_payload(payload_bytes, header.mask);
                    return Poll::Ready(Ok((header, payload)));
                }
                // The read includes the next header, so that a series of long frames needs one read for each.
                wanted = wanted.max(frame_bytes + HEADER_BYTES_MAX);
            }

            if self.buffer.capacity() < wanted {
                let mut larger = BytesMut::with_capacity(wanted);
                larger.extend_from_slice(&self.buffer);
                self.buffer = larger;
            }
            match poll_read_buf(io.as_mut(), cx, &mut self.buffer)? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into())),
                Poll::Ready(_) => {}
                Poll::Pending => {
                    if self.buffer.is_empty() {
                        self.buffer = BytesMut::new();
                    }
                    return Poll::Pending;
                }
            }
        }
    }

    /// Applies the rules of RFC 6455, section 5, and the limit of messages. Returns the length of the payload.
    fn check(&self, header: &FrameHeader, length: u64) -> io::Result<usize> {
        if header.rsv1 || header.rsv2 || header.rsv3 {
            return Err(invalid("a frame uses an extension"));
        }
        if header.mask.is_some() != self.expects_masks {
            return Err(invalid(
                "only the frames of a client have a mask, and all of them",
            ));
        }

        let bytes_max = match header.opcode {
            OpCode::Control(_) if !header.is_final => {
                return Err(invalid("a control frame is fragmented"));
            }
            OpCode::Control(_) => CONTROL_BYTES_MAX,
            OpCode::Data(_) => {
                let fragments = self.fragments.as_ref();
                MESSAGE_BYTES_MAX - fragments.map_or(0, |(_, payload)| payload.len())
            }
        };
        let bytes = usize::try_from(length)
            .ok()
            .filter(|bytes| *bytes <= bytes_max);
        bytes.ok_or_else(|| invalid("a message is too long"))
    }

    /// Removes a payload from the start of the buffer.
    fn take_payload(&mut self, bytes: usize, mask: Option<[u8; 4]>) -> BytesMut {
        let mut payload = self.buffer.split_to(bytes);
        if bytes < READ_BYTES {
            payload = BytesMut::from(&payload[..]);
        }
        if let Some(mask) = mask {
            apply_mask(&mut payload, mask);
        }
        payload
    }

    /// Adds a data frame to its message, and returns the message if it is complete.
    fn join(
        &mut self,
        kind: Data,
        payload: BytesMut,
        is_final: bool,
    ) -> io::Result<Option<Message>> {
        let (kind, payload) = match (self.fragments.take(), kind) {
            (None, Data::Binary | Data::Text) => (kind, payload),
            (Some((kind, mut joined)), Data::Continue) => {
                joined.extend_from_slice(&payload);
                (kind, joined)
            }
            _ => return Err(invalid("fragments are out of order")),
        };

        Ok(if !is_final {
            self.fragments = Some((kind, payload));
            None
        } else if kind == Data::Binary {
            Some(Message::Binary(payload))
        } else {
            Some(Message::Other)
        })
    }

    /// Returns the bytes for which buffers are allocated.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        let fragments = self.fragments.as_ref();
        self.buffer.capacity() + fragments.map_or(0, |(_, payload)| payload.capacity())
    }
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    websocket_frames,
    [
        b"\x82\x03abc\x89\x01p\x02\x01a\x8a\x00\x80\x01b\x88\x02\x03\xe8",
        b"\x82\x82maskab\x81\xfe\x00\x01maskc",
    ],
    |data: &[u8]| {
        let cx = &mut Context::from_waker(std::task::Waker::noop());
        for role in [Role::Client, Role::Server] {
            let mut reader = MessageReader::new(role);
            let mut unread = data;
            while let Poll::Ready(Ok(message)) = reader.poll_message(cx, Pin::new(&mut unread)) {
                if let Message::Binary(payload) = message {
                    assert!(payload.len() <= MESSAGE_BYTES_MAX);
                }
            }
            assert!(reader.buffer.capacity() <= MESSAGE_BYTES_MAX + 2 * HEADER_BYTES_MAX);
        }
    }
);
