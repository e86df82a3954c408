//! Finds the HTTP/1 messages in one direction of a connection (RFC 9112, section 6.3).
//!
//! It rejects nothing: after bytes that it cannot follow, it ignores the rest of the direction.

use std::mem::MaybeUninit;

use httparse::{EMPTY_HEADER, Header, Status};

use super::server::{HEAD_BYTES_MAX, HEADERS_MAX};
use crate::escape::utf8_lossy;

/// The first capacity of the buffer for a head, in bytes. Most heads fit.
const HEAD_BYTES_USUAL: usize = 1 << 10;

/// A position in a sequence of messages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum MessagePart {
    /// Before or in a request line or a status line.
    #[default]
    StartLine,
    Headers,
    /// The remaining bytes of a body, at least one.
    Body(u64),
    ChunkSize,
    /// The remaining bytes of a chunk, with the line end after it.
    Chunk(u64),
    Trailers,
    /// The rest of the connection, which is not parsed.
    Opaque,
}

/// Collects the heads of one direction, and skips its bodies.
#[derive(Debug, Default)]
pub(super) struct MessageScanner {
    part: MessagePart,
    /// The incomplete head or line.
    buffer: Vec<u8>,
}

impl MessageScanner {
    /// Returns the part that the next byte belongs to.
    pub(super) fn part(&self) -> MessagePart {
        self.part
    }

    pub(super) fn is_between_messages(&self) -> bool {
        self.part == MessagePart::StartLine && self.buffer.is_empty()
    }

    /// Ignores all further bytes.
    pub(super) fn stop(&mut self) {
        (self.part, self.buffer) = (MessagePart::Opaque, Vec::new());
    }

    /// Consumes the first bytes of `bytes`, all of which belong to [`Self::part`]. If they complete a head, `after_head`
    /// receives it, and returns the part that follows, or `None` to stop.
    pub(super) fn advance(
        &mut self,
        bytes: &mut &[u8],
        after_head: impl FnOnce(&str) -> Option<MessagePart>,
    ) {
        match self.part {
            MessagePart::Opaque => *bytes = &[],
            MessagePart::Body(left) => {
                self.part = skip(bytes, left).map_or(MessagePart::StartLine, MessagePart::Body);
            }
            MessagePart::Chunk(left) => {
                self.part = skip(bytes, left).map_or(MessagePart::ChunkSize, MessagePart::Chunk);
            }
            MessagePart::StartLine => {
                self.buffer
                    .reserve(HEAD_BYTES_USUAL.saturating_sub(self.buffer.len()));
                if !self.read_line(bytes) {
                    return;
                }
                // Empty lines may precede a message (RFC 9112, section 2.2).
                if is_empty_line(&self.buffer) {
                    self.buffer = Vec::new();
                } else {
                    self.part = MessagePart::Headers;
                }
            }
            MessagePart::Headers => {
                if self.read_line(bytes)
                    && (self.buffer.ends_with(b"\n\r\n") || self.buffer.ends_with(b"\n\n"))
                {
                    // httparse requires UTF-8 in a request target, but servers do not.
                    let head = std::mem::take(&mut self.buffer);
                    self.part = after_head(&utf8_lossy(&head)).unwrap_or(MessagePart::Opaque);
                }
            }
            MessagePart::ChunkSize => {
                if self.read_line(bytes) {
                    self.part = after_chunk_size(&std::mem::take(&mut self.buffer));
                }
            }
            MessagePart::Trailers => {
                if self.read_line(bytes) && is_empty_line(&std::mem::take(&mut self.buffer)) {
                    self.part = MessagePart::StartLine;
                }
            }
        }
    }

    /// Moves `bytes` up to the end of a line into the buffer. Returns whether the line is complete and within the limit.
    fn read_line(&mut self, bytes: &mut &[u8]) -> bool {
        let end = memchr::memchr(b'\n', bytes);
        let (line, rest) = bytes.split_at(end.map_or(bytes.len(), |end| end + 1));
        *bytes = rest;
        if self.buffer.len() + line.len() > HEAD_BYTES_MAX {
            self.stop();
            return false;
        }
        self.buffer.extend_from_slice(line);
        end.is_some()
    }
}

