//! What the socket of a user, its requests and their bodies know of each other.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The progress of requests and responses on a connection. For HTTP/2 only the number of requests
/// is used, because its frames distinguish complete from incomplete responses.
#[derive(Debug)]
pub struct ConnectionState {
    http1: bool,
    /// The number of received requests.
    pub(super) begun: AtomicU64,
    /// The number of requests that have ended, including their bodies and upgrades.
    completed: AtomicU64,
    /// hyper has a request whose future it may not have polled yet, so the other fields may be those of the previous one.
    pub(super) has_new_request: AtomicBool,
    /// The number of HTTP/1 requests that hyper has passed to its service.
    pub(super) dispatched: AtomicU64,
    pub(super) request_ended: AtomicBool,
    pub(super) is_body_unread: AtomicBool,
    pub(super) response_ended: AtomicBool,
    /// A response is expected, or not completely written to the socket yet.
    pub(super) unflushed: AtomicBool,
    /// The connection was upgraded, and no longer carries HTTP.
    upgraded: AtomicBool,
    /// Cancelled when an HTTP/1 client closes its sending side during a request.
    pub(in crate::http) half_closed: CancellationToken,
    half_closed_at: OnceLock<Instant>,
    abandoned: AtomicBool,
    /// The socket was dropped.
    pub(super) closed: AtomicBool,
    pub(super) read_bytes: AtomicU64,
    pub(super) written_bytes: AtomicU64,
}

impl ConnectionState {
    pub fn new(http1: bool) -> Arc<Self> {
        Arc::new(Self {
            http1,
            begun: AtomicU64::new(0),
            completed: AtomicU64::new(0),
            has_new_request: AtomicBool::new(false),
            dispatched: AtomicU64::new(0),
            request_ended: AtomicBool::new(true),
            is_body_unread: AtomicBool::new(false),
            response_ended: AtomicBool::new(true),
            unflushed: AtomicBool::new(false),
            upgraded: AtomicBool::new(false),
            half_closed: CancellationToken::new(),
            half_closed_at: OnceLock::new(),
            abandoned: AtomicBool::new(false),
            closed: AtomicBool::new(false),
            read_bytes: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
        })
    }

    /// hyper has passed an HTTP/1 request to its service. It reads again before it polls the service's future.
    pub(in crate::http) fn request_dispatched(&self) {
        self.has_new_request.store(true, Ordering::Release);
        self.dispatched.fetch_add(1, Ordering::AcqRel);
    }

    /// The head of a request was received; with `bodyless`, that is the whole request.
    pub fn request_began(&self, bodyless: bool) {
        self.request_ended.store(bodyless, Ordering::Release);
        self.response_ended.store(false, Ordering::Release);
        self.unflushed.store(true, Ordering::Release);
        self.begun.fetch_add(1, Ordering::AcqRel);
    }

    /// Sets whether the request still waits for its turn or its dial, so that nothing reads its body.
    pub fn set_body_unread(&self, is_unread: bool) {
        self.is_body_unread.store(is_unread, Ordering::Release);
    }

    /// The body of a request is complete.
    pub fn request_ended(&self) {
        self.request_ended.store(true, Ordering::Release);
    }

    /// hyper has received the complete response.
    pub fn response_ended(&self) {
        self.response_ended.store(true, Ordering::Release);
    }

    /// A request has ended, including its bodies and any upgrade.
    pub fn request_over(&self) {
        self.completed.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the number of requests so far.
    pub fn requests(&self) -> u64 {
        self.begun.load(Ordering::Acquire)
    }

    /// Returns the number of requests so far if none is active, otherwise `None`. The number
    /// changes with each request.
    pub fn idle_since(&self) -> Option<u64> {
        let begun = self.requests();
        (begun == self.completed.load(Ordering::Acquire)).then_some(begun)
    }

    /// The connection now carries raw bytes instead of HTTP.
    pub(crate) fn upgraded(&self) {
        self.upgraded.store(true, Ordering::Release);
    }

    pub(super) fn set_half_closed(&self) {
        self.half_closed_at.get_or_init(Instant::now);
        self.half_closed.cancel();
    }

    /// When an HTTP/1 client has closed its sending side during a request. It may have left, or may still read.
    pub fn half_closed_at(&self) -> Option<Instant> {
        self.half_closed_at.get().copied()
    }

    pub(in crate::http) fn set_abandoned(&self) {
        self.abandoned.store(true, Ordering::Release);
    }

    /// Whether the connection ends because its client has probably given up; see [`crate::http::abandoned`].
    pub fn is_abandoned(&self) -> bool {
        self.abandoned.load(Ordering::Acquire)
    }

    /// Returns the number of bytes written to and read from the user.
    pub fn totals(&self) -> (u64, u64) {
        (
            self.written_bytes.load(Ordering::Relaxed),
            self.read_bytes.load(Ordering::Relaxed),
        )
    }

    /// Whether a request's body that ends now may be incomplete: if hyper panics during a read, the
    /// body ends as if it were complete. On a closed connection the user cannot receive a response anyway.
    pub fn may_cut_body(&self) -> bool {
        self.is_http1() && self.closed.load(Ordering::Acquire)
    }

    /// Whether the connection carries HTTP/1 messages.
    pub fn is_http1(&self) -> bool {
        self.http1 && !self.upgraded.load(Ordering::Acquire)
    }

    /// Whether a response is expected or being written.
    pub fn is_answering(&self) -> bool {
        self.unflushed.load(Ordering::Acquire)
    }
}
