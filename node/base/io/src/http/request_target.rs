//! Support for request targets that `http::Uri` rejects.
//!
//! URLs that are typed by hand, such as `?query=up{job="mesh"}`, may contain bytes that RFC 3986
//! excludes, but servers accept. Before hyper reads a request line, `RequestReader` replaces each
//! of these bytes by a character of a private-use plane. [`restore`] reverts this when the line is
//! written to the target.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, CONTROLS, percent_encode};

use super::scanner::{MessagePart, MessageScanner, RequestHead};

/// The replacement of byte 0. That of byte `n` is `n` characters later.
const FIRST_REPLACEMENT: u32 = 0xF_0000;

/// Whether a byte is replaced. `http::Uri` stops at `#`, and accepts non-ASCII bytes only if they
/// are UTF-8.
fn is_replaced(byte: u8) -> bool {
    matches!(byte, b'"' | b'<' | b'>' | b'`' | b'#') || !byte.is_ascii()
}

/// Returns the byte that a character replaces.
fn replaced_by(character: char) -> Option<u8> {
    let byte = u32::from(character).checked_sub(FIRST_REPLACEMENT)?;
    // Other bytes are never restored: an HTTP/2 request can contain any character, and must not be
    // able to end the line.
    u8::try_from(byte).ok().filter(|byte| is_replaced(*byte))
}

fn replace(line: &[u8], into: &mut Vec<u8>) {
    for byte in line {
        match char::from_u32(FIRST_REPLACEMENT + u32::from(*byte)) {
            Some(character) if is_replaced(*byte) => {
                into.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            }
            _ => into.push(*byte),
        }
    }
}

/// Whether [`restore`] would change the text.
pub fn has_replacements(text: &str) -> bool {
    !text.is_ascii()
        && text
            .chars()
            .any(|character| replaced_by(character).is_some())
}

