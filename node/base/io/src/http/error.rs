//! The failure of an HTTP connection or exchange, in either version.

/// The source of an HTTP/2 failure has its code, which a relay passes on.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    #[error(transparent)]
    Http1(#[from] hyper::Error),
    #[error("http2 error: {0}")]
    Http2(#[from] h2::Error),
}

impl HttpError {
    /// Whether the target has stated that it did not process the request.
    pub fn is_unprocessed(&self) -> bool {
        matches!(self, Self::Http2(error) if is_unprocessed(error))
    }
}

/// RFC 9113, section 8.7. A GOAWAY with an error does not count, because some servers send a wrong stream ID in it.
pub(super) fn is_unprocessed(error: &h2::Error) -> bool {
    let expected = if error.is_go_away() {
        h2::Reason::NO_ERROR
    } else {
        h2::Reason::REFUSED_STREAM
    };
    error.is_remote() && error.reason() == Some(expected)
}
