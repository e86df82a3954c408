//! Codes for resetting streams and closing connections. A released code never changes.

use std::fmt;

/// Defines a set of codes: the enum, `ALL`, `code`, `from_code`, `as_str` and `Display`.
macro_rules! codes {
    ($(#[$doc:meta])* $type:ident { $($(#[$variant_doc:meta])* $variant:ident = $code:literal, $text:literal;)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum $type {
            $($(#[$variant_doc])* $variant,)+
        }

        impl $type {
            /// Every code, in ascending order.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The code as sent on the wire.
            #[must_use]
            pub const fn code(self) -> u32 {
                match self {
                    $(Self::$variant => $code,)+
                }
            }

            /// Returns the value of a code, or `None` for a code of a later version.
            #[must_use]
            pub const fn from_code(code: u32) -> Option<Self> {
                match code {
                    $($code => Some(Self::$variant),)+
                    _ => None,
                }
            }

            /// The name in metrics and logs, in snake case.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)+
                }
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.pad(self.as_str())
            }
        }
    };
}

codes! {
    /// Why a stream was reset, or its sender asked to stop (RFC 9000, sections 19.4 and 19.5).
    ResetCode {
        /// The stream's user no longer needs it.
        Cancelled = 0, "cancelled";
        /// The socket behind the stream failed or was reset.
        SocketFailed = 1, "socket_failed";
        /// The node's buffer budget was exhausted, and this stream had stalled longest.
        StalledTooLong = 2, "stalled_too_long";
        /// The stream was still open at the drain deadline.
        DrainDeadline = 3, "drain_deadline";
        /// The dial's deadline passed before an answer arrived.
        DeadlinePassed = 4, "deadline_passed";
        /// The peer violated the protocol on this stream.
        ProtocolError = 5, "protocol_error";
        /// The dial was refused; the answer has the reason.
        Refused = 6, "refused";
    }
}

/// The code of a STOP_SENDING frame. An endpoint whose socket has failed also uses it to announce the
/// length of its own direction: the peer delivers that many bytes before it reports the failure.
///
/// RESET_STREAM cannot do that, because it discards data that was received but not yet read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StopCode {
    /// The reason: the code of a [`ResetCode`], or one of a later version.
    pub reason: u64,
    /// The length of the sender's own direction in bytes, frames included; `None` if not announced.
    pub breaks_at: Option<u64>,
}

impl StopCode {
    /// The low bits hold the reason, the bits above them the announced length.
    const REASON_BITS: u32 = 8;

    /// The largest length that can be announced, in bytes: codes have 62 bits.
    const BREAKS_AT_MAX: u64 = (1 << (62 - Self::REASON_BITS)) - 1;

    /// Decodes a received code.
    #[must_use]
    pub const fn decode(code: u64) -> Self {
        match code >> Self::REASON_BITS {
            0 => Self {
                reason: code,
                breaks_at: None,
            },
            length => Self {
                reason: code & ((1 << Self::REASON_BITS) - 1),
                breaks_at: Some(length),
            },
        }
    }

    /// Encodes `reason` and the length of the sender's own direction, in bytes. A length that is too
    /// large for the code is left out.
    #[must_use]
    pub const fn encode(reason: ResetCode, breaks_at: u64) -> u64 {
        let reason = reason.code() as u64;
        if breaks_at > Self::BREAKS_AT_MAX {
            return reason;
        }
        breaks_at << Self::REASON_BITS | reason
    }
}

