//! The limits of h2 against floods of resets.
//!
//! h2 closes a connection that exceeds one of them, and its defaults are lower than the number of streams that may be
//! open. Here they are multiples of that number, so that either side can cancel all its streams, again and again.

use std::time::Duration;

use h2::{client, server};

/// For each permitted stream: the requests that a client has cancelled before the server could accept them. Each holds
/// its head.
const UNACCEPTED_PER_STREAM: usize = 2;

/// For each permitted stream: the streams that this side has reset, and whose late frames it still ignores. Beyond
/// that, it forgets the oldest.
const REMEMBERED_PER_STREAM: usize = 16;

/// How long late frames are ignored. They can wait behind all other data of a slow path.
const REMEMBERED_FOR: Duration = Duration::from_secs(10);

/// For each permitted stream: the resets in the whole life of a connection that answer an invalid message, a request
/// over the limit, or a frame of a forgotten stream.
const ERRORS_PER_STREAM: usize = 16;

/// Returns the builder for a server that permits `streams_max` concurrent streams.
pub fn server_builder(streams_max: u32) -> server::Builder {
    let (mut builder, streams) = (server::Builder::new(), streams_max as usize);
    builder
        .max_concurrent_streams(streams_max)
        .max_pending_accept_reset_streams(streams * UNACCEPTED_PER_STREAM)
        .max_concurrent_reset_streams(streams * REMEMBERED_PER_STREAM)
        .reset_stream_duration(REMEMBERED_FOR)
        .max_local_error_reset_streams(Some(streams * ERRORS_PER_STREAM));
    builder
}

/// Returns the builder for a client that opens up to `streams_max` concurrent streams, and accepts none.
pub fn client_builder(streams_max: u32) -> client::Builder {
    let (mut builder, streams) = (client::Builder::new(), streams_max as usize);
    builder
        .enable_push(false)
        .max_concurrent_reset_streams(streams * REMEMBERED_PER_STREAM)
        .reset_stream_duration(REMEMBERED_FOR)
        .max_local_error_reset_streams(Some(streams * ERRORS_PER_STREAM));
    builder
}