/// Returns the bytes that the user sent.
pub fn restore(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match replaced_by(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

/// Percent-encodes the replaced bytes, for HTTP/2, whose requests cannot be restored when they are written.
pub fn encoded(text: &str) -> Cow<'_, str> {
    const REPLACED: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`').add(b'#');
    if has_replacements(text) {
        Cow::Owned(percent_encode(&restore(text), REPLACED).collect())
    } else {
        Cow::Borrowed(text)
    }
}

/// Returns the text that the user sent, for logs and messages.
pub fn readable(text: &str) -> Cow<'_, str> {
    if has_replacements(text) {
        Cow::Owned(String::from_utf8_lossy(&restore(text)).into_owned())
    } else {
        Cow::Borrowed(text)
    }
}

/// Tracks the requests on an HTTP/1 connection, and replaces bytes in their request lines.
#[derive(Debug, Default)]
pub(crate) struct RequestReader(MessageScanner);

impl RequestReader {
    /// Returns the replacement of `bytes` for hyper, or `None` if they are unchanged.
    pub(crate) fn read(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut changed: Option<Vec<u8>> = None;
        let mut rest = bytes;
        while !rest.is_empty() {
            let is_request_line = self.0.part() == MessagePart::StartLine;
            let at = bytes.len() - rest.len();
            self.0.advance(&mut rest, |head| {
                // Bytes of another protocol may arrive before the response, and must not change.
                RequestHead::parse(head)
                    .filter(|request| !request.may_upgrade)?
                    .next
            });
            let piece = &bytes[at..bytes.len() - rest.len()];
            if is_request_line && piece.iter().copied().any(is_replaced) {
                replace(piece, changed.get_or_insert_with(|| bytes[..at].to_vec()));
            } else if let Some(changed) = &mut changed {
                changed.extend_from_slice(piece);
            }
        }
        changed
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    http_requests,
    [
        b"POST /<\xff> HTTP/1.1\r\nContent-Length: 2\r\n\r\n<>GET /# HTTP/1.1\r\n\r\n",
        b"PUT / HTTP/1.1\nTransfer-Encoding: chunked\n\n1\r\n<\r\n0\r\nA: b\r\n\r\nGET /`"
    ],
    |data: &[u8]| {
        let [whole, bytewise] = [usize::MAX, 1].map(|size| {
            let mut reader = RequestReader::default();
            let read = |piece: &[u8]| reader.read(piece).unwrap_or_else(|| piece.to_vec());
            data.chunks(size).flat_map(read).collect::<Vec<u8>>()
        });
        assert_eq!(whole, bytewise);
        let mut replaced = Vec::new();
        replace(data, &mut replaced);
        let replaced = String::from_utf8_lossy(&replaced);
        assert_eq!(restore(&replaced), data);
        assert!(encoded(&replaced).is_ascii());
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use http::uri::PathAndQuery;
    use proptest::prelude::*;

    use super::*;

    /// Returns what hyper reads if the bytes arrive in pieces of `size`.
    fn read(bytes: &[u8], size: usize) -> Vec<u8> {
        let mut reader = RequestReader::default();
        let pieces = bytes.chunks(size);
        pieces
            .flat_map(|piece| reader.read(piece).unwrap_or_else(|| piece.to_vec()))
            .collect()
    }

    /// Only the request lines of pipelined requests change, at any position in the stream.
    #[test]
    fn only_request_lines_change() {
        let plain = "GET /a\"b HTTP/1.1\r\nHost: h\r\nX: \"x\"\r\n\r\n";
        for (before, is_known) in [
            ("", true),
            ("\r\n", true),
            (plain, true),
            (
                "POST /\" HTTP/1.1\r\nContent-Length: 9\r\n\r\n{\"a\":1}\r\n",
                true,
            ),
            ("POST / HTTP/1.1\r\ncontent-length: 0\r\n\r\n", true),
            (
                "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n5;x=\"\r\n\"\r\n<>\r\nA\r\nGET /\" HTT\r\n0\r\nX-Sum: \"\r\n\r\n",
                true,
            ),
            (
                "PUT / HTTP/1.1\nTransfer-Encoding: chunked\n\n0\r\n\r\n",
                true,
            ),
            (
                "GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n",
                false,
            ),
            (
                "PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
                false,
            ),
            ("CONNECT db:1 HTTP/1.1\r\n\r\n", false),
            ("PUT / HTTP/1.1\r\nContent-Length: x\r\n\r\n", false),
        ] {
            let text = format!("{before}GET /<last> HTTP/1.1\r\n\r\n");
            for size in [1, 2, 7, text.len()] {
                let read = read(text.as_bytes(), size);
                let read = std::str::from_utf8(&read).unwrap();
                assert_eq!(restore(read), text.as_bytes(), "{text}");
                assert_eq!(!read.contains("<last>"), is_known, "{text}");
                let replaced = read.chars().filter(|it| replaced_by(*it).is_some()).count();
                let lines = text.lines().filter(|line| line.ends_with(" HTTP/1.1"));
                let expected: usize = lines
                    .map(|line| line.bytes().filter(|byte| is_replaced(*byte)).count())
                    .sum();
                assert_eq!(replaced, expected - if is_known { 0 } else { 2 }, "{text}");
            }
        }
    }

    #[test]
    fn only_replaced_bytes_are_restored() {
        let text: String = (0..=0x110)
            .filter_map(|byte| char::from_u32(FIRST_REPLACEMENT + byte))
            .collect();
        let restored = restore(&text);
        assert!(
            !restored
                .iter()
                .any(|byte| byte.is_ascii_control() || *byte == b' ')
        );
        assert_eq!(
            readable("/\u{F0022}\u{F00C3}\u{F00BC}/\u{F000A}"),
            "/\"ü/\u{F000A}"
        );
    }

    proptest! {
        /// For each request target that hyper's parser accepts, `http` accepts the replacement, and
        /// the target receives the original bytes.
        #[test]
        fn every_target_passes(target in prop::collection::vec(prop_oneof![0x21u8..=0x7E, 0x80u8..], 0..60)) {
            let mut line = b"GET /".to_vec();
            line.extend(&target);
            line.extend(b" HTTP/1.1\r\n\r\n");
            let read = String::from_utf8(read(&line, 9)).unwrap();
            let uri = read.split(' ').nth(1).unwrap();
            let parsed = PathAndQuery::try_from(uri).unwrap();
            prop_assert_eq!(parsed.as_str(), uri);
            prop_assert_eq!(restore(parsed.as_str()), [b"/", &target[..]].concat());
        }
    }
}
