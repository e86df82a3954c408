//! Pairs the HTTP/1 requests of a connection with their responses, while its bytes are copied.

use std::collections::VecDeque;

pub use super::scanner::RequestHead;
use super::scanner::{MessagePart, MessageScanner, RequestKind, ResponseHead};

/// Keeps a `T` for each request without a response. After bytes that it cannot follow, it finds no further requests,
/// and is never idle.
#[derive(Debug)]
pub struct ExchangeObserver<T> {
    requests: MessageScanner,
    responses: MessageScanner,
    /// Oldest first.
    pending: VecDeque<(RequestKind, T)>,
    pending_max: usize,
}

impl<T> ExchangeObserver<T> {
    /// It stops following requests when more than `pending_max` wait for a response.
    pub fn new(pending_max: usize) -> Self {
        Self {
            requests: MessageScanner::default(),
            responses: MessageScanner::default(),
            pending: VecDeque::new(),
            pending_max,
        }
    }

    /// Calls `began` for each head that `bytes` complete, and keeps its result.
    pub fn client_sent(&mut self, mut bytes: &[u8], mut began: impl FnMut(&RequestHead<'_>) -> T) {
        while !bytes.is_empty() {
            self.requests.advance(&mut bytes, |head| {
                let request =
                    RequestHead::parse(head).filter(|_| self.pending.len() < self.pending_max)?;
                self.pending.push_back((request.kind(), began(&request)));
                request.next
            });
        }
    }

    /// Calls `answered` with the request's value and the status, for each head of a final response that `bytes` complete.
    pub fn target_sent(&mut self, mut bytes: &[u8], mut answered: impl FnMut(T, u16)) {
        while !bytes.is_empty() {
            self.responses.advance(&mut bytes, |head| {
                let response = ResponseHead::parse(head)?;
                if response.is_interim() {
                    return Some(MessagePart::StartLine);
                }
                let (kind, value) = self.pending.pop_front()?;
                answered(value, response.status);
                response.next(kind)
            });
        }
        if self.responses.part() == MessagePart::Opaque {
            self.requests.stop();
        }
    }

    /// Whether all requests and their responses are complete.
    pub fn is_idle(&self) -> bool {
        self.pending.is_empty()
            && self.requests.is_between_messages()
            && self.responses.is_between_messages()
    }

    /// Removes the values of the requests without a response, oldest first. Call it when the connection has ended.
    pub fn take_unanswered(&mut self) -> impl Iterator<Item = T> {
        self.pending.drain(..).map(|(_, value)| value)
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    response_parts,
    [
        "HTTP/1.1 100 a\r\n\r\nHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nabHTTP/1.0 403 b\n\nc",
        "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n1\r\na\r\n0\r\nA: b\r\n\r\n"
    ],
    |data: &[u8]| {
        // Where a head becomes too long depends on the pieces.
        let data = &data[..data.len().min(4096)];
        let [whole, bytewise] = [usize::MAX, 1].map(|size| {
            let mut observer = ExchangeObserver::new(2);
            observer.client_sent(&b"GET / HTTP/1.1\r\n\r\n".repeat(2), |_| ());
            let mut statuses = Vec::new();
            for piece in data.chunks(size) {
                observer.target_sent(piece, |(), status| statuses.push(status));
            }
            statuses
        });
        assert_eq!(whole, bytewise);
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    const GET: &str = "GET /a HTTP/1.1\r\n\r\n";
    const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";

    /// Returns the target and status of each answered request, and whether the connection is then idle.
    fn observe(turns: &[(&str, &str)]) -> (String, bool) {
        let (mut observer, mut answered) = (ExchangeObserver::new(2), Vec::new());
        for (requests, responses) in turns {
            observer.client_sent(requests.as_bytes(), |request| request.target.to_owned());
            observer.target_sent(responses.as_bytes(), |target, status| {
                answered.push(format!("{target} {status}"));
            });
        }
        (answered.join(", "), observer.is_idle())
    }

    #[test]
    fn earlier_requests_are_paired_after_the_position_is_lost() {
        let invalid = format!("{GET}not HTTP\r\n\r\n");
        assert_eq!(observe(&[(&invalid, OK)]), ("/a 200".into(), false));
        for (count, is_idle) in [(2, true), (3, false)] {
            assert_eq!(
                observe(&[(&GET.repeat(count), &OK.repeat(2))]),
                ("/a 200, /a 200".into(), is_idle)
            );
        }
    }

    #[test]
    fn only_an_accepted_upgrade_ends_http() {
        const UPGRADE: &str = "GET /ws HTTP/1.1\r\nUpgrade: websocket\r\n\r\n";
        const CONNECT: &str = "CONNECT db:1 HTTP/1.1\r\n\r\n";
        for (request, status, answered, is_idle) in [
            (UPGRADE, "101", "/ws 101", false),
            (UPGRADE, "200", "/ws 200, /a 200", true),
            (CONNECT, "200", "db:1 200", false),
            (CONNECT, "407", "db:1 407, /a 200", true),
        ] {
            assert_eq!(
                observe(&[(request, &OK.replace("200", status)), (GET, OK)]),
                (answered.into(), is_idle)
            );
        }
    }

    #[test]
    fn a_response_without_a_request_ends_the_pairing() {
        assert_eq!(observe(&[("", OK), (GET, OK)]), (String::new(), false));
    }
}
