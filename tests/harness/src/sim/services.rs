//! Services on simulated hosts, as targets for agents.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use anyhow::ensure;
use http_body_util::StreamBody;
use hyper::body::{Frame, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use node::net::{Listener, Network as _, Socket};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::task::JoinSet;

use super::network::HostNetwork;
use crate::Result;
use crate::services::{Checksum, pattern};

/// The behaviour of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// Sends back all data that it receives.
    Echo,
    /// Sends this number of bytes of [`pattern`], and then closes the connection.
    Source(u64),
    /// Reads all data, and then sends its [`Checksum`] as text.
    Sink,
    /// Never reads or writes.
    Silent,
    /// Responds to each HTTP/1.1 request with the body of the request.
    HttpEcho,
    /// Responds to each HTTP/1.1 request with this number of bytes of [`pattern`], in four equal chunks.
    HttpSource(usize),
}

/// The counters of a service.
#[derive(Debug, Default)]
pub struct Stats {
    accepted: AtomicUsize,
    open: AtomicUsize,
    read: AtomicU64,
}

impl Stats {
    /// Returns the number of accepted connections so far.
    #[must_use]
    pub fn accepted(&self) -> usize {
        self.accepted.load(Ordering::SeqCst)
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        self.open.load(Ordering::SeqCst)
    }

    /// Returns the number of bytes that [`Service::Echo`] or [`Service::Sink`] has read.
    #[must_use]
    pub fn read(&self) -> u64 {
        self.read.load(Ordering::SeqCst)
    }
}

/// Counts a connection as open until it is dropped.
struct Open(Arc<Stats>);

impl Open {
    fn new(stats: &Arc<Stats>) -> Self {
        stats.accepted.fetch_add(1, Ordering::SeqCst);
        stats.open.fetch_add(1, Ordering::SeqCst);
        Self(stats.clone())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A running service.
#[derive(Debug, Clone)]
pub struct Running {
    /// The address at which it listens.
    pub address: SocketAddr,
    /// The counters.
    pub stats: Arc<Stats>,
}

impl Running {
    /// Returns the allow rule for this service.
    #[must_use]
    pub fn rule(&self) -> String {
        self.address.to_string()
    }
}

/// Starts a service at `address` of a host. It stops when the host is killed or `tasks` is dropped.
///
/// # Errors
/// If the address is in use.
pub(super) fn start(
    network: &HostNetwork,
    address: SocketAddr,
    service: Service,
    tasks: &mut JoinSet<()>,
) -> Result<Running> {
    let listener = network.listen(address)?;
    let address = listener.local_addr()?;
    let stats = Arc::new(Stats::default());
    tasks.spawn(accept(listener, service, stats.clone()));
    Ok(Running { address, stats })
}

/// Starts a service on a Unix socket of a host.
///
/// # Errors
/// If the path is in use.
pub(super) fn start_unix(
    network: &HostNetwork,
    path: &Path,
    service: Service,
    tasks: &mut JoinSet<()>,
) -> Result<Arc<Stats>> {
    let listener = network.listen_unix(path)?;
    let stats = Arc::new(Stats::default());
    tasks.spawn(accept(listener, service, stats.clone()));
    Ok(stats)
}

async fn accept(listener: Box<dyn Listener>, service: Service, stats: Arc<Stats>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            Some(_) = connections.join_next() => {}
            accepted = listener.accept() => {
                // The host was killed.
                let Ok(socket) = accepted else { break };
                let stats = stats.clone();
                connections.spawn(async move {
                    let open = Open::new(&stats);
                    // The test checks the result on the other side.
                    let _ = serve(service, socket, &stats).await;
                    drop(open);
                });
            }
        }
    }
}

async fn serve(service: Service, mut socket: Box<dyn Socket>, stats: &Stats) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    match service {
        Service::Echo => {
            loop {
                let read = socket.read(&mut buffer).await?;
                if read == 0 {
                    break;
                }
                stats.read.fetch_add(read as u64, Ordering::SeqCst);
                socket.write_all(&buffer[..read]).await?;
            }
            socket.shutdown().await
        }
        Service::Source(bytes) => {
            let mut sent = 0;
            while sent < bytes {
                let length = usize::try_from((bytes - sent).min(64 << 10)).unwrap_or(0);
                socket.write_all(&pattern(sent, length)).await?;
                sent += length as u64;
            }
            socket.shutdown().await
        }
        Service::Sink => {
            let mut checksum = Checksum::default();
            loop {
                let read = socket.read(&mut buffer).await?;
                if read == 0 {
                    break;
                }
                checksum.update(&buffer[..read]);
                stats.read.fetch_add(read as u64, Ordering::SeqCst);
            }
            socket.write_all(checksum.to_string().as_bytes()).await?;
            socket.shutdown().await
        }
        Service::Silent => std::future::pending().await,
        Service::HttpEcho => {
            let echo = |request: Request<Incoming>| async {
                Ok::<_, Infallible>(Response::new(request.into_body()))
            };
            hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(socket), service_fn(echo))
                .await
                .map_err(io::Error::other)
        }
        Service::HttpSource(bytes) => {
            let source = |_: Request<Incoming>| async move {
                let chunk = |at: usize| {
                    let data = pattern((at * bytes / 4) as u64, bytes / 4);
                    Ok::<_, Infallible>(Frame::data(bytes::Bytes::from(data)))
                };
                let chunks = futures_util::stream::iter([0, 1, 2, 3].map(chunk));
                Ok::<_, Infallible>(Response::new(StreamBody::new(chunks)))
            };
            hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(socket), service_fn(source))
                .await
                .map_err(io::Error::other)
        }
    }
}

/// Sends `bytes` to an echo service, and checks that it returns the same bytes.
///
/// # Errors
/// If the response differs, or the stream fails.
pub async fn echoes<S: AsyncRead + AsyncWrite>(stream: S, bytes: &[u8]) -> Result {
    let (mut read, mut write) = tokio::io::split(stream);
    let send = async {
        write.write_all(bytes).await?;
        write.shutdown().await
    };
    let mut back = Vec::new();
    let receive = read.read_to_end(&mut back);
    tokio::try_join!(send, receive)?;
    ensure!(
        back == bytes,
        "received {} bytes that are not the {} sent ones",
        back.len(),
        bytes.len()
    );
    Ok(())
}
