//! Normalizes text files from editors, shells and spreadsheets.
//!
//! Such files may have byte-order marks, and the line ends of Windows or classic Mac OS. All text files that a node
//! reads pass through [`decode_text`] or [`decode_pem`], so that parsers only handle UTF-8 with `\n`.

use rustls_pki_types::pem;

/// The byte-order mark in UTF-8. In concatenated files, it can be at the start of any line.
const BOM: &[u8] = "\u{feff}".as_bytes();

pub(crate) const CUT_BEFORE_END: &str = "it is cut off before its END line";
pub(crate) const CUT_IN_BEGIN: &str = "it is cut off in a BEGIN line, or has lost its line breaks";

/// The encoding of a file is not supported. `Display` continues a sentence that begins with the name of the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EncodingError {
    /// The file is in UTF-16.
    #[error("is in UTF-16, as PowerShell and Notepad save text")]
    Utf16,
    /// The file is in an unknown encoding.
    #[error("is not in UTF-8: line {line} has a character of another encoding")]
    NotUtf8 {
        /// The number of the first invalid line, from 1.
        line: usize,
    },
}

impl EncodingError {
    /// How to convert the file.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Utf16 => "save it as UTF-8, or convert it: `iconv -f UTF-16 -t UTF-8 OLD > NEW`",
            Self::NotUtf8 { .. } => "save it as UTF-8",
        }
    }
}

/// Decodes a text file: removes byte-order marks, and replaces all line ends with `\n`.
///
/// # Errors
/// Returns an error if the file is not in UTF-8.
pub fn decode_text(bytes: &[u8]) -> Result<String, EncodingError> {
    String::from_utf8(decode(bytes, |line| line)?).map_err(|error| {
        let good = &error.as_bytes()[..error.utf8_error().valid_up_to()];
        EncodingError::NotUtf8 {
            line: good.iter().filter(|byte| **byte == b'\n').count() + 1,
        }
    })
}

/// Like [`decode_text`], for PEM files. Also removes the indentation of lines, which PEM copied from YAML has: parsers
/// would ignore such a certificate without an error. Text around the PEM may be in any encoding except UTF-16.
///
/// # Errors
/// Returns [`EncodingError::Utf16`] if the file is in UTF-16.
pub fn decode_pem(bytes: &[u8]) -> Result<Vec<u8>, EncodingError> {
    decode(bytes, <[u8]>::trim_ascii)
}

/// Describes an error of the PEM parser, whose own messages list bytes of the file, which may be those of a key.
#[must_use]
pub fn describe_pem_error(error: &pem::Error) -> String {
    const LABEL_BYTES_MAX: usize = 64;
    // Without line breaks, the parser takes the whole text for a label.
    if matches!(error, pem::Error::MissingSectionEnd { end_marker } if end_marker.len() <= LABEL_BYTES_MAX)
    {
        CUT_BEFORE_END.to_owned()
    } else if let pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. } =
        error
    {
        CUT_IN_BEGIN.to_owned()
    } else {
        error.to_string()
    }
}

fn decode(bytes: &[u8], trim: fn(&[u8]) -> &[u8]) -> Result<Vec<u8>, EncodingError> {
    if is_utf16(bytes) {
        return Err(EncodingError::Utf16);
    }
    let mut decoded = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while !rest.is_empty() {
        let end = rest.iter().position(|byte| matches!(byte, b'\n' | b'\r'));
        let (line, after) = rest.split_at(end.unwrap_or(rest.len()));
        decoded.extend_from_slice(trim(line.strip_prefix(BOM).unwrap_or(line)));
        if end.is_some() {
            decoded.push(b'\n');
        }
        rest = after
            .strip_prefix(b"\r\n")
            .or_else(|| after.get(1..))
            .unwrap_or_default();
    }
    Ok(decoded)
}

/// Whether the file begins with the UTF-16 byte-order mark, or with an ASCII character in UTF-16.
fn is_utf16(bytes: &[u8]) -> bool {
    matches!(
        bytes,
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] | [1..=0x7f, 0, ..]
    )
}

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
    fn other_encodings_are_rejected() {
        for text in ["a: 1\n", "\u{feff}a: 1\n", "\u{feff}ß"] {
            for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
                let bytes = utf16(text, to_bytes);
                assert_eq!(decode_text(&bytes), Err(EncodingError::Utf16), "{text:?}");
                assert_eq!(decode_pem(&bytes), Err(EncodingError::Utf16), "{text:?}");
            }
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
