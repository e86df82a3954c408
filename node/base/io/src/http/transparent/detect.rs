//! Detects the protocol of a connection from its first bytes.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep, timeout_at};

use super::Handler;
use crate::http::connection::HEAD_TIMEOUT;
use crate::http::request_target::RequestReader;
use crate::http::scanner::announces_body;
use crate::http::server::{HEAD_BYTES_MAX, HEADERS_MAX, HTTP2_PREFACE, IDLE_TIMEOUT};
use crate::net::Socket;
use crate::net::rewound::Rewound;

/// The time until the path of a request begins. A client of another protocol may be waiting for the target.
const LINE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientProtocol {
    Http1,
    Http2,
    /// Includes requests that hyper would reject or misread, and connections that end or fail before a request.
    Other,
}

/// Returns the protocol, and the bytes that were read from the client.
pub(super) async fn detect(
    client: &mut Box<dyn Socket>,
    target: &mut Option<Box<dyn Socket>>,
    handler: &dyn Handler,
) -> (ClientProtocol, Bytes) {
    let mut read = BytesMut::with_capacity(8 << 10);
    let mut has_more = tokio::select! {
        biased;
        bytes = client.read_buf(&mut read) => matches!(bytes, Ok(1..)),
        () = greeting(target, handler) => false,
    };
    let started = Instant::now();
    while has_more {
        if let Some(protocol) = classify(&read) {
            return (protocol, read.freeze());
        }
        let patience = if read.windows(2).any(|pair| pair == b" /") {
            HEAD_TIMEOUT
        } else {
            LINE_TIMEOUT
        };
        has_more = matches!(
            timeout_at(started + patience, client.read_buf(&mut read)).await,
            Ok(Ok(1..))
        );
    }
    (ClientProtocol::Other, read.freeze())
}

/// Completes if the target closes, or sends first as no HTTP server does. Consumes no bytes, even if it is cancelled.
async fn greeting(target: &mut Option<Box<dyn Socket>>, handler: &dyn Handler) {
    if target.is_none() && !handler.is_http1_only() {
        sleep(LINE_TIMEOUT).await;
        *target = handler.connect().await.ok();
    }
    if let Some(socket) = target {
        let Ok(first) = socket.read_u8().await else {
            return;
        };
        *target = target
            .take()
            .map(|socket| Box::new(Rewound::new(vec![first], socket)) as _);
        // An HTTP/2 server may send its settings at once, whose length begins with a zero.
        if first != 0 {
            return;
        }
    }
    sleep(IDLE_TIMEOUT).await;
}

/// Returns whether `first` can be the start of an HTTP connection.
pub fn may_be_http(first: &[u8]) -> bool {
    classify(first) != Some(ClientProtocol::Other)
}

/// Returns `None` if more bytes are needed.
fn classify(read: &[u8]) -> Option<ClientProtocol> {
    if read.starts_with(HTTP2_PREFACE) {
        return Some(ClientProtocol::Http2);
    }
    if HTTP2_PREFACE.starts_with(read) {
        return None;
    }
    let replaced = RequestReader::default().read(read);
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(replaced.as_deref().unwrap_or(read)) {
        Ok(httparse::Status::Complete(_))
            if request.method == Some("CONNECT") && announces_body(request.headers) =>
        {
            Some(ClientProtocol::Other)
        }
        Ok(httparse::Status::Complete(..HEAD_BYTES_MAX)) => Some(ClientProtocol::Http1),
        Ok(httparse::Status::Partial) if read.len() < HEAD_BYTES_MAX => None,
        Ok(_) | Err(_) => Some(ClientProtocol::Other),
    }
}
