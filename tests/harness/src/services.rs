//! Simple TCP services, as targets for agents.

use std::future::Future;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

use crate::Result;
use crate::programs::Sha256;

/// A service. It stops and closes its connections when this is dropped.
#[derive(Debug)]
pub struct Service {
    /// The address at which it listens.
    pub addr: SocketAddr,
    stats: Arc<Stats>,
    _tasks: JoinSet<()>,
}

/// The counters of a service.
#[derive(Debug, Default)]
pub struct Stats {
    accepted: AtomicUsize,
    open: AtomicUsize,
    /// The number of bytes written. Each kind of service updates this itself.
    pub written: AtomicU64,
    /// The number of bytes read. Each kind of service updates this itself.
    pub read: AtomicU64,
}

/// Decreases the number of open connections when it is dropped.
struct Open(Arc<Stats>);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.open.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Service {
    /// Starts a service that runs `serve` for each connection.
    ///
    /// # Errors
    /// If no port is free.
    pub async fn start<F, Fut>(serve: F) -> Result<Self>
    where
        F: Fn(TcpStream, Arc<Stats>) -> Fut + Send + 'static,
        Fut: Future<Output = std::io::Result<()>> + Send + 'static,
    {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let addr = listener.local_addr()?;
        let stats = Arc::new(Stats::default());
        let mut tasks = JoinSet::new();
        let shared = stats.clone();
        tasks.spawn(async move {
            let mut connections = JoinSet::new();
            loop {
                tokio::select! {
                    accepted = listener.accept() => {
                        let Ok((stream, _)) = accepted else { break };
                        shared.accepted.fetch_add(1, Ordering::SeqCst);
                        shared.open.fetch_add(1, Ordering::SeqCst);
                        let open = Open(shared.clone());
                        let served = serve(stream, shared.clone());
                        connections.spawn(async move {
                            // The test checks the result on the other side.
                            let _ = served.await;
                            drop(open);
                        });
                    }
                    Some(_) = connections.join_next() => {}
                }
            }
        });
        Ok(Self {
            addr,
            stats,
            _tasks: tasks,
        })
    }

    /// Starts a service that sends back all data that it receives.
    ///
    /// # Errors
    /// If no port is free.
    pub async fn echo() -> Result<Self> {
        Self::start(|mut stream, stats| async move {
            let (mut read, mut write) = stream.split();
            let echoed = tokio::io::copy(&mut read, &mut write).await?;
            stats.read.fetch_add(echoed, Ordering::SeqCst);
            write.shutdown().await
        })
        .await
    }

    /// Starts a service that sends `bytes` bytes of [`pattern`] on each connection, and then closes it.
    ///
    /// # Errors
    /// If no port is free.
    pub async fn source(bytes: u64) -> Result<Self> {
        Self::start(move |mut stream, stats| async move {
            let mut sent = 0;
            while sent < bytes {
                let chunk = pattern(
                    sent,
                    usize::try_from((bytes - sent).min(64 << 10)).unwrap_or(0),
                );
                stream.write_all(&chunk).await?;
                sent += chunk.len() as u64;
                stats
                    .written
                    .fetch_add(chunk.len() as u64, Ordering::SeqCst);
            }
            stream.shutdown().await
        })
        .await
    }

    /// Starts a service that reads all data, and then sends its [`Checksum`] as text.
    ///
    /// # Errors
    /// If no port is free.
    pub async fn sink() -> Result<Self> {
        Self::start(|mut stream, stats| async move {
            let mut checksum = Checksum::default();
            let mut buffer = vec![0; 64 << 10];
            loop {
                let read = stream.read(&mut buffer).await?;
                if read == 0 {
                    break;
                }
                checksum.update(&buffer[..read]);
                stats.read.fetch_add(read as u64, Ordering::SeqCst);
            }
            stream.write_all(checksum.to_string().as_bytes()).await?;
            stream.shutdown().await
        })
        .await
    }

    /// Starts a service that accepts connections, but never reads or writes.
    ///
    /// # Errors
    /// If no port is free.
    pub async fn silent() -> Result<Self> {
        Self::start(|stream, _| async move {
            let _stream = stream;
            std::future::pending().await
        })
        .await
    }

    /// Returns the allow rule for this service.
    #[must_use]
    pub fn rule(&self) -> String {
        self.addr.to_string()
    }

    /// Returns the counters.
    #[must_use]
    pub fn stats(&self) -> &Arc<Stats> {
        &self.stats
    }

    /// Returns the number of accepted connections so far.
    #[must_use]
    pub fn accepted(&self) -> usize {
        self.stats.accepted.load(Ordering::SeqCst)
    }

    /// Returns the number of open connections.
    #[must_use]
    pub fn open(&self) -> usize {
        self.stats.open.load(Ordering::SeqCst)
    }
}

/// Sends `bytes` to the echo service at `addr`, and checks that it returns the same bytes.
///
/// # Errors
/// If the response differs, or the connection fails.
pub async fn echoes(addr: SocketAddr, bytes: &[u8]) -> Result {
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(bytes).await?;
    stream.shutdown().await?;
    let mut back = Vec::new();
    stream.read_to_end(&mut back).await?;
    anyhow::ensure!(
        back == bytes,
        "received {} bytes that are not the {} sent ones",
        back.len(),
        bytes.len()
    );
    Ok(())
}

/// Returns `length` bytes of an endless stream in which lost, repeated or reordered data can be detected: each block
/// begins with its number. The rest of all blocks is the same random content, because copying it is fast even without
/// optimizations, and tests need gigabytes.
#[must_use]
pub fn pattern(offset: u64, length: usize) -> Vec<u8> {
    const BLOCK_BYTES: usize = 4096;
    static CONTENT: LazyLock<[u8; BLOCK_BYTES - 8]> = LazyLock::new(|| {
        let mut content = [0; BLOCK_BYTES - 8];
        StdRng::seed_from_u64(0).fill_bytes(&mut content);
        content
    });
    let first = offset / BLOCK_BYTES as u64;
    let before = usize::try_from(offset % BLOCK_BYTES as u64).unwrap_or(0);
    let blocks = (before + length).div_ceil(BLOCK_BYTES);
    let mut bytes = Vec::with_capacity(blocks * BLOCK_BYTES);
    for number in (first..).take(blocks) {
        bytes.extend_from_slice(&number.to_le_bytes());
        bytes.extend_from_slice(&*CONTENT);
    }
    bytes.truncate(before + length);
    bytes.drain(..before);
    bytes
}

/// The length and the SHA-256 digest of data.
#[derive(Clone, Default)]
pub struct Checksum {
    bytes: u64,
    sha256: Sha256,
}

impl Checksum {
    /// Returns the checksum of these bytes.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut checksum = Self::default();
        checksum.update(bytes);
        checksum
    }

    /// Adds bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.bytes += bytes.len() as u64;
        self.sha256.update(bytes);
    }

    /// Returns the length in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl std::fmt::Display for Checksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.bytes, self.sha256.clone().finish())
    }
}
