//! The control stream between a user and a proxy.

use serde::{Deserialize, Serialize};

use super::control::{Draining, PROXY_DRAINING};
use super::frame::{Ext, Frame, FrameHeader, WireError};
use super::limits::CONTROL_BYTES_MAX;
use super::{codec, ext};

const PROXY_ISOLATION: u16 = 0x0306;

/// A frame from a proxy to a user.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum UserFrame {
    /// The proxy is about to stop.
    Draining(Draining),
    /// The proxy has become isolated, or is no longer. The frame is optional.
    Isolation(Isolation),
}

/// Whether a proxy is isolated: none of its peers and agents responds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Isolation {
    /// Whether the user should prefer another proxy.
    pub is_isolated: bool,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Frame for UserFrame {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Draining(body) => codec::encode_frame::<Self>(PROXY_DRAINING, body, out),
            Self::Isolation(body) => {
                codec::encode_optional_frame::<Self>(PROXY_ISOLATION, body, out)
            }
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            PROXY_DRAINING => codec::decode_frame(header, body, Self::Draining),
            PROXY_ISOLATION => codec::decode_frame(header, body, Self::Isolation),
            _ => codec::unknown(header, body),
        }
    }
}
