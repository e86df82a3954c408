//! The reasons for which connections end.

use mesh_proto::close::CloseCode;
use quinn::{ConnectionError, TransportErrorCode};
use rustls::AlertDescription;

/// Why a connection ended. Callers decide by this type, and use the [`ConnectionError`] only for its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseReason {
    /// This node closed the connection.
    Local,
    /// The peer closed the connection with this code; `None` is a code of a later version.
    Peer(Option<CloseCode>),
    /// The peer refused the connection before the handshake.
    Refused,
    /// The peer sent nothing within the idle timeout.
    TimedOut,
    /// The peer does not know the connection, usually because it has restarted.
    Reset,
    /// This node aborted the connection because of an error in QUIC, or with this TLS alert.
    Aborted(Option<AlertDescription>),
    /// The peer aborted the connection because of an error in QUIC, or with this TLS alert.
    AbortedByPeer(Option<AlertDescription>),
}

impl CloseReason {
    /// Classifies an error.
    #[must_use]
    pub fn of(error: &ConnectionError) -> Self {
        match error {
            ConnectionError::LocallyClosed => Self::Local,
            ConnectionError::ApplicationClosed(close) => {
                let code = u32::try_from(close.error_code.into_inner()).ok();
                Self::Peer(code.and_then(CloseCode::from_code))
            }
            ConnectionError::ConnectionClosed(close)
                if close.error_code == TransportErrorCode::CONNECTION_REFUSED =>
            {
                Self::Refused
            }
            ConnectionError::ConnectionClosed(close) => {
                Self::AbortedByPeer(alert(close.error_code))
            }
            ConnectionError::TimedOut => Self::TimedOut,
            ConnectionError::Reset => Self::Reset,
            ConnectionError::TransportError(error) => Self::Aborted(alert(error.code)),
            ConnectionError::VersionMismatch | ConnectionError::CidsExhausted => {
                Self::Aborted(None)
            }
        }
    }

    /// Returns whether one side rejected the other's certificate, during the handshake or after it.
    #[must_use]
    pub fn is_untrusted(self) -> bool {
        matches!(
            self,
            Self::Aborted(Some(_))
                | Self::AbortedByPeer(Some(_))
                | Self::Peer(Some(CloseCode::WrongKind | CloseCode::Untrusted))
        )
    }

    /// Returns whether the peer is full or draining, so that a later attempt or another proxy may succeed.
    #[must_use]
    pub fn is_unavailable(self) -> bool {
        matches!(
            self,
            Self::Refused | Self::Peer(Some(CloseCode::Draining | CloseCode::Overloaded))
        )
    }
}

/// Returns the TLS alert in a transport error code (RFC 9001, section 4.8).
fn alert(code: TransportErrorCode) -> Option<AlertDescription> {
    let alert = u64::from(code).checked_sub(0x100)?;
    u8::try_from(alert).ok().map(AlertDescription::from)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quinn::{ApplicationClose, ConnectionClose, VarInt};

    use super::*;

    fn closed_with(code: u64) -> CloseReason {
        CloseReason::of(&ConnectionError::ApplicationClosed(ApplicationClose {
            error_code: VarInt::from_u64(code).expect("62 bits"),
            reason: Bytes::new(),
        }))
    }

    #[test]
    fn close_codes_are_classified() {
        for &code in CloseCode::ALL {
            let reason = closed_with(code.code().into());
            assert_eq!(reason, CloseReason::Peer(Some(code)));
            assert_eq!(reason.is_untrusted(), [1, 9].contains(&code.code()));
            assert_eq!(reason.is_unavailable(), [4, 5].contains(&code.code()));
        }
        for unknown in [1000, (1 << 32) + 4] {
            assert_eq!(closed_with(unknown), CloseReason::Peer(None));
        }
    }

    #[test]
    fn transport_errors_are_classified() {
        let from_peer = |error_code| {
            CloseReason::of(&ConnectionError::ConnectionClosed(ConnectionClose {
                error_code,
                frame_type: None,
                reason: Bytes::new(),
            }))
        };
        for (code, alert) in [
            (TransportErrorCode::PROTOCOL_VIOLATION, None),
            (
                TransportErrorCode::crypto(48),
                Some(AlertDescription::UnknownCA),
            ),
            (
                TransportErrorCode::crypto(255),
                Some(AlertDescription::Unknown(255)),
            ),
        ] {
            let local = CloseReason::of(&ConnectionError::TransportError(code.into()));
            assert_eq!(local, CloseReason::Aborted(alert));
            assert_eq!(from_peer(code), CloseReason::AbortedByPeer(alert));
            for reason in [local, from_peer(code)] {
                assert_eq!(reason.is_untrusted(), alert.is_some());
                assert!(!reason.is_unavailable());
            }
        }
        assert!(from_peer(TransportErrorCode::CONNECTION_REFUSED).is_unavailable());
    }
}
