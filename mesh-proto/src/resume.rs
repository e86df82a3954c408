//! One end of a stream that continues on another path if its own is lost.
//!
//! The *origin* holds the user's socket, and the agent that of the target. A *path* is a QUIC stream between them,
//! through any proxies. Each end keeps what it has sent until the other end has written it to its socket. On a new
//! path, both report what they have received, and send the rest.
//!
//! The flow control of the path is the back-pressure: an end reads its path only while its socket takes the bytes. But
//! acknowledgements travel behind those bytes. An end that cannot send without them therefore reads on, which
//! [`Limits::kept_bytes_max`] bounds. Otherwise a program that writes all before it reads would wait forever.

mod incoming;
mod outgoing;
mod queue;

use std::time::Duration;

use bytes::Bytes;

use self::incoming::Incoming;
use self::outgoing::Outgoing;
use crate::wire::WireError;
use crate::wire::record::{Record, RecordReader};

/// How long an origin tries to resume a stream, unless its user sets another time.
pub const ORIGIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest time that an origin or an agent can set.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The interval of [`ResumableStream::handle_tick`]: the longest delay of an acknowledgement.
pub const TICK: Duration = Duration::from_millis(200);

/// The limits of a stream. Both ends must have the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The most bytes that an end sends beyond the acknowledged ones.
    pub kept_bytes_max: usize,
    /// So many delivered bytes are acknowledged without delay.
    pub ack_bytes: usize,
}

impl Limits {
    /// Those of the protocol. An end can keep twice what a stream with all its lanes has in flight.
    pub const WIRE: Self = Self {
        kept_bytes_max: 32 << 20,
        ack_bytes: 1 << 20,
    };
}

/// The other end has violated the protocol.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    /// A frame is malformed.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// A count does not match what was sent and acknowledged.
    #[error("it reports {count} bytes, but only {least} to {most} are possible")]
    Count {
        /// The reported count.
        count: u64,
        /// The count that was acknowledged before.
        least: u64,
        /// The count that was sent.
        most: u64,
    },
    /// Data or an end of file follows an end of file.
    #[error("it continues after its end of file")]
    AfterEnd,
    /// It exceeds [`Limits::kept_bytes_max`].
    #[error("it sends more than {0} bytes that are not acknowledged")]
    TooManyBytes(usize),
    /// It has finished the path although the stream is not complete.
    #[error("it has finished its path before the end of the stream")]
    FinishedEarly,
}

/// The progress of the report that this end's socket has failed.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum OwnReset {
    #[default]
    NotFailed,
    Unsent,
    Sent,
}

/// The state of one end, between its socket and its current path.
#[derive(Debug)]
pub struct ResumableStream {
    limits: Limits,
    /// At most that of `limits`.
    in_flight_bytes_max: usize,
    outgoing: Outgoing,
    incoming: Incoming,
    reader: RecordReader,
    /// The socket has returned its end of file, or an error.
    is_read_out: bool,
    own_reset: OwnReset,
    is_reset_by_peer: bool,
    /// The origin is known to have received an answer of the agent.
    is_confirmed: bool,
    should_send_move: bool,
    is_move_requested: bool,
}

impl ResumableStream {
    /// Creates the end of the origin, which has sent the `early` bytes of its offer. It first confirms the ticket.
    #[must_use]
    pub fn origin(early: Bytes, limits: Limits) -> Self {
        Self {
            outgoing: Outgoing::after(early),
            is_confirmed: true,
            ..Self::new(limits)
        }
    }

    /// Creates the end of the agent, whose path begins with the `early_bytes` of the offer.
    #[must_use]
    pub fn agent(early_bytes: u16, limits: Limits) -> Self {
        let mut stream = Self::new(limits);
        stream.reader = RecordReader::after_early_bytes(early_bytes);
        stream.incoming.set_acknowledged(true);
        stream
    }

    /// Like [`Self::agent`], but discards the early bytes. The origin sends them again in frames.
    #[must_use]
    pub fn agent_without_early_bytes(early_bytes: u16, limits: Limits) -> Self {
        Self {
            reader: RecordReader::skipping_early_bytes(early_bytes),
            ..Self::agent(0, limits)
        }
    }