/// The head of a request.
#[derive(Debug)]
pub struct RequestHead<'a> {
    pub method: &'a str,
    /// Bytes that are not UTF-8 appear as U+FFFD.
    pub target: &'a str,
    /// Whether another protocol follows if the server agrees.
    pub(super) may_upgrade: bool,
    /// The part that follows the head. `None` if the length of the body is not known.
    pub(super) next: Option<MessagePart>,
}

impl<'a> RequestHead<'a> {
    pub(super) fn parse(head: &'a str) -> Option<Self> {
        let mut headers = [MaybeUninit::uninit(); HEADERS_MAX];
        let mut request = httparse::Request::new(&mut []);
        request
            .parse_with_uninit_headers(head.as_bytes(), &mut headers)
            .ok()
            .filter(Status::is_complete)?;
        let method = request.method?;
        Some(Self {
            method,
            target: request.path?,
            may_upgrade: method == "CONNECT" || values(request.headers, "upgrade").next().is_some(),
            next: body(request.headers, MessagePart::StartLine),
        })
    }

    pub(super) fn kind(&self) -> RequestKind {
        match self.method {
            "HEAD" => RequestKind::Head,
            "CONNECT" => RequestKind::Connect,
            _ => RequestKind::Other,
        }
    }
}

/// The methods that change the framing of a response.
#[derive(Debug, Clone, Copy)]
pub(super) enum RequestKind {
    Head,
    Connect,
    Other,
}

/// The head of a response.
#[derive(Debug)]
pub(super) struct ResponseHead {
    pub(super) status: u16,
    body: Option<MessagePart>,
}

impl ResponseHead {
    pub(super) fn parse(head: &str) -> Option<Self> {
        let mut headers = [EMPTY_HEADER; HEADERS_MAX];
        let mut response = httparse::Response::new(&mut headers);
        response
            .parse(head.as_bytes())
            .ok()
            .filter(Status::is_complete)?;
        Some(Self {
            status: response.code?,
            body: body(response.headers, MessagePart::Opaque),
        })
    }

    /// Whether another response to the same request follows.
    pub(super) fn is_interim(&self) -> bool {
        matches!(self.status, 100 | 102..200)
    }

    /// Returns the part that follows the head of a final response. `None` if the length of the body is not known.
    pub(super) fn next(&self, request: RequestKind) -> Option<MessagePart> {
        match (request, self.status) {
            (_, 101) | (RequestKind::Connect, 200..300) => Some(MessagePart::Opaque),
            (_, 204 | 304) | (RequestKind::Head, _) => Some(MessagePart::StartLine),
            _ => self.body,
        }
    }
}

