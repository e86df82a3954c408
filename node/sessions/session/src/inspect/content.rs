//! Decompresses recorded bodies.

use std::borrow::Cow;
use std::io::{self, Read};

use brotli_decompressor::{BrotliDecoderParameter, Decompressor};
use flate2::read::{MultiGzDecoder, ZlibDecoder};
use http::header::CONTENT_ENCODING;

use super::store::{BODY_BYTES_MAX, Message};

/// The most decompressed bytes that are counted. The session's only thread does nothing else meanwhile.
const COUNTED_BYTES_MAX: u64 = 16 << 20;

const BROTLI_INPUT_BYTES: usize = 4096;

/// A body after decompression; or as it was sent, if its encoding is unknown or invalid.
pub(super) struct Content<'a> {
    pub(super) bytes: Cow<'a, [u8]>,
    pub(super) is_cut: bool,
    /// The size of the whole body, in bytes. `None` if only the start of a compressed one is known.
    pub(super) size: Option<u64>,
}

impl<'a> Content<'a> {
    pub(super) fn of(message: &'a Message) -> Self {
        let sent = Self {
            bytes: message.body.as_slice().into(),
            is_cut: message.is_cut,
            size: Some(message.body_bytes()),
        };
        let Some(decoder) = decoder(message) else {
            return sent;
        };
        let (mut decoder, mut bytes) = (decoder.take(COUNTED_BYTES_MAX + 1), Vec::new());
        let start = (&mut decoder)
            .take(BODY_BYTES_MAX as u64)
            .read_to_end(&mut bytes);
        if start.is_err() && bytes.is_empty() {
            return sent;
        }
        let size = start
            .and_then(|kept| Ok(kept as u64 + io::copy(&mut decoder, &mut io::sink())?))
            .ok()
            .filter(|size| *size <= COUNTED_BYTES_MAX && !message.is_cut);
        Self {
            is_cut: size != Some(bytes.len() as u64),
            bytes: bytes.into(),
            size,
        }
    }

    /// Returns `None` for binary content.
    pub(super) fn text(&self) -> Option<&str> {
        let text = match str::from_utf8(&self.bytes) {
            Err(error) if self.is_cut && error.error_len().is_none() => {
                str::from_utf8(&self.bytes[..error.valid_up_to()])
            }
            other => other,
        };
        text.ok().filter(|text| !text.contains('\0'))
    }
}

fn decoder(message: &Message) -> Option<Box<dyn Read + '_>> {
    let (encoding, body) = (
        message.headers.get(CONTENT_ENCODING)?,
        message.body.as_slice(),
    );
    Some(match encoding.as_bytes().to_ascii_lowercase().as_slice() {
        b"gzip" | b"x-gzip" => Box::new(MultiGzDecoder::new(body)),
        b"deflate" => Box::new(ZlibDecoder::new(body)),
        b"br" => {
            let mut decoder = Decompressor::new(body, BROTLI_INPUT_BYTES);
            // RFC 7932 limits the window to 16 MiB. With this extension, a few bytes could claim 1 GiB.
            decoder.set_parameter(BrotliDecoderParameter::BROTLI_DECODER_PARAM_LARGE_WINDOW, 0);
            Box::new(decoder)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use data_encoding::BASE64;

    use super::*;

    fn brotli(base64: &str) -> Message {
        let mut message = Message::default();
        message
            .headers
            .insert(CONTENT_ENCODING, "BR".parse().unwrap());
        message.append(&BASE64.decode(base64.as_bytes()).unwrap());
        message
    }

    #[test]
    fn brotli_is_decoded_within_limits() {
        let long = "a".repeat(BODY_BYTES_MAX);
        // The last two are 3 MiB and 20 MiB of one letter.
        for (body, text, size) in [
            ("GxAAACRAahBk6vCcHg==", "hello hello hello", Some(17)),
            ("m///LwAkwuKxQHLvXwA=", &long, Some(3 << 20)),
            (
                "y///PwAkwuKxQHLv//j//weABEAcFoDu/V/+//8AkACIwwLQvf8B",
                &long,
                None,
            ),
        ] {
            let message = brotli(body);
            let content = Content::of(&message);
            assert!(content.text() == Some(text), "{body}");
            assert_eq!((content.size, content.is_cut), (size, text == long));
        }
    }

    #[test]
    fn brotli_with_a_large_window_stays_as_sent() {
        let message = brotli("EV5AAACQAKlBkKkDD6cH");
        assert_eq!(Content::of(&message).bytes, message.body);
    }
}
