//! Normalizes text files from editors, shells and spreadsheets.
//!
//! Such files may have byte-order marks, and the line ends of Windows or classic Mac OS. A file is in UTF-16 if it begins
//! with the mark of that encoding, and otherwise in UTF-8. All text files that a node reads pass through this module, so
//! that parsers only handle UTF-8 with `\n`.

use encoding_rs::UTF_8;

/// The byte-order mark in UTF-8. In concatenated files, it can be at the start of any line.
const BOM: &[u8] = "\u{feff}".as_bytes();

/// The encoding of a file is not supported. `Display` continues a sentence that begins with the name of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodingError {
    /// The file begins like UTF-16, but is not valid in that encoding.
    #[error("begins like UTF-16, but is cut off or continues in another encoding")]
    Utf16,
    /// The file is in an unknown encoding.
    #[error("is not in UTF-8: line {line} has a character of another encoding")]
    NotUtf8 {
        /// The number of the first invalid line, from 1.
        line: usize,
    },
    /// The file is binary, or all or a part of it is in UTF-16 without a byte-order mark.
    #[error("is not in UTF-8: line {line} has a NUL byte, as in UTF-16 without a byte-order mark")]
    Nul {
        /// The number of the first such line, from 1.
        line: usize,
    },
    /// The same for certificates and keys, which also have a binary format.
    #[error(
        "is not PEM: line {line} has a NUL byte, as in DER or in UTF-16 without a byte-order mark"
    )]
    NulInPem {
        /// The number of the first such line, from 1.
        line: usize,
    },
}

impl EncodingError {
    /// How to convert the file.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Utf16 | Self::NotUtf8 { .. } => "save it as UTF-8",
            Self::Nul { .. } => {
                "save it as UTF-8, and retype any lines that were appended in PowerShell"
            }
            Self::NulInPem { .. } => "convert it to PEM, and save it as UTF-8",
        }
    }
}

/// Decodes a text file: removes byte-order marks, and replaces all line ends with `\n`.
///
/// # Errors
/// Returns an error if the file is neither in UTF-8, nor in UTF-16 with a byte-order mark, or if it has a NUL.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    let (text, error) = decode(bytes, |line| line);
    if let Some(error) = error {
        return Err(error);
    }
    String::from_utf8(text).map_err(|error| EncodingError::NotUtf8 {
        line: line_at(error.as_bytes(), error.utf8_error().valid_up_to()),
    })
}

/// Like [`decode_text`], for PEM files. Also removes the indentation of lines, which PEM copied from YAML has: parsers
/// would ignore such a certificate without an error. Text around the PEM may be in a legacy code page. Its bytes
/// stay as they are, because nodes compare the digests of such files.
///
/// # Errors
/// Returns an error if the file is invalid UTF-16, or has a NUL.
pub fn decode_pem(bytes: &[u8]) -> Result<Vec<u8>, EncodingError> {
    let (text, error) = decode(bytes, <[u8]>::trim_ascii);
    match error {
        None => Ok(text),
        Some(EncodingError::Nul { line }) => Err(EncodingError::NulInPem { line }),
        Some(error) => Err(error),
    }
}

/// Like [`decode_pem`], but also returns the readable lines of an invalid file. For revocations, which cannot wait until
/// the file is repaired.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    let (text, _) = decode(bytes, <[u8]>::trim_ascii);
    String::from_utf8_lossy(&text).into_owned()
}

/// Returns the normalized lines, and the fault of the encoding. The caller decides about bytes that are not UTF-8.
fn decode(bytes: &[u8], trim: fn(&[u8]) -> &[u8]) -> (Vec<u8>, Option<EncodingError>) {
    let (decoded, encoding, is_malformed) = UTF_8.decode(bytes);
    let is_utf16 = encoding != UTF_8;
    let text = normalize_lines(if is_utf16 { decoded.as_bytes() } else { bytes }, trim);

    // Lines of ASCII that are appended to UTF-16 can be valid in it, as other characters. Their line end is then lost.
    let has_lost_line_end = bytes.ends_with(b"\n") && !decoded.ends_with('\n');
    let error = if is_utf16 && (is_malformed || has_lost_line_end) {
        Some(EncodingError::Utf16)
    } else {
        let first_nul = text.iter().position(|byte| *byte == 0);
        first_nul.map(|offset| EncodingError::Nul {
            line: line_at(&text, offset),
        })
    };
    (text, error)
}

fn normalize_lines(mut rest: &[u8], trim: fn(&[u8]) -> &[u8]) -> Vec<u8> {
    let mut text = Vec::with_capacity(rest.len());
    while !rest.is_empty() {
        let end = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
        let (line, after) = rest.split_at(end.unwrap_or(rest.len()));
        text.extend_from_slice(trim(line.strip_prefix(BOM).unwrap_or(line)));
        if end.is_some() {
            text.push(b'\n');
        }
        rest = after
            .strip_prefix(b"\r\n")
            .or_else(|| after.get(1..))
            .unwrap_or_default();
    }
    text
}

