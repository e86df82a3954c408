//! The trace of a dial, and its text as a `traceparent`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::text::quote;

/// The trace of a dial (W3C Trace Context, level 1). `Display` writes a `traceparent` header of version 00.
/// `FromStr` parses it, and later versions as the standard requires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceContext {
    /// The id of the trace. All zeros are invalid.
    pub trace_id: [u8; 16],
    /// The id of the caller's span (`parent-id` in the standard). All zeros are invalid.
    pub span_id: [u8; 8],
    /// The lowest bit is set if the caller recorded the trace.
    pub flags: u8,
}

/// A text that is not a valid `traceparent`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("traceparent \"{value}\" is not valid: {rule}")]
pub struct InvalidTraceContext {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
    /// The rule that the text breaks.
    pub rule: &'static str,
}

impl TraceContext {
    /// Whether both ids are valid. The standard requires that receivers ignore an invalid context.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.trace_id != [0; 16] && self.span_id != [0; 8]
    }

    /// The id of the trace, for logs.
    #[must_use]
    pub const fn id(&self) -> TraceId {
        TraceId(self.trace_id)
    }
}

/// The id of a trace. `Display` writes 32 hex digits, as in a `traceparent`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceId([u8; 16]);

impl fmt::Display for TraceId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let span_id = u64::from_be_bytes(self.span_id);
        write!(
            formatter,
            "00-{}-{span_id:016x}-{:02x}",
            self.id(),
            self.flags
        )
    }
}

impl FromStr for TraceContext {
    type Err = InvalidTraceContext;

    fn from_str(text: &str) -> Result<Self, InvalidTraceContext> {
        parse_traceparent(text).map_err(|rule| InvalidTraceContext {
            value: quote(text),
            rule,
        })
    }
}

const TRACEPARENT_RULE: &str =
    "write 00-<32 hex digits>-<16 hex digits>-<2 hex digits>, in lower case";

fn parse_traceparent(text: &str) -> Result<TraceContext, &'static str> {
    let mut fields = text.split('-');
    let mut field = |digits: usize| -> Result<u128, &'static str> {
        let text = fields.next().ok_or(TRACEPARENT_RULE)?;
        let hex = text.len() == digits
            && text
                .bytes()
                .all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        if !hex {
            return Err(TRACEPARENT_RULE);
        }
        u128::from_str_radix(text, 16).map_err(|_| TRACEPARENT_RULE)
    };
    let version = field(2)?;
    let trace_id = field(32)?;
    let span_id = field(16)?;
    let flags = field(2)?;
    if version == 0xff {
        return Err("version ff is forbidden");
    }
    // Later versions may append fields, but version 00 has exactly four.
    if version == 0 && fields.next().is_some() {
        return Err(TRACEPARENT_RULE);
    }
    let narrow = |value: u128| u64::try_from(value).map_err(|_| TRACEPARENT_RULE);
    let context = TraceContext {
        trace_id: trace_id.to_be_bytes(),
        span_id: narrow(span_id)?.to_be_bytes(),
        flags: u8::try_from(flags).map_err(|_| TRACEPARENT_RULE)?,
    };
    if context.is_valid() {
        Ok(context)
    } else {
        Err("an id must not be all zeros")
    }
}