    fn new(limits: Limits) -> Self {
        Self {
            limits,
            in_flight_bytes_max: limits.kept_bytes_max,
            outgoing: Outgoing::default(),
            incoming: Incoming::default(),
            reader: RecordReader::default(),
            is_read_out: false,
            own_reset: OwnReset::NotFailed,
            is_reset_by_peer: false,
            is_confirmed: false,
            should_send_move: false,
            is_move_requested: false,
        }
    }

    /// Whether to read the socket, if the path has taken the last [`Self::poll_transmit`].
    #[must_use]
    pub fn wants_socket_bytes(&self) -> bool {
        !self.is_read_out && self.outgoing.is_all_sent() && !self.is_at_limit()
    }

    /// Takes bytes from the socket.
    pub fn handle_socket_bytes(&mut self, chunk: Bytes) {
        self.outgoing.push(chunk);
    }

    /// Takes the socket's end of file.
    pub fn handle_socket_end(&mut self) {
        self.is_read_out = true;
        self.outgoing.push_end();
    }

    /// Records that a read of the socket has failed. The other end gets a reset after all earlier bytes.
    pub fn handle_read_failure(&mut self) {
        self.is_read_out = true;
        self.handle_write_failure();
    }

    /// Records that the socket takes no more bytes. What it has received before is still read and sent.
    pub fn handle_write_failure(&mut self) {
        if self.own_reset == OwnReset::NotFailed {
            self.own_reset = OwnReset::Unsent;
        }
        self.discard_if_failed();
    }

    /// The bytes to write to the socket.
    pub fn deliverable(&self) -> impl ExactSizeIterator<Item = &Bytes> {
        self.incoming.waiting.chunks()
    }

    /// Records that the socket has taken the first `bytes` of them.
    pub fn handle_delivered(&mut self, bytes: usize) {
        self.incoming.deliver(bytes);
    }

    /// Whether to shut down the socket's direction of writing.
    #[must_use]
    pub fn should_deliver_end(&self) -> bool {
        self.incoming.is_end_next() && !self.has_failed()
    }

    /// Records that it was shut down.
    pub fn handle_end_delivered(&mut self) {
        self.incoming.deliver_end();
    }

    /// Whether to read the path.
    #[must_use]
    pub fn wants_path_bytes(&self) -> bool {
        self.incoming.waiting.is_empty() || self.is_at_limit()
    }

    /// Takes bytes from the path.
    ///
    /// # Errors
    /// Returns a [`Violation`], after which the stream must be reset.
    pub fn handle_path_bytes(&mut self, mut chunk: Bytes) -> Result<(), Violation> {
        while !self.is_reset_by_peer
            && let Some(record) = self.reader.next(&mut chunk)?
        {
            match record {
                Record::Data(payload) => self.incoming.push(payload, self.limits)?,
                Record::End => self.incoming.push_end()?,
                Record::Ack(count) => {
                    self.outgoing.acknowledge(count)?;
                    self.is_confirmed = true;
                }
                Record::Reset => self.is_reset_by_peer = true,
                Record::Move => self.is_move_requested = true,
            }
        }
        self.discard_if_failed();
        Ok(())
    }

    /// Takes the FIN of the path, with which the other end reports that it needs no further path.
    ///
    /// # Errors
    /// Returns a [`Violation`] if the stream is not complete.
    pub fn handle_path_end(&self) -> Result<(), Violation> {
        self.is_complete()
            .then_some(())
            .ok_or(Violation::FinishedEarly)
    }

    /// Returns the next bytes for the path, in two parts. Write all of them, unless the path is replaced.
    pub fn poll_transmit(&mut self) -> Option<[Bytes; 2]> {
        let record = self.next_record();
        let ack = self.incoming.next_ack(record.is_some(), self.limits);
        let mut head = Vec::new();
        for record in ack.map(Record::Ack).iter().chain(&record) {
            record.encode_head(&mut head);
        }
        match record {
            Some(Record::Data(payload)) => Some([head.into(), payload]),
            _ => (!head.is_empty()).then(|| [head.into(), Bytes::new()]),
        }
    }

    fn next_record(&mut self) -> Option<Record> {
        if std::mem::take(&mut self.should_send_move) {
            return Some(Record::Move);
        }
        if self.own_reset == OwnReset::Unsent && self.is_read_out && self.outgoing.is_all_sent() {
            self.own_reset = OwnReset::Sent;
            return Some(Record::Reset);
        }
        self.outgoing.next(self.in_flight_bytes_max)
    }

