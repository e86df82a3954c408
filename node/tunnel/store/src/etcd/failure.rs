//! Classifies errors of etcd.

use std::error::Error as _;
use std::io;

use etcd_client::Error;

use crate::StoreError;

/// The consequence of a failed attempt.
#[derive(Debug)]
pub(super) enum AttemptError {
    /// Try another member.
    TryNext {
        /// The error of this member.
        what: String,
        /// The change may have been made.
        maybe_done: bool,
        /// The member responds, but cannot serve requests at the moment: the cluster has no leader,
        /// or is busy.
        is_responsive: bool,
    },
    /// Every member would return the same error.
    Final(StoreError),
}

impl AttemptError {
    pub(super) fn timed_out() -> Self {
        Self::TryNext {
            what: "it does not answer".to_owned(),
            maybe_done: true,
            is_responsive: false,
        }
    }
}

/// Status codes of gRPC.
const INVALID_ARGUMENT: i32 = 3;
const NOT_FOUND: i32 = 5;
const PERMISSION_DENIED: i32 = 7;
const RESOURCE_EXHAUSTED: i32 = 8;
const FAILED_PRECONDITION: i32 = 9;
const OUT_OF_RANGE: i32 = 11;
const UNAUTHENTICATED: i32 = 16;

/// The prefix of etcd's own messages. All others are from the transport.
const SERVER_PREFIX: &str = "etcdserver: ";

pub(super) fn classify(error: &Error) -> AttemptError {
    let Error::GRpcStatus(status) = error else {
        return AttemptError::TryNext {
            what: error.to_string(),
            maybe_done: !was_not_sent(error.source()),
            is_responsive: false,
        };
    };
    let message = status.message();
    let try_next = |maybe_done, is_responsive| {
        // The cause, such as a refused connection, is at the end of the chain.
        let mut what = message.to_owned();
        let mut source = status.source();
        while let Some(error) = source {
            what = error.to_string();
            source = error.source();
        }
        AttemptError::TryNext {
            what,
            maybe_done,
            is_responsive,
        }
    };
    match i32::from(status.code()) {
        OUT_OF_RANGE if message.contains("compacted") => AttemptError::Final(StoreError::Compacted),
        // The member lags behind, or the store was restored from a backup.
        OUT_OF_RANGE if message.contains("future revision") => {
            AttemptError::Final(StoreError::Compacted)
        }
        // The permissions have changed. A retry gets a new token.
        INVALID_ARGUMENT if message.contains("revision of auth store") => try_next(false, true),
        UNAUTHENTICATED if message.contains("invalid auth token") => try_next(false, true),
        INVALID_ARGUMENT | PERMISSION_DENIED | FAILED_PRECONDITION | UNAUTHENTICATED => {
            AttemptError::Final(StoreError::Denied {
                what: message.to_owned(),
            })
        }
        // The lease expired before it was used.
        NOT_FOUND if message.contains("lease not found") => AttemptError::Final(
            StoreError::unreachable("the time to live expired before the write"),
        ),
        RESOURCE_EXHAUSTED if message.contains("database space exceeded") => {
            AttemptError::Final(StoreError::unreachable(message))
        }
        _ if message.contains("no leader") => try_next(false, true),
        _ if message.starts_with(SERVER_PREFIX) => try_next(true, true),
        _ => try_next(!was_not_sent(status.source()), false),
    }
}

/// Returns whether the request was certainly not sent, because no connection was established.
fn was_not_sent(mut source: Option<&(dyn std::error::Error + 'static)>) -> bool {
    while let Some(error) = source {
        if let Some(error) = error.downcast_ref::<io::Error>() {
            return matches!(
                error.kind(),
                io::ErrorKind::ConnectionRefused
                    | io::ErrorKind::HostUnreachable
                    | io::ErrorKind::NetworkUnreachable
                    | io::ErrorKind::AddrNotAvailable
            );
        }
        source = error.source();
    }
    false
}
