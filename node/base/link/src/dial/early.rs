//! *Early bytes*: the first bytes of a local connection, which are sent before the answer to a dial arrives.
//!
//! Waiting for the answer would cost each connection a round trip. But an attempt may be refused, and the dial repeated
//! on another QUIC connection, so the bytes must be kept until one attempt has succeeded. The code that dials creates
//! one [`EarlyBytes`] for the whole dial, and lends it to each attempt, a [`PendingDial`](super::PendingDial).

use std::future::{pending, poll_fn};
use std::io;
use std::time::Duration;

use bytes::Bytes;
use mesh_io::net::Socket;
use mesh_proto::wire::EARLY_BYTES_MAX;
use tokio::io::AsyncReadExt as _;

use crate::log_target;
use crate::quic::{StreamError, TunnelSend};

/// Reads from a local socket during a dial, and buffers the bytes for further attempts. The default has no socket.
///
/// The buffer holds an optional header, and then the bytes of the socket. Reading stops at [`EARLY_BYTES_MAX`]. Nothing
/// is removed from the buffer: each attempt starts with [`Self::begin_attempt`], and sends from the first byte again.
/// After a failed attempt, [`Self::were_sent`] shows whether a target may have received client data.
///
/// All methods are cancel safe: bytes that were read stay in the buffer, and bytes that were sent are counted.
#[derive(Debug, Default)]
pub struct EarlyBytes<'a> {
    /// `None` after the socket has ended or failed. The code that copies bytes after the dial finds that out with its
    /// own first read.
    socket: Option<&'a mut dyn Socket>,
    buffer: Vec<u8>,
    /// The length of the header at the start of `buffer`.
    header_bytes: usize,
    /// The number of buffered bytes that the current attempt has sent.
    sent: usize,
    /// The most bytes that the current attempt sends, if [`Self::seal`] has fixed that.
    sealed_at: Option<u16>,
    /// Whether the bytes wait for the answer.
    is_deferred: bool,
    /// Whether a failure of the socket fails the dial.
    cancels_on_error: bool,
}

impl<'a> EarlyBytes<'a> {
    /// Creates an empty buffer that reads from `socket`.
    pub fn of(socket: &'a mut dyn Socket) -> Self {
        Self {
            socket: Some(socket),
            ..Self::default()
        }
    }

    /// Puts a header, such as that of the PROXY protocol, before the bytes of the socket. It does not count as client
    /// data, so a dial that has sent only the header can be repeated.
    pub fn with_header(mut self, header: Vec<u8>) -> Self {
        self.header_bytes += header.len();
        self.buffer.splice(..0, header);
        self
    }

    /// Returns whether there are no bytes, and none can follow.
    pub fn is_absent(&self) -> bool {
        self.socket.is_none() && self.buffer.is_empty()
    }

    /// Returns the header that [`Self::with_header`] has set, which is empty by default.
    pub fn header(&self) -> &[u8] {
        &self.buffer[..self.header_bytes]
    }

    /// Makes the dial fail if the socket fails. Otherwise, the target receives the bytes and then the failure.
    pub fn cancel_on_error(mut self) -> Self {
        self.cancels_on_error = true;
        self
    }

    /// Sets whether the bytes are held back until the answer arrives, in this and later attempts.
    ///
    /// A dial cannot be repeated once a target may have received client data. So the caller defers the bytes if the
    /// attempt may get no answer, for example because its connection may be dead.
    pub fn defer(&mut self, is_deferred: bool) {
        self.is_deferred = is_deferred;
    }

    /// Returns whether the last attempt sent client data, which a target may have received. Earlier attempts do not
    /// count, because a dial is only repeated if no target has received anything.
    pub fn were_sent(&self) -> bool {
        self.sent > self.header_bytes
    }

    /// Fills the buffer without sending. Completes only with an error that cancels the dial.
    pub async fn fill(&mut self) -> io::Error {
        loop {
            if let Err(error) = self.read().await {
                return error;
            }
        }
    }

