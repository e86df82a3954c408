//! Calls a hook, so that its faults affect only that call.

use std::fmt::{self, Display};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_io::net::BoxFuture;

use crate::log_target;

/// Why a hook does not agree. In a hook, `?` turns any [`std::error::Error`] into [`Self::Unavailable`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HookError {
    /// The client has no right. It receives the text. A dial fails as `not_allowed`.
    Denied(String),
    /// The hook cannot decide now, for example because its database is down. Only the node's log has the text. A dial
    /// fails as `overloaded`, and what is already open continues.
    Unavailable(String),
}

impl HookError {
    /// Creates [`Self::Denied`].
    pub fn denied(why: impl Display) -> Self {
        Self::Denied(why.to_string())
    }

    /// Creates [`Self::Unavailable`].
    pub fn unavailable(why: impl Display) -> Self {
        Self::Unavailable(why.to_string())
    }
}

impl<E: std::error::Error> From<E> for HookError {
    fn from(error: E) -> Self {
        Self::unavailable(error)
    }
}

impl Display for HookError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Denied(why) | Self::Unavailable(why)) = self;
        f.write_str(why)
    }
}

/// Runs the hook with the name `hook` for at most `timeout`, and logs a failure. `subject` is what it decides about.
///
/// The future is boxed, so that the tasks of nodes without hooks do not hold its state.
pub(super) fn call<'a>(
    hook: &'static str,
    subject: &'a (dyn Display + Sync),
    timeout: Duration,
    run: impl FnOnce() -> BoxFuture<'a, Result<(), HookError>> + Send + 'a,
) -> BoxFuture<'a, Result<(), HookError>> {
    Box::pin(async move {
        // `run` itself may panic too. The node shares no state with the hook, so a panic leaves none half changed.
        let caught = AssertUnwindSafe(async { run().await }).catch_unwind();
        let result = match tokio::time::timeout(timeout, caught).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(HookError::unavailable("it panicked")),
            Err(_) => Err(HookError::unavailable(format_args!(
                "it took longer than {timeout:?}"
            ))),
        };
        if let Err(HookError::Unavailable(why)) = &result {
            tracing::warn!(target: log_target::HOOKS, hook, %subject, why, "a hook of the program has failed");
        }
        result
    })
}
