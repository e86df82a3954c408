//! The methods that a wrapper passes on to its socket.

/// Implements the listed methods of `AsyncRead`, `AsyncWrite` or [`Socket`](super::Socket) by those of a field:
/// `delegate!(socket: writes, poll_flush)`.
///
/// `writes` is `poll_write`, `poll_write_vectored` and `is_write_vectored`. They come together, because the defaults
/// of the last two compile, and cost a copy or a system call for each slice. The methods of `Socket` that are missing
/// here follow from `wrapped`.
#[macro_export]
macro_rules! delegate {
    ($field:ident: $($method:ident),+) => {
        $($crate::net::delegate!(@$method $field);)+
    };
    (@poll_read $field:ident) => {
        fn poll_read(
            mut self: ::std::pin::Pin<&mut Self>,
            cx: &mut ::std::task::Context<'_>,
            buf: &mut ::tokio::io::ReadBuf<'_>,
        ) -> ::std::task::Poll<::std::io::Result<()>> {
            ::std::pin::Pin::new(&mut self.$field).poll_read(cx, buf)
        }
    };
    (@writes $field:ident) => {
        fn poll_write(
            mut self: ::std::pin::Pin<&mut Self>,
            cx: &mut ::std::task::Context<'_>,
            buf: &[u8],
        ) -> ::std::task::Poll<::std::io::Result<usize>> {
            ::std::pin::Pin::new(&mut self.$field).poll_write(cx, buf)
        }

        fn poll_write_vectored(
            mut self: ::std::pin::Pin<&mut Self>,
            cx: &mut ::std::task::Context<'_>,
            bufs: &[::std::io::IoSlice<'_>],
        ) -> ::std::task::Poll<::std::io::Result<usize>> {
            ::std::pin::Pin::new(&mut self.$field).poll_write_vectored(cx, bufs)
        }

        $crate::net::delegate!(@is_write_vectored $field);
    };
    (@is_write_vectored $field:ident) => {
        fn is_write_vectored(&self) -> bool {
            self.$field.is_write_vectored()
        }
    };
    (@poll_flush $field:ident) => {
        fn poll_flush(
            mut self: ::std::pin::Pin<&mut Self>,
            cx: &mut ::std::task::Context<'_>,
        ) -> ::std::task::Poll<::std::io::Result<()>> {
            ::std::pin::Pin::new(&mut self.$field).poll_flush(cx)
        }
    };
    (@poll_shutdown $field:ident) => {
        fn poll_shutdown(
            mut self: ::std::pin::Pin<&mut Self>,
            cx: &mut ::std::task::Context<'_>,
        ) -> ::std::task::Poll<::std::io::Result<()>> {
            ::std::pin::Pin::new(&mut self.$field).poll_shutdown(cx)
        }
    };
    (@wrapped $field:ident) => {
        fn wrapped(&self) -> Option<&dyn $crate::net::Socket> {
            Some(&*self.$field)
        }
    };
    (@set_reset_on_close $field:ident) => {
        fn set_reset_on_close(&self, reset: bool) {
            self.$field.set_reset_on_close(reset);
        }
    };
    (@peer_addr $field:ident) => {
        fn peer_addr(&self) -> Option<::std::net::SocketAddr> {
            self.$field.peer_addr()
        }
    };
    (@rehome $field:ident) => {
        fn rehome(mut self: Box<Self>) -> ::std::io::Result<Box<dyn $crate::net::Socket>> {
            self.$field = self.$field.rehome()?;
            Ok(self)
        }
    };
}

pub use delegate;

/// Asserts that the result of `wrap` passes several slices to its socket in one write.
#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "only tests use it")]
pub async fn assert_writes_vectored<W: tokio::io::AsyncWrite + Unpin>(
    wrap: impl FnOnce(Box<dyn super::Socket>) -> W,
) {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let (near, mut far) = super::pipe::pair();
    let mut wrapper = wrap(near);
    assert!(wrapper.is_write_vectored());
    let slices = [&b"head"[..], b"", b"body"].map(std::io::IoSlice::new);
    assert_eq!(wrapper.write_vectored(&slices).await.unwrap(), 8);
    let mut read = [0; 8];
    far.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"headbody");
}
