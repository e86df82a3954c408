//! Reports the traffic of a connection to the shared port, so that `mesh share` can print it.
//!
//! The share attaches a [`RequestLog`] to each such connection. It only observes the bytes, and changes none.
//! It sends one [`ShareEvent::Request`] for each HTTP/1 request. For a connection of another protocol, it sends one
//! [`ShareEvent::Connection`] with the totals at the end.

use mesh_io::http::exchanges::{ExchangeObserver, RequestHead};
use mesh_io::net::observed::SocketObserver;
use mesh_proto::text::truncated;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::ShareEvent;

/// The most requests that wait for a response.
const PENDING_MAX: usize = 64;

/// The longest method and path that is reported, in characters.
const REQUEST_CHARS_MAX: usize = 256;

/// Reports the requests of one connection, each when the head of its response arrives.
///
/// Dropping it reports the requests that got no response, or the totals of a connection that had bytes but no request.
#[derive(Debug)]
pub(super) struct RequestLog {
    events: mpsc::Sender<ShareEvent>,
    opened: Instant,
    /// Parses both directions, and keeps the description and the start time of each request until its response.
    exchanges: ExchangeObserver<(String, Instant)>,
    /// The bytes from the client to the shared port.
    received_bytes: u64,
    /// The bytes from the shared port to the client.
    sent_bytes: u64,
    /// Whether the client has sent at least one HTTP/1 request.
    is_http: bool,
}

impl RequestLog {
    pub(super) fn new(events: mpsc::Sender<ShareEvent>) -> Self {
        Self {
            events,
            opened: Instant::now(),
            exchanges: ExchangeObserver::new(PENDING_MAX),
            received_bytes: 0,
            sent_bytes: 0,
            is_http: false,
        }
    }

    fn client_sent(&mut self, bytes: &[u8]) {
        self.received_bytes += bytes.len() as u64;
        self.exchanges.client_sent(bytes, |request| {
            self.is_http = true;
            (describe(request), Instant::now())
        });
    }

    fn target_sent(&mut self, bytes: &[u8]) {
        self.sent_bytes += bytes.len() as u64;
        self.exchanges
            .target_sent(bytes, |(request, started), status| {
                report(&self.events, request, Some(status), started);
            });
    }
}

/// The observed socket leads to the target, so it reads what the target sends, and writes what the client sends.
impl SocketObserver for RequestLog {
    fn on_read(&mut self, bytes: &[u8]) {
        self.target_sent(bytes);
    }

    fn on_write<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>) {
        slices.for_each(|bytes| self.client_sent(bytes));
    }
}

impl Drop for RequestLog {
    fn drop(&mut self) {
        for (request, started) in self.exchanges.take_unanswered() {
            report(&self.events, request, None, started);
        }
        if !self.is_http && self.received_bytes + self.sent_bytes > 0 {
            let _ = self.events.try_send(ShareEvent::Connection {
                received_bytes: self.received_bytes,
                sent_bytes: self.sent_bytes,
                duration: self.opened.elapsed(),
            });
        }
    }
}

/// Returns the method and the path, without the query, which may contain secrets.
fn describe(request: &RequestHead<'_>) -> String {
    let path = request.target.split('?').next().unwrap_or_default();
    let text = format!("{} {}", request.method, path.escape_debug());
    truncated(&text, REQUEST_CHARS_MAX)
}

/// Sends the event for one request, or drops it if the channel is full. `status` is `None` if there was no response.
fn report(
    events: &mpsc::Sender<ShareEvent>,
    request: String,
    status: Option<u16>,
    started: Instant,
) {
    let _ = events.try_send(ShareEvent::Request {
        request,
        status,
        duration: started.elapsed(),
    });
}

#[cfg(test)]
mod tests {
    use mesh_io::http::server::HEAD_BYTES_MAX;

    use super::*;

    const GET: &str = "GET /next HTTP/1.1\r\nHost: a\r\n\r\n";
    const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

    /// Checks the events of a conversation in which the client begins, with pieces of several sizes.
    #[track_caller]
    fn check(turns: &[&str], expected: &[&str]) {
        for piece_bytes in [1, 2, 7, usize::MAX] {
            let (sender, mut events) = mpsc::channel(256);
            let mut log = RequestLog::new(sender);
            let sides = [RequestLog::client_sent, RequestLog::target_sent];
            for (turn, sent) in turns.iter().zip(sides.iter().cycle()) {
                for piece in turn.as_bytes().chunks(piece_bytes) {
                    sent(&mut log, piece);
                }
            }
            drop(log);
            let lines = std::iter::from_fn(|| events.try_recv().ok()).map(|event| match event {
                ShareEvent::Request {
                    request, status, ..
                } => format!("{request} {}", status.unwrap_or(0)),
                ShareEvent::Connection {
                    received_bytes,
                    sent_bytes,
                    ..
                } => format!("{received_bytes} in, {sent_bytes} out"),
                ShareEvent::Urls(_)
                | ShareEvent::NoCertificate(_)
                | ShareEvent::NameInUse
                | ShareEvent::Unreachable(_) => {
                    panic!("{event:?}")
                }
            });
            assert_eq!(
                lines.collect::<Vec<_>>(),
                expected,
                "pieces of {piece_bytes}"
            );
        }
    }

    #[test]
    fn heads_in_bodies_are_skipped() {
        let sized: fn(&str) -> String =
            |body| format!("content-LENGTH: {}\r\n\r\n{body}", body.len());
        let chunked = |body: &str| {
            format!(
                "Transfer-Encoding: gzip, Chunked\r\n\r\n{:x};a=b\r\n{body}\r\n0\r\nSum: 1\r\n\r\n",
                body.len()
            )
        };
        for framed in [sized, chunked] {
            let request = format!("POST /a HTTP/1.1\r\n{}", framed(GET));
            let response = format!(
                "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 201 Created\r\n{}",
                framed(OK)
            );
            check(
                &[&request, &response, GET, OK],
                &["POST /a 201", "GET /next 200"],
            );
        }
    }

    #[test]
    fn some_responses_have_a_length_and_no_body() {
        for (method, status) in [("HEAD", 200), ("GET", 304), ("GET", 204)] {
            let requests = format!("{method} / HTTP/1.1\r\n\r\n{GET}");
            let responses = format!("HTTP/1.1 {status} X\r\nContent-Length: 9\r\n\r\n{OK}");
            check(
                &[&requests, &responses],
                &[&format!("{method} / {status}"), "GET /next 200"],
            );
        }
    }

    #[test]
    fn upgrades_and_bodies_without_a_length_end_the_parsing() {
        for status in [101, 200] {
            let response = format!("HTTP/1.1 {status} X\r\n\r\n");
            check(
                &[GET, &response, GET, OK],
                &[&format!("GET /next {status}")],
            );
        }
    }

    #[test]
    fn other_protocols_are_reported_as_connections() {
        check(&["", "SSH-2.0-a\r\n", "SSH-2.0-bc\r\n"], &["12 in, 11 out"]);
        check(&["PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"], &["24 in, 0 out"]);
        check(&[], &[]);
    }

    #[test]
    fn paths_have_no_query_and_no_control_characters() {
        check(
            &["GET /\u{9b}2J?token=secret HTTP/1.1\r\n\r\n", OK],
            &["GET /\\u{9b}2J 200"],
        );
    }

    #[test]
    fn memory_is_bounded() {
        check(&[&GET.repeat(100)], &["GET /next 0"; PENDING_MAX]);
        let long = GET.replace("next", &"a".repeat(HEAD_BYTES_MAX));
        check(&[&long], &[&format!("{} in, 0 out", long.len())]);
    }
}
