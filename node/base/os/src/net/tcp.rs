//! A TCP connection that can end with a reset.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::system;

/// The time that written bytes get before a reset, on systems that do not report when they were sent. On Windows, the
/// peer also needs it to read them, because a reset discards its receive buffer.
#[cfg(not(linux))]
const SEND_GRACE: Duration = Duration::from_millis(500);

/// A TCP connection.
#[derive(Debug)]
pub struct TcpStream {
    stream: system::Tcp,
    /// Whether closing currently resets the connection. It saves the system call if nothing changes.
    resets: AtomicBool,
}

impl TcpStream {
    /// Takes over a connected stream, which closes in order.
    #[must_use]
    pub fn new(stream: tokio::net::TcpStream) -> Self {
        Self {
            stream: system::Tcp::new(stream),
            resets: AtomicBool::new(false),
        }
    }

    /// Checks that `address` accepts TCP connections. The caller must limit the time.
    ///
    /// Some servers count a connection without a login as an error: MySQL and MariaDB block the client's host after 100 of
    /// them. On Linux, the server's program therefore gets no connection. Its kernel answers the SYN, and then receives a
    /// reset instead of the last packet of the handshake. Other systems cannot hold that packet back, and close in order.
    ///
    /// # Errors
    /// Returns the error of the connection attempt.
    pub async fn probe(address: SocketAddr) -> io::Result<()> {
        let address = super::destination(address);
        let socket = match address {
            SocketAddr::V4(_) => tokio::net::TcpSocket::new_v4()?,
            SocketAddr::V6(_) => tokio::net::TcpSocket::new_v6()?,
        };
        #[cfg(linux)]
        {
            let options = SockRef::from(&socket);
            // The kernel then delays its ACK by 200 ms from the arrival of the SYN-ACK, whatever the round trip is. Best
            // effort: some sandboxes lack the option, and the result is right without it.
            if options.set_tcp_quickack(false).is_ok() {
                // A FIN would acknowledge the SYN-ACK too.
                let _ = options.set_linger(Some(Duration::ZERO));
            }
        }
        socket.connect(address).await.map(drop)
    }

    /// Returns the socket, for its options and addresses.
    #[must_use]
    pub fn socket(&self) -> SockRef<'_> {
        SockRef::from(self.stream.get())
    }

    /// Sets whether closing resets the connection.
    pub fn set_reset_on_close(&self, reset: bool) {
        if self.resets.swap(reset, Ordering::Relaxed) != reset {
            // A zero linger time makes close(2) send RST (RFC 9293, section 3.10.5, ABORT).
            let _ = self.socket().set_linger(reset.then_some(Duration::ZERO));
        }
    }

    /// Completes when the connection fails, without a read or a write. If the system lacks the resources to watch it,
    /// this never completes, and the next read or write reports the failure.
    pub fn broken(&self) -> BoxFuture<'static, ()> {
        let broken = self.stream.broken();
        async move {
            if broken.await.is_err() {
                std::future::pending::<()>().await;
            }
        }
        .boxed()
    }

    /// Completes when all written bytes were sent, or the connection has failed. The caller must not write afterwards.
    /// Only Linux reports this, so other systems wait for a short time.
    pub fn sent(&self) -> BoxFuture<'static, ()> {
        #[cfg(linux)]
        {
            // With this option, the socket is writable only if it has no unsent bytes.
            limit_unsent_bytes(&self.socket(), 1);
            let writable = self.stream.ready(tokio::io::Interest::WRITABLE);
            writable.map(drop).boxed()
        }
        #[cfg(not(linux))]
        tokio::time::timeout(SEND_GRACE, self.broken())
            .map(drop)
            .boxed()
    }

    /// Moves the connection to the caller's runtime.
    ///
    /// # Errors
    /// Returns the operating system's error. The socket is closed then.
    pub fn rehome(self) -> io::Result<Self> {
        let stream = tokio::net::TcpStream::from_std(self.stream.into_std()?)?;
        Ok(Self {
            stream: system::Tcp::new(stream),
            resets: self.resets,
        })
    }
}

/// Makes writes wait while more than `bytes` are unsent. Only Linux supports this.
pub fn limit_unsent_bytes(socket: &SockRef<'_>, bytes: u32) {
    #[cfg(linux)]
    let _ = socket.set_tcp_notsent_lowat(bytes);
    #[cfg(not(linux))]
    let _ = (socket, bytes);
}

/// Selects the congestion controller BBR, if the host allows it. Only Linux supports this.
pub fn prefer_bbr(socket: &SockRef<'_>) {
    #[cfg(linux)]
    let _ = socket.set_tcp_congestion(b"bbr");
    #[cfg(not(linux))]
    let _ = socket;
}

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.stream.poll_read(cx, buf)
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.stream.poll_write(cx, buf)
    }

    #[inline]
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.stream.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // macOS rejects options after both directions have ended, so the reset could not be cancelled later, and would
        // discard the last bytes. The written bytes are complete at this point, so no reset has to mark them as cut.
        #[cfg(all(unix, not(linux)))]
        self.set_reset_on_close(false);
        self.stream.poll_shutdown(cx)
    }
}
