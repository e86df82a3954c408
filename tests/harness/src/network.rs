//! The system's network, with counters for bytes and with failures that a test causes.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use node::net::{BoxFuture, Listener, Network, Socket, SystemNetwork, UdpBinding};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;

/// The failure of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The next read or write returns an error.
    Error,
    /// The next read or write panics.
    Panic,
}

/// A network for a node. Clones share their state.
#[derive(Debug, Clone, Default)]
pub struct TestNetwork(Arc<State>);

#[derive(Debug, Default)]
struct State {
    read: AtomicU64,
    written: AtomicU64,
    fault: watch::Sender<Option<Fault>>,
    silent: AtomicBool,
    /// Each future of [`Socket::broken`] holds a clone.
    watches: Arc<()>,
    /// Each socket whose last write has found no room holds a clone.
    blocked: Arc<()>,
}

impl TestNetwork {
    /// Returns the number of bytes that the node has read from TCP and Unix sockets.
    #[must_use]
    pub fn read(&self) -> u64 {
        self.0.read.load(Ordering::SeqCst)
    }

    /// Returns the number of bytes that the node has written to TCP and Unix sockets.
    #[must_use]
    pub fn written(&self) -> u64 {
        self.0.written.load(Ordering::SeqCst)
    }

    /// Returns the number of sockets that the node watches for a failure, each with a second descriptor.
    #[must_use]
    pub fn watched(&self) -> usize {
        Arc::strong_count(&self.0.watches) - 1
    }

    /// Returns the number of sockets to which the node waits to write.
    #[must_use]
    pub fn blocked(&self) -> usize {
        Arc::strong_count(&self.0.blocked) - 1
    }

    /// Breaks all current sockets of the node, and all new ones until [`Self::heal`].
    pub fn strike(&self, fault: Fault) {
        self.0.fault.send_replace(Some(fault));
    }

    /// Stops breaking new sockets. Broken ones stay broken.
    pub fn heal(&self) {
        self.0.fault.send_replace(None);
    }

    /// While `silent` is set, new connections never complete, as behind a firewall that drops packets.
    pub fn set_silent(&self, silent: bool) {
        self.0.silent.store(silent, Ordering::SeqCst);
    }

    fn wrap(&self, socket: Box<dyn Socket>) -> Box<dyn Socket> {
        Box::new(TestSocket {
            socket,
            reader: FaultWaiter::new(&self.0.fault),
            writer: FaultWaiter::new(&self.0.fault),
            blocked: None,
            state: self.0.clone(),
        })
    }

    /// Never completes if the network is silent.
    async fn wait_if_silent(&self) {
        if self.0.silent.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
    }
}

impl Network for TestNetwork {
    fn bind_udp(&self, address: SocketAddr, shards: u16) -> io::Result<UdpBinding> {
        SystemNetwork.bind_udp(address, shards)
    }

    fn quic_runtime(&self) -> Arc<dyn quinn::Runtime> {
        SystemNetwork.quic_runtime()
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(TestListener {
            listener: SystemNetwork.listen(address)?,
            network: self.clone(),
        }))
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            self.wait_if_silent().await;
            Ok(self.wrap(SystemNetwork.connect(address).await?))
        })
    }

    fn connect_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            self.wait_if_silent().await;
            Ok(self.wrap(SystemNetwork.connect_unix(path).await?))
        })
    }

    /// Resolves only `localhost`, so that no test queries a real DNS server.
    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            if host == "localhost" {
                return Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))]);
            }
            Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the test network does not know this name",
            ))
        })
    }
}

#[derive(Debug)]
struct TestListener {
    listener: Box<dyn Listener>,
    network: TestNetwork,
}

impl Listener for TestListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move { Ok(self.network.wrap(self.listener.accept().await?)) })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Waits for the fault of a socket.
struct FaultWaiter(Pin<Box<dyn Future<Output = Fault> + Send>>);

impl FaultWaiter {
    fn new(fault: &watch::Sender<Option<Fault>>) -> Self {
        let mut fault = fault.subscribe();
        Self(Box::pin(async move {
            match fault.wait_for(Option::is_some).await.map(|fault| *fault) {
                Ok(Some(fault)) => fault,
                // The network was dropped, so that no fault can follow.
                Ok(None) | Err(_) => std::future::pending().await,
            }
        }))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.0.as_mut().poll(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(fault) => {
                // A broken socket stays broken.
                self.0 = Box::pin(std::future::ready(fault));
                match fault {
                    Fault::Error => Err(io::Error::other("the test broke this socket")),
                    Fault::Panic => panic!("the test requested this panic"),
                }
            }
        }
    }
}

impl std::fmt::Debug for FaultWaiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FaultWaiter(…)")
    }
}

#[derive(Debug)]
struct TestSocket {
    socket: Box<dyn Socket>,
    reader: FaultWaiter,
    writer: FaultWaiter,
    blocked: Option<Arc<()>>,
    state: Arc<State>,
}

impl Socket for TestSocket {
    fn set_reset_on_close(&self, reset: bool) {
        self.socket.set_reset_on_close(reset);
    }

    fn peer_addr(&self) -> Option<SocketAddr> {
        self.socket.peer_addr()
    }

    fn broken(&self) -> BoxFuture<'static, ()> {
        let (broken, counted) = (self.socket.broken(), self.state.watches.clone());
        Box::pin(async move {
            broken.await;
            drop(counted);
        })
    }

    fn sent(&self) -> BoxFuture<'static, ()> {
        self.socket.sent()
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        let Self {
            socket,
            reader,
            writer,
            blocked,
            state,
        } = *self;
        Ok(Box::new(Self {
            socket: socket.rehome()?,
            reader,
            writer,
            blocked,
            state,
        }))
    }
}

impl AsyncRead for TestSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.reader.poll(cx)?;
        let before = buf.filled().len();
        ready!(Pin::new(&mut this.socket).poll_read(cx, buf))?;
        let read = buf.filled().len() - before;
        this.state.read.fetch_add(read as u64, Ordering::SeqCst);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TestSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.writer.poll(cx)?;
        let polled = Pin::new(&mut this.socket).poll_write_vectored(cx, bufs);
        this.blocked = polled.is_pending().then(|| this.state.blocked.clone());
        let written = ready!(polled)?;
        this.state
            .written
            .fetch_add(written as u64, Ordering::SeqCst);
        Poll::Ready(Ok(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_shutdown(cx)
    }
}
