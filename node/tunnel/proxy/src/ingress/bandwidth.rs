//! `bytes_per_second`: limits the sockets of an ingress's clients.
//!
//! Each direction has one schedule. A socket reserves the time for one portion of bytes at its end, and waits for that
//! time. Busy sockets therefore take turns, and one that is idle or no longer polled delays no other.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use mesh_io::net::{Socket, delegate};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

/// How far transfers may be ahead of the schedule. It compensates for late timers.
const BURST: Duration = Duration::from_millis(50);

const PORTIONS_PER_SECOND: u64 = 100;
const PORTION_BYTES_MAX: u64 = 64 << 10;

/// The limit of one ingress.
#[derive(Debug, Default)]
pub struct BandwidthLimit {
    reads: Arc<TransferSchedule>,
    writes: Arc<TransferSchedule>,
}

impl BandwidthLimit {
    /// Also applies to the open sockets that were accepted under a limit.
    pub(super) fn set(&self, bytes_per_second: Option<u64>) {
        for schedule in [&self.reads, &self.writes] {
            schedule
                .bytes_per_second
                .store(bytes_per_second.unwrap_or(0), Ordering::Relaxed);
        }
    }

    /// Returns the socket unchanged if there is no limit.
    pub fn apply(&self, socket: Box<dyn Socket>) -> Box<dyn Socket> {
        if self.reads.rate().is_none() {
            return socket;
        }
        Box::new(LimitedSocket {
            socket,
            reads: Pacer::new(&self.reads),
            writes: Pacer::new(&self.writes),
            withheld: Bytes::new(),
            writable_bytes: 0,
            is_node: AtomicBool::new(false),
        })
    }
}

#[derive(Debug, Default)]
struct TransferSchedule {
    /// 0 without a limit.
    bytes_per_second: AtomicU64,
    /// The end of the last reservation.
    end: Mutex<Option<Instant>>,
}

impl TransferSchedule {
    fn rate(&self) -> Option<u64> {
        Some(self.bytes_per_second.load(Ordering::Relaxed)).filter(|rate| *rate > 0)
    }

    fn end(&self) -> MutexGuard<'_, Option<Instant>> {
        self.end.lock()
    }
}

/// One direction of one socket.
#[derive(Debug)]
struct Pacer {
    schedule: Arc<TransferSchedule>,
    /// The wait for a reservation, and the reservation's length.
    waiting: Option<(Pin<Box<Sleep>>, Duration)>,
}

impl Pacer {
    fn new(schedule: &Arc<TransferSchedule>) -> Self {
        Self {
            schedule: schedule.clone(),
            waiting: None,
        }
    }

    fn reserve(&mut self, bytes: usize, rate: u64) {
        if bytes == 0 {
            return;
        }
        let length = Duration::from_nanos((bytes as u64 * 1_000_000_000).div_ceil(rate));
        let now = Instant::now();
        let mut last = self.schedule.end();
        let end = last.unwrap_or(now).max(now) + length;
        *last = Some(end);
        drop(last);
        self.waiting = (end > now + BURST).then(|| (Box::pin(sleep_until(end - BURST)), length));
    }

    fn poll_turn(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some((sleep, _)) = &mut self.waiting {
            ready!(sleep.as_mut().poll(cx));
            self.waiting = None;
        }
        Poll::Ready(())
    }
}

impl Drop for Pacer {
    /// Returns an unused reservation. Otherwise, clients that give up could extend the schedule without bound.
    fn drop(&mut self) {
        if let Some((sleep, length)) = &self.waiting
            && sleep.deadline() > Instant::now()
        {
            let mut end = self.schedule.end();
            *end = end.and_then(|end| end.checked_sub(*length));
        }
    }
}

#[derive(Debug)]
struct LimitedSocket {
    socket: Box<dyn Socket>,
    reads: Pacer,
    writes: Pacer,
    /// Bytes that were read and wait for their turn. Their number is not known before the read.
    withheld: Bytes,
    /// Bytes that were reserved and not yet written.
    writable_bytes: usize,
    /// A node's WebSocket is exempt, because it carries the same bytes again, and those of other ingresses.
    is_node: AtomicBool,
}

impl LimitedSocket {
    fn rate(&self) -> Option<u64> {
        self.reads
            .schedule
            .rate()
            .filter(|_| !self.is_node.load(Ordering::Relaxed))
    }
}

fn portion_bytes(rate: u64) -> usize {
    (rate / PORTIONS_PER_SECOND).clamp(1, PORTION_BYTES_MAX) as usize
}

impl AsyncRead for LimitedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.withheld.is_empty() {
            let Some(rate) = this.rate() else {
                return Pin::new(&mut this.socket).poll_read(cx, buf);
            };
            let room = buf.remaining().min(portion_bytes(rate));
            let mut portion = ReadBuf::new(buf.initialize_unfilled_to(room));
            ready!(Pin::new(&mut this.socket).poll_read(cx, &mut portion))?;
            let bytes = portion.filled().len();
            this.reads.reserve(bytes, rate);
            if this.reads.waiting.is_none() {
                buf.advance(bytes);
                return Poll::Ready(Ok(()));
            }
            this.withheld = Bytes::copy_from_slice(portion.filled());
        }
        ready!(this.reads.poll_turn(cx));
        let bytes = this.withheld.len().min(buf.remaining());
        buf.put_slice(&this.withheld.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LimitedSocket {
    delegate!(socket: is_write_vectored, poll_flush, poll_shutdown);

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let Some(rate) = this.rate() else {
            return Pin::new(&mut this.socket).poll_write_vectored(cx, bufs);
        };
        if this.writable_bytes == 0 {
            let offered: usize = bufs.iter().map(|buf| buf.len()).sum();
            this.writable_bytes = offered.min(portion_bytes(rate));
            this.writes.reserve(this.writable_bytes, rate);
        }
        ready!(this.writes.poll_turn(cx));
        let mut room = this.writable_bytes;
        let mut portion = Vec::with_capacity(bufs.len());
        for buf in bufs {
            let bytes = buf.len().min(room);
            portion.push(IoSlice::new(&buf[..bytes]));
            room -= bytes;
        }
        let written = ready!(Pin::new(&mut this.socket).poll_write_vectored(cx, &portion))?;
        this.writable_bytes -= written;
        Poll::Ready(Ok(written))
    }
}

impl Socket for LimitedSocket {
    delegate!(socket: wrapped, set_reset_on_close, peer_addr, rehome);

    fn tune_for_quic(&self) {
        self.is_node.store(true, Ordering::Relaxed);
        self.socket.tune_for_quic();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use mesh_io::net::pipe;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    /// Writes the bytes of one second to a new socket, and returns the time in milliseconds.
    async fn write(limit: &BandwidthLimit, is_node: bool) -> u128 {
        limit.set(Some(10_000));
        let (socket, _client) = pipe::pair();
        let (mut socket, started) = (limit.apply(socket), Instant::now());
        if is_node {
            socket.tune_for_quic();
        }
        socket.write_all(&[0; 10_000]).await.unwrap();
        started.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn nodes_are_exempt() {
        assert_eq!(write(&BandwidthLimit::default(), true).await, 0);
    }

    #[tokio::test(start_paused = true)]
    async fn closed_sockets_leave_no_reservations() {
        let limit = BandwidthLimit::default();
        for _ in 0..100 {
            assert_eq!(write(&limit, false).now_or_never(), None);
        }
        assert!((990..=1010).contains(&write(&limit, false).await));
    }
}