/// Whether the `headers` of a request give any length but zero.
pub(super) fn announces_body(headers: &[Header<'_>]) -> bool {
    body(headers, MessagePart::StartLine) != Some(MessagePart::StartLine)
}

/// Returns the first part of the body that `headers` announce, or `otherwise`. `None` if they give no valid length.
fn body(headers: &[Header<'_>], otherwise: MessagePart) -> Option<MessagePart> {
    if let Some(codings) = values(headers, "transfer-encoding").last() {
        let last = codings.rsplit(|byte| *byte == b',').next()?.trim_ascii();
        return last
            .eq_ignore_ascii_case(b"chunked")
            .then_some(MessagePart::ChunkSize);
    }
    let mut lengths = values(headers, "content-length").map(parse_length);
    let Some(length) = lengths.next() else {
        return Some(otherwise);
    };
    match length.filter(|_| lengths.all(|other| other == length))? {
        0 => Some(MessagePart::StartLine),
        bytes => Some(MessagePart::Body(bytes)),
    }
}

fn values<'a>(headers: &'a [Header<'_>], name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let named = headers
        .iter()
        .filter(move |header| header.name.eq_ignore_ascii_case(name));
    named.map(|header| header.value)
}

fn parse_length(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.trim_ascii().parse().ok()
}

fn after_chunk_size(line: &[u8]) -> MessagePart {
    match httparse::parse_chunk_size(line) {
        Ok(Status::Complete((_, 0))) => MessagePart::Trailers,
        Ok(Status::Complete((_, size))) => MessagePart::Chunk(size.saturating_add(2)),
        Ok(Status::Partial) | Err(_) => MessagePart::Opaque,
    }
}

fn is_empty_line(line: &[u8]) -> bool {
    matches!(line, b"\r\n" | b"\n")
}

/// Consumes at most `count` bytes. Returns how many of them are still to come, if any.
fn skip(bytes: &mut &[u8], count: u64) -> Option<u64> {
    let skipped = usize::try_from(count)
        .unwrap_or(usize::MAX)
        .min(bytes.len());
    *bytes = &bytes[skipped..];
    Some(count - skipped as u64).filter(|left| *left > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the targets of the requests in `bytes`, and whether the scanner ends between messages.
    #[track_caller]
    fn check(bytes: &[u8], expected: &[&str], is_between_messages: bool) {
        for size in [1, 2, 7, usize::MAX] {
            let (mut scanner, mut targets) = (MessageScanner::default(), Vec::new());
            for mut piece in bytes.chunks(size) {
                while !piece.is_empty() {
                    scanner.advance(&mut piece, |head| {
                        let request = RequestHead::parse(head)?;
                        targets.push(request.target.to_owned());
                        request.next
                    });
                }
            }
            assert_eq!(targets, expected, "pieces of {size}");
            assert_eq!(
                scanner.is_between_messages(),
                is_between_messages,
                "pieces of {size}"
            );
        }
    }

    #[test]
    fn empty_lines_between_messages_are_skipped() {
        check(
            b"\r\n\r\n\nPOST /a HTTP/1.1\r\nContent-Length: 1\r\n\r\nx\r\n\r\nGET /b HTTP/1.1\n\n\r\n",
            &["/a", "/b"],
            true,
        );
    }

    #[test]
    fn targets_need_not_be_utf8() {
        check(
            b"GET /\xFC HTTP/1.1\r\nName: \xFC\r\n\r\nGET /b HTTP/1.1\r\n\r\n",
            &["/\u{FFFD}", "/b"],
            true,
        );
    }

    #[test]
    fn only_an_unambiguous_length_is_followed() {
        const CHUNKS: &str = "0\r\n\r\n";
        for (headers, is_followed) in [
            ("Content-Length: 5\r\nContent-Length: 5", true),
            ("Content-Length: 5\r\nContent-Length: 0", false),
            ("Content-Length: 0\r\nContent-Length: 5", false),
            ("Content-Length: five", false),
            ("Content-Length: 1\r\nTransfer-Encoding: chunked", true),
            (
                "Transfer-Encoding: gzip\r\nTransfer-Encoding: br, Chunked",
                true,
            ),
            ("Transfer-Encoding: chunked, gzip", false),
            ("Transfer-Encoding: unchunked", false),
        ] {
            let text =
                format!("PUT /a HTTP/1.1\r\n{headers}\r\n\r\n{CHUNKS}GET /b HTTP/1.1\r\n\r\n");
            let expected: &[&str] = if is_followed { &["/a", "/b"] } else { &["/a"] };
            check(text.as_bytes(), expected, is_followed);
        }
    }

    #[test]
    fn heads_have_the_limit_of_the_server() {
        const EMPTY: &str = "GET /a HTTP/1.1\r\nX: \r\n\r\n";
        let head =
            |bytes: usize| EMPTY.replace("X: ", &format!("X: {}", "x".repeat(bytes - EMPTY.len())));
        check(head(HEAD_BYTES_MAX).as_bytes(), &["/a"], true);
        check(head(HEAD_BYTES_MAX + 1).as_bytes(), &[], false);
    }
}