    /// Returns the bytes that the last attempt has sent, and those that were read later.
    pub fn into_parts(self) -> (Bytes, Bytes) {
        let mut sent = Bytes::from(self.buffer);
        let later = sent.split_off(self.sent);
        (sent, later)
    }

    /// Starts a new attempt, which has sent nothing and is not sealed.
    pub fn begin_attempt(&mut self) {
        self.assert_invariants();
        self.sent = 0;
        self.sealed_at = None;
    }

    /// Limits this attempt to the bytes that are buffered now, and returns their number.
    ///
    /// A dial for a *resumable* stream, one that survives the loss of its QUIC connection, needs this. If the agent
    /// agrees to resumption, the stream's data is framed, but the early bytes before it are not. So the request states
    /// how many early bytes follow, and no more may be sent until the answer arrives.
    ///
    /// Bytes that miss the limit are delayed by a round trip. If the buffer is empty, this therefore first waits up to
    /// `wait` for some.
    pub(super) async fn seal(&mut self, wait: Duration) -> io::Result<u16> {
        let can_send = self.socket.is_some() && !self.is_deferred;
        if can_send && self.buffer.is_empty() && !wait.is_zero() {
            let read = tokio::time::timeout(wait, self.read()).await;
            // A timeout is no error: the attempt then has no early bytes.
            read.unwrap_or(Ok(()))?;
        }
        let bytes = u16::try_from(self.buffer.len()).unwrap_or(u16::MAX);
        Ok(*self.sealed_at.insert(bytes))
    }

    /// Lifts the limit of [`Self::seal`], because the answer shows that the stream is not resumable.
    pub(super) fn unseal(&mut self) {
        self.sealed_at = None;
    }

    /// Like [`Self::fill`], and sends the bytes unless they are deferred.
    pub(super) async fn forward(&mut self, send: &mut TunnelSend) -> io::Error {
        loop {
            if !self.is_deferred
                && let Err(error) = self.flush(send).await
            {
                tracing::debug!(target: log_target::ROUTER, %error, "the remote node stopped reading the early bytes");
                // The caller is reading the answer, and gets the reason there: a refusal, or the same error.
                return pending().await;
            }
            if let Err(error) = self.read().await {
                return error;
            }
        }
    }

    /// Sends the buffered bytes that this attempt has not sent yet.
    pub(super) async fn flush(&mut self, send: &mut TunnelSend) -> Result<(), StreamError> {
        let end = self.sealed_at.map_or(self.buffer.len(), usize::from);
        let mut rest = Bytes::copy_from_slice(&self.buffer[self.sent..end]);
        while !rest.is_empty() {
            poll_fn(|cx| send.poll_write_chunk(cx, &mut rest)).await?;
            self.sent = end - rest.len();
        }
        self.assert_invariants();
        Ok(())
    }

    /// Reads once. Never completes after the end of the socket, or if the buffer is full. A failure of the socket
    /// counts as its end, unless [`Self::cancel_on_error`] was set.
    async fn read(&mut self) -> io::Result<()> {
        let room = EARLY_BYTES_MAX.saturating_sub(self.buffer.len());
        let Some(socket) = self.socket.as_mut().filter(|_| room > 0) else {
            return pending().await;
        };
        let mut chunk = [0; 2048];
        let room = chunk.len().min(room);
        match socket.read(&mut chunk[..room]).await {
            Err(error) if self.cancels_on_error => return Err(error),
            Ok(0) | Err(_) => self.socket = None,
            Ok(read) => self.buffer.extend_from_slice(&chunk[..read]),
        }
        Ok(())
    }

    /// Checks that all positions are inside the buffer, which never shrinks.
    fn assert_invariants(&self) {
        debug_assert!(self.header_bytes <= self.buffer.len());
        debug_assert!(self.sent <= self.buffer.len());
        debug_assert!(
            self.sealed_at
                .is_none_or(|end| usize::from(end) <= self.buffer.len())
        );
    }
}