/// Returns the number of the line with this offset, from 1.
fn line_at(text: &[u8], offset: usize) -> usize {
    text[..offset].iter().filter(|byte| **byte == b'\n').count() + 1
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    text_encoding,
    [
        "\u{feff}a\r\n b \rc\n",
        b"\xff\xfea\0",
        b"a\n\xe4",
        b"a\nb\0\r\0\n\0",
        b"a\n\0b\r\0\n\0"
    ],
    |data: &[u8]| {
        for decoded in [decode_text(data).map(String::into_bytes), decode_pem(data)] {
            let decoded = decoded.unwrap_or_default();
            assert!(decoded.len() <= data.len() * 3 / 2);
            assert!(!decoded.contains(&b'\r') && !decoded.contains(&0));
        }
        assert!(!decode_lossy(data).contains('\r'));
    }
);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn line_ends_and_byte_order_marks_are_normalized() {
        for (form, bytes) in [
            ("plain", "a: 1\nß\n"),
            ("byte-order mark", "\u{feff}a: 1\nß\n"),
            ("two files with marks", "\u{feff}a: 1\n\u{feff}ß\n"),
            ("Windows", "a: 1\r\nß\r\n"),
            ("classic Mac OS", "a: 1\rß\r"),
            ("several systems", "a: 1\rß\r\n"),
        ] {
            assert_eq!(
                decode_text(bytes.as_bytes()).unwrap(),
                "a: 1\nß\n",
                "{form}"
            );
        }
        for unchanged in ["", "\n", "a", "a\n\nb", " a \u{a0}\tb "] {
            assert_eq!(decode_text(unchanged.as_bytes()).unwrap(), unchanged);
        }
        assert_eq!(decode_text(b"\r\n\r\n\r").unwrap(), "\n\n\n");
    }

    #[test]
    fn utf16_with_a_mark_is_decoded() {
        for text in ["\u{feff}a\r\nß𝄞\r\n", "\u{feff}a\n\u{feff}ß𝄞\n"] {
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes = utf16(text, to_bytes);
                assert_eq!(decode_text(&bytes).unwrap(), "a\nß𝄞\n", "{text:?}");
                assert_eq!(decode_pem(&bytes).unwrap(), "a\nß𝄞\n".as_bytes());
            }
        }
    }

    #[test]
    fn a_nul_is_rejected_with_its_line() {
        let appended = ["ß\n".into(), utf16("ä\r\nb\r\n", u16::to_le_bytes)].concat();
        for (form, bytes, line) in [
            ("no mark", utf16("a\n", u16::to_le_bytes), 1),
            ("no mark, big-endian", utf16("a\n", u16::to_be_bytes), 1),
            ("appended by PowerShell", appended, 2),
            ("UTF-32", b"\xff\xfe\0\0a\0\0\0".to_vec(), 1),
            ("in a comment", b"a\r\nb\r# \0".to_vec(), 3),
        ] {
            assert_eq!(
                decode_text(&bytes),
                Err(EncodingError::Nul { line }),
                "{form}"
            );
            assert_eq!(
                decode_pem(&bytes),
                Err(EncodingError::NulInPem { line }),
                "{form}"
            );
        }
    }

    #[test]
    fn the_readable_lines_of_an_invalid_file_are_available() {
        assert_eq!(decode_lossy(b" a\r\n\xdf\0\nb\n"), "a\n\u{fffd}\0\nb\n");
    }

    #[test]
    fn other_encodings_are_rejected() {
        // Cut in a unit, cut in a pair of units, and continued in ASCII.
        for bytes in [
            &b"\xff\xfea\0b"[..],
            b"\xff\xfe\x34\xd8",
            b"\xff\xfea\0\n\0bcd\n",
            b"\xfe\xff\0a\0\nbc\r\n",
        ] {
            assert_eq!(decode_text(bytes), Err(EncodingError::Utf16), "{bytes:?}");
            assert_eq!(decode_pem(bytes), Err(EncodingError::Utf16), "{bytes:?}");
        }
        assert_eq!(
            decode_text(b"a\r\nb\rStra\xdfe\n"),
            Err(EncodingError::NotUtf8 { line: 3 })
        );
    }

    #[test]
    fn pem_may_be_indented_and_surrounded_by_other_encodings() {
        assert_eq!(
            decode_pem(b"Stra\xdfe\r\n  -----BEGIN X-----\r\n\tAAAA \r\n  -----END X-----")
                .unwrap(),
            b"Stra\xdfe\n-----BEGIN X-----\nAAAA\n-----END X-----"
        );
    }
}
