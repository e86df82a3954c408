//! The only module that calls bincode.
//!
//! Three measures protect against malicious bodies. Values borrow from the body, so that an announced length
//! is checked against the available bytes before anything is copied. Lists grow entry by entry, and each has
//! a limit. And bincode itself limits the number of bytes that it reads.

use bincode::config::{Configuration, Limit, LittleEndian, Varint, standard};
use bincode::error::{DecodeError, EncodeError};
use serde::{Deserialize, Serialize};

use super::frame::{Frame, FrameHeader, WireError};
use super::limits::{CONTROL_BYTES_MAX, FRAME_HEADER_BYTES};
use crate::text::{quote, truncated};

/// The limit of bincode for one body. It counts integers by their size in memory, and a length as 8 bytes
/// although one byte can encode it. Eight times the longest body therefore accepts each body that is short
/// enough, and rejects any larger length.
const COUNTED_BYTES_MAX: usize = 8 * CONTROL_BYTES_MAX;

/// The maximum length of a decoder's error message, in characters.
const WHY_CHARS_MAX: usize = 300;

const CONFIG: Configuration<LittleEndian, Varint, Limit<COUNTED_BYTES_MAX>> =
    standard().with_limit::<COUNTED_BYTES_MAX>();

/// Appends a frame to `out`. If it returns an error, `out` is unchanged.
pub(crate) fn encode_frame<F: Frame>(
    kind: u16,
    body: &impl Serialize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    encode::<F>(kind, false, body, out)
}

/// Like [`encode_frame`], for a frame that older readers may skip.
pub(crate) fn encode_optional_frame<F: Frame>(
    kind: u16,
    body: &impl Serialize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    encode::<F>(kind, true, body, out)
}

fn encode<F: Frame>(
    kind: u16,
    optional: bool,
    body: &impl Serialize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let start = out.len();
    append(kind, optional, body, F::BODY_BYTES_MAX, out).inspect_err(|_| out.truncate(start))
}

fn append(
    kind: u16,
    optional: bool,
    body: &impl Serialize,
    body_bytes_max: usize,
    out: &mut Vec<u8>,
) -> Result<(), WireError> {
    let start = out.len();
    out.extend_from_slice(&[0; FRAME_HEADER_BYTES]);
    let written = bincode::serde::encode_into_std_write(body, out, CONFIG)
        .map_err(|error| encode_error(kind, error))?;
    let body_bytes = u32::try_from(written)
        .ok()
        .filter(|_| written <= body_bytes_max)
        .ok_or(WireError::TooLarge {
            kind,
            body_bytes: written as u64,
            body_bytes_max,
        })?;
    let header = FrameHeader {
        kind,
        optional,
        body_bytes,
    }
    .encode();
    for (slot, byte) in out.iter_mut().skip(start).zip(header) {
        *slot = byte;
    }
    Ok(())
}

/// Checks the length of a body, decodes it, and wraps it in its `variant` of the frame.
pub(crate) fn decode_frame<'de, F: Frame, T: Deserialize<'de>>(
    header: FrameHeader,
    mut body: &'de [u8],
    variant: fn(T) -> F,
) -> Result<Option<F>, WireError> {
    let kind = header.kind;
    check_body::<F>(header, body)?;
    let value = decode_part(kind, &mut body)?;
    match body.len() {
        0 => Ok(Some(variant(value))),
        extra => Err(WireError::TrailingBytes { kind, extra }),
    }
}

/// Encodes a part of a body of type `kind`.
pub(crate) fn encode_part(kind: u16, part: &impl Serialize) -> Result<Vec<u8>, WireError> {
    bincode::serde::encode_to_vec(part, CONFIG).map_err(|error| encode_error(kind, error))
}

/// Decodes a part of a body of type `kind`, and advances `bytes` past it.
pub(crate) fn decode_part<'de, T: Deserialize<'de>>(
    kind: u16,
    bytes: &mut &'de [u8],
) -> Result<T, WireError> {
    let (part, length) = bincode::serde::borrow_decode_from_slice(bytes, CONFIG)
        .map_err(|error| decode_error(kind, error))?;
    *bytes = bytes.get(length..).unwrap_or_default();
    Ok(part)
}

/// Handles a frame of unknown type: returns `None` if it is optional, otherwise an error.
pub(crate) fn unknown<F: Frame>(header: FrameHeader, body: &[u8]) -> Result<Option<F>, WireError> {
    check_body::<F>(header, body)?;
    if header.optional {
        Ok(None)
    } else {
        Err(WireError::UnknownFrame { kind: header.kind })
    }
}

fn check_body<F: Frame>(header: FrameHeader, body: &[u8]) -> Result<(), WireError> {
    let kind = header.kind;
    let body_bytes = body.len() as u64;
    if body.len() > F::BODY_BYTES_MAX {
        return Err(WireError::TooLarge {
            kind,
            body_bytes,
            body_bytes_max: F::BODY_BYTES_MAX,
        });
    }
    if body_bytes != u64::from(header.body_bytes) {
        let why = format!(
            "the header announces {} bytes, but the body has {body_bytes}",
            header.body_bytes
        );
        return Err(WireError::Malformed { kind, why });
    }
    Ok(())
}

fn decode_error(kind: u16, error: DecodeError) -> WireError {
    #[expect(clippy::wildcard_enum_match_arm, reason = "bincode describes the rest")]
    let why = match error {
        DecodeError::OtherString(why) => truncated(&why, WHY_CHARS_MAX),
        DecodeError::Other(why) => why.to_owned(),
        DecodeError::UnexpectedEnd { .. } => "the body ends too early".to_owned(),
        DecodeError::LimitExceeded => "a length in the body is larger than any body".to_owned(),
        DecodeError::Utf8 { .. } => "a text is not UTF-8".to_owned(),
        other => quote(&other.to_string()),
    };
    WireError::Malformed { kind, why }
}

fn encode_error(kind: u16, error: EncodeError) -> WireError {
    let why = if let EncodeError::OtherString(why) = error {
        truncated(&why, WHY_CHARS_MAX)
    } else {
        quote(&error.to_string())
    };
    WireError::Malformed { kind, why }
}

#[cfg(test)]
mod tests;