    /// Whether to finish the path after the last [`Self::poll_transmit`].
    #[must_use]
    pub fn should_finish_path(&self) -> bool {
        self.is_complete() && !self.incoming.owes_ack()
    }

    /// The count for the other end, when a path is replaced. From this call until [`Self::handle_new_path`], the former
    /// path must not be read or written, unless the attempt is given up.
    #[must_use]
    pub fn received_count(&self) -> u64 {
        self.incoming.received_count()
    }

    /// Continues on a new path, with the other end's [`Self::received_count`].
    ///
    /// # Errors
    /// Returns a [`Violation`] if the count is not possible, which it can also become while a request is delayed. The
    /// former path then stays valid.
    pub fn handle_new_path(&mut self, received_by_peer: u64) -> Result<(), Violation> {
        self.outgoing.continue_at(received_by_peer)?;
        self.incoming.set_acknowledged(false);
        self.reader = RecordReader::default();
        if self.has_failed() {
            self.own_reset = OwnReset::Unsent;
        }
        (self.should_send_move, self.is_move_requested) = (false, false);
        Ok(())
    }

    /// Requests from the origin that it replaces the path.
    pub fn request_move(&mut self) {
        self.should_send_move = true;
    }

    /// Returns once that the other end has requested this.
    pub fn take_move_request(&mut self) -> bool {
        std::mem::take(&mut self.is_move_requested)
    }

    /// Whether [`Self::handle_tick`] is due after [`TICK`]. An idle stream needs none.
    #[must_use]
    pub fn needs_tick(&self) -> bool {
        self.incoming.needs_tick() || self.outgoing.needs_tick()
    }

    /// Makes a delayed acknowledgement due, and releases the buffers behind bytes that are kept for long.
    pub fn handle_tick(&mut self) {
        self.incoming.handle_tick();
        self.outgoing.handle_tick();
    }

    /// Lowers the limit of unacknowledged bytes while memory is short, to no less than two acknowledgements cover.
    /// `None` restores it.
    pub fn limit_in_flight(&mut self, bytes: Option<usize>) {
        let bytes = bytes.unwrap_or(usize::MAX).max(2 * self.limits.ack_bytes);
        self.in_flight_bytes_max = bytes.min(self.limits.kept_bytes_max);
    }

    /// Whether both directions have ended in order, and each socket has all bytes of the other.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.outgoing.is_complete() && self.incoming.is_complete()
    }

    /// Whether the socket has received all bytes and the end of file.
    #[must_use]
    pub fn is_end_delivered(&self) -> bool {
        self.incoming.is_complete()
    }

    /// Whether a failure of the socket would still be new, and matter.
    #[must_use]
    pub fn can_socket_fail(&self) -> bool {
        !(self.has_failed() || (self.is_read_out && self.is_end_delivered()))
    }

    /// Whether the other end's socket has failed. Deliver the remaining bytes, and then reset the socket.
    #[must_use]
    pub const fn is_reset_by_peer(&self) -> bool {
        self.is_reset_by_peer
    }

    /// Whether the origin knows that the stream exists. Until its first acknowledgement, it may have given the dial up.
    #[must_use]
    pub const fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// The bytes in memory, of both directions.
    #[must_use]
    pub const fn held_bytes(&self) -> usize {
        self.outgoing.kept_bytes() + self.incoming.waiting.len()
    }

    /// The bytes that were read from the socket.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.outgoing.total_bytes()
    }

    /// How many of them the other end has acknowledged; the end of file counts as one.
    #[must_use]
    pub fn acknowledged_count(&self) -> u64 {
        self.outgoing.acknowledged_count()
    }

    /// The bytes that were written to the socket, or discarded after its failure.
    #[must_use]
    pub const fn delivered_bytes(&self) -> u64 {
        self.incoming.delivered_bytes
    }

    fn has_failed(&self) -> bool {
        self.own_reset != OwnReset::NotFailed
    }

    fn is_at_limit(&self) -> bool {
        self.outgoing.in_flight_bytes() >= self.in_flight_bytes_max
    }

    /// The other program may only read after it has written everything. Its end of file is never acknowledged, so that
    /// the stream cannot look complete.
    fn discard_if_failed(&mut self) {
        if self.has_failed() {
            self.incoming.deliver(usize::MAX);
        }
    }
}

#[cfg(test)]
mod tests;
