//! The failure of an HTTP connection or exchange, in either version.

/// The source of an HTTP/2 failure has its code, which a relay passes on.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpError {
    #[error(transparent)]
    Http1(#[from] hyper::Error),
    #[error("http2 error: {0}")]
    Http2(#[from] h2::Error),
}
