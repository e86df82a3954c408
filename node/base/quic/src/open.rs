//! Opens streams within the peer's limit.

use std::pin::pin;
use std::time::Duration;

use quinn::ConnectionError;
use tokio::time::Instant;

use super::{Connection, RecvStream, SendStream};
use crate::meter::StreamMetrics;

/// How long a dial waits if the peer's stream limit is reached.
const CREDIT_WAIT: Duration = Duration::from_secs(1);

/// A stream could not be opened.
#[derive(Debug)]
pub enum OpenError {
    /// The connection has ended.
    Lost(ConnectionError),
    /// The peer's stream limit is reached.
    Full,
}

/// Opens a stream, at the latest at `until`.
///
/// # Errors
/// [`OpenError`].
pub async fn open_stream(
    connection: &Connection,
    until: Instant,
    metrics: &StreamMetrics,
) -> Result<(SendStream, RecvStream), OpenError> {
    let mut opening = pin!(connection.open_bi());
    let opened = tokio::select! {
        biased;
        opened = &mut opening => opened,
        // The peer's stream limit is reached.
        () = std::future::ready(()) => {
            metrics.count_wait();
            let until = until.min(Instant::now() + CREDIT_WAIT);
            match tokio::time::timeout_at(until, opening).await {
                Ok(opened) => opened,
                Err(_) => return Err(OpenError::Full),
            }
        }
    };
    opened.map_err(OpenError::Lost)
}