codes! {
    /// Why the application closed a connection (RFC 9000, section 19.19).
    CloseCode {
        /// The connection is no longer needed.
        Done = 0, "done";
        /// The kind of certificate does not match the negotiated protocol.
        WrongKind = 1, "wrong_kind";
        /// The peer violated the protocol.
        ProtocolError = 2, "protocol_error";
        /// The hello did not arrive in time.
        HandshakeTimeout = 3, "handshake_timeout";
        /// The sender has finished draining.
        Draining = 4, "draining";
        /// The sender has reached a limit.
        Overloaded = 5, "overloaded";
        /// The agent has left, as it had announced.
        Left = 6, "left";
        /// A newer connection replaces this one.
        Superseded = 7, "superseded";
        /// An internal error of the sender.
        Internal = 8, "internal";
        /// The peer's cluster or the authority that issued its certificate is no longer trusted, or its
        /// identity is denied.
        Untrusted = 9, "untrusted";
        /// An operator closed the connection; the client may reconnect.
        Kicked = 10, "kicked";
        /// The process of a user or an agent exits, so its streams cannot resume.
        Exited = 11, "exited";
    }
}

impl CloseCode {
    /// Whether resumable streams end with a connection that either side has closed with this code.
    #[must_use]
    pub const fn forbids_resumption(self) -> bool {
        matches!(self, Self::Untrusted | Self::Kicked | Self::Exited)
    }
}

impl ResetCode {
    /// Whether a resumable stream ends with a path that was reset with this code.
    #[must_use]
    pub const fn forbids_resumption(self) -> bool {
        match self {
            Self::SocketFailed | Self::StalledTooLong | Self::ProtocolError | Self::Refused => true,
            Self::Cancelled | Self::DrainDeadline | Self::DeadlinePassed => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_codes_are_pinned() {
        let table: Vec<_> = ResetCode::ALL
            .iter()
            .map(|code| (code.code(), code.as_str()))
            .collect();
        assert_eq!(
            table,
            [
                (0, "cancelled"),
                (1, "socket_failed"),
                (2, "stalled_too_long"),
                (3, "drain_deadline"),
                (4, "deadline_passed"),
                (5, "protocol_error"),
                (6, "refused"),
            ]
        );
        for code in ResetCode::ALL {
            assert_eq!(ResetCode::from_code(code.code()), Some(*code));
        }
        assert_eq!(ResetCode::from_code(7), None);
    }

    #[test]
    fn stop_codes_are_pinned() {
        let announced = |reason, breaks_at| StopCode {
            reason,
            breaks_at: Some(breaks_at),
        };
        for (code, decoded) in [
            (0x0012_3401, announced(1, 0x1234)),
            (0x0102, announced(2, 1)),
            ((1 << 62) - 1, announced(0xff, (1 << 54) - 1)),
        ] {
            assert_eq!(StopCode::decode(code), decoded);
        }
        for reason in ResetCode::ALL {
            let code = u64::from(reason.code());
            let plain = StopCode {
                reason: code,
                breaks_at: None,
            };
            assert_eq!(StopCode::decode(code), plain);
            for breaks_at in [1, 0x1234, (1 << 54) - 1] {
                let encoded = StopCode::encode(*reason, breaks_at);
                assert_eq!(StopCode::decode(encoded), announced(code, breaks_at));
            }
            for unannounced in [0, 1 << 54, u64::MAX] {
                assert_eq!(StopCode::encode(*reason, unannounced), code);
            }
        }
        assert_eq!(
            StopCode::encode(ResetCode::SocketFailed, 0x1234),
            0x0012_3401
        );
    }

    #[test]
    fn close_codes_are_pinned() {
        let table: Vec<_> = CloseCode::ALL
            .iter()
            .map(|code| (code.code(), code.as_str()))
            .collect();
        assert_eq!(
            table,
            [
                (0, "done"),
                (1, "wrong_kind"),
                (2, "protocol_error"),
                (3, "handshake_timeout"),
                (4, "draining"),
                (5, "overloaded"),
                (6, "left"),
                (7, "superseded"),
                (8, "internal"),
                (9, "untrusted"),
                (10, "kicked"),
                (11, "exited"),
            ]
        );
        for code in CloseCode::ALL {
            assert_eq!(CloseCode::from_code(code.code()), Some(*code));
        }
        assert_eq!(CloseCode::from_code(12), None);
    }
}
