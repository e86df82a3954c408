//! Finds the heads of HTTP/1 messages in one direction of a connection (RFC 9112, section 6.3).

use httparse::{Header, Status};

/// The longest head, in bytes.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;

/// The most fields of a head.
pub(crate) const FIELDS_MAX: usize = 128;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum MessagePart {
    #[default]
    Head,
    /// The remaining bytes of a body.
    Body(u64),
    ChunkSize,
    /// The remaining bytes of a chunk, with the line end after it.
    Chunk(u64),
    Trailers,
    /// The rest of the connection, which is not parsed.
    Opaque,
}

/// Returns the first part of the body that `fields` announce, or `otherwise`. `None` if they are invalid.
pub(crate) fn body(fields: &[Header<'_>], otherwise: MessagePart) -> Option<MessagePart> {
    let value = |name| {
        let field = fields
            .iter()
            .rfind(|field| field.name.eq_ignore_ascii_case(name))?;
        Some(
            String::from_utf8_lossy(field.value)
                .trim()
                .to_ascii_lowercase(),
        )
    };
    match (value("transfer-encoding"), value("content-length")) {
        (Some(codings), _) => codings
            .ends_with("chunked")
            .then_some(MessagePart::ChunkSize),
        (None, Some(length)) => length.parse().ok().map(MessagePart::Body),
        (None, None) => Some(otherwise),
    }
}

/// Returns the part that follows the head of a final response. `None` if its fields are invalid.
pub(crate) fn after_response(
    method: &str,
    status: u16,
    fields: &[Header<'_>],
) -> Option<MessagePart> {
    match (method, status) {
        (_, 101) | ("CONNECT", 200..300) => Some(MessagePart::Opaque),
        (_, 204 | 304) | ("HEAD", _) => Some(MessagePart::Head),
        _ => body(fields, MessagePart::Opaque),
    }
}

/// Collects the heads of one direction, and skips its bodies.
#[derive(Debug, Default)]
pub(crate) struct HeadScanner {
    pub(crate) next: MessagePart,
    /// The incomplete head or line.
    buffer: Vec<u8>,
    pub(crate) total_bytes: u64,
}

impl HeadScanner {
    pub(crate) fn is_between_messages(&self) -> bool {
        matches!(self.next, MessagePart::Head | MessagePart::Body(0)) && self.buffer.is_empty()
    }

    /// Consumes `bytes` up to the end of a head, and returns the head. The caller then sets `next`.
    pub(crate) fn next_head(&mut self, bytes: &mut &[u8]) -> Option<Vec<u8>> {
        while !bytes.is_empty() {
            self.next = match self.next {
                MessagePart::Opaque => return None,
                MessagePart::Body(0) => MessagePart::Head,
                MessagePart::Chunk(0) => MessagePart::ChunkSize,
                MessagePart::Body(left) => MessagePart::Body(skip(bytes, left)),
                MessagePart::Chunk(left) => MessagePart::Chunk(skip(bytes, left)),
                MessagePart::ChunkSize => {
                    self.read_line(bytes)?;
                    match httparse::parse_chunk_size(&std::mem::take(&mut self.buffer)) {
                        Ok(Status::Complete((_, 0))) => MessagePart::Trailers,
                        Ok(Status::Complete((_, size))) => {
                            MessagePart::Chunk(size.saturating_add(2))
                        }
                        Ok(Status::Partial) | Err(_) => MessagePart::Opaque,
                    }
                }
                MessagePart::Trailers => {
                    self.read_line(bytes)?;
                    match std::mem::take(&mut self.buffer).trim_ascii() {
                        [] => MessagePart::Head,
                        _ => MessagePart::Trailers,
                    }
                }
                MessagePart::Head => {
                    self.read_line(bytes)?;
                    if self.buffer.ends_with(b"\n\r\n") || self.buffer.ends_with(b"\n\n") {
                        return Some(std::mem::take(&mut self.buffer));
                    }
                    MessagePart::Head
                }
            };
        }
        None
    }

    /// Moves `bytes` up to the end of a line into the buffer. Returns `None` if the line is incomplete or too long.
    fn read_line(&mut self, bytes: &mut &[u8]) -> Option<()> {
        let end = bytes.iter().position(|byte| *byte == b'\n');
        let line = bytes.split_off(..end.map_or(bytes.len(), |end| end + 1))?;
        if self.buffer.len() + line.len() > HEAD_BYTES_MAX {
            (self.next, self.buffer) = (MessagePart::Opaque, Vec::new());
            return None;
        }
        self.buffer.extend_from_slice(line);
        end.map(drop)
    }
}

/// Consumes at most `count` bytes, and returns how many of them are still to come.
fn skip(bytes: &mut &[u8], count: u64) -> u64 {
    let skipped = usize::try_from(count)
        .unwrap_or(usize::MAX)
        .min(bytes.len());
    *bytes = &bytes[skipped..];
    count - skipped as u64
}
