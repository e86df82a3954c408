//! The service behind the tunnels, which sends, receives or echoes data. It runs in this process, so that received
//! bytes can be counted.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Handle;

/// The mode of a connection, sent as its first byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Mode {
    /// The service sends until the connection ends.
    Download = b'D',
    /// The service receives and discards all data.
    Upload = b'U',
    /// The service echoes all data, including this byte.
    Echo = b'E',
}

/// The size of one read or write of a bulk stream, in bytes.
pub(crate) const BULK_BYTES: usize = 256 << 10;

/// The size of a small request and of its response, in bytes.
pub(crate) const MESSAGE_BYTES: usize = 64;

/// The timeout for the end of earlier streams.
const DRAIN_PATIENCE: Duration = Duration::from_secs(5);

/// The backlog of the listening socket.
const BACKLOG: u32 = 4096;

/// Counters of the bulk streams.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) sent: AtomicU64,
    pub(crate) received: AtomicU64,
    open: AtomicUsize,
}

impl Counters {
    /// Waits until earlier bulk streams have ended. Otherwise, their remaining data would be counted in the next
    /// measurement, and would slow it down.
    pub(crate) async fn drained(&self) {
        let began = Instant::now();
        while self.open.load(Ordering::Relaxed) > 0 && began.elapsed() < DRAIN_PATIENCE {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

/// The running service. It runs until the process ends.
#[derive(Debug)]
pub(crate) struct Service {
    addr: SocketAddr,
    light: Handle,
    counters: Arc<Counters>,
    bulk: Handle,
}

impl Service {
    /// Starts the service on loopback. Bulk streams run on `bulk`. Small messages have their own thread, so that this
    /// process does not delay them.
    pub(crate) fn start(bulk: Handle) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let light = runtime.handle().clone();
        thread::Builder::new()
            .name("service".into())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
        let mut service = Self {
            addr: ([127, 0, 0, 1], 0).into(),
            light,
            counters: Arc::default(),
            bulk,
        };
        service.addr = service.listen(service.addr)?;
        Ok(service)
    }

    /// The service's address on loopback.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }

    pub(crate) fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Listens on an additional address.
    pub(crate) fn listen(&self, addr: SocketAddr) -> anyhow::Result<SocketAddr> {
        let _runtime = self.light.enter();
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind(addr).with_context(|| addr.to_string())?;
        let listener = socket.listen(BACKLOG)?;
        let addr = listener.local_addr()?;
        let (counters, bulk) = (self.counters.clone(), self.bulk.clone());
        self.light.spawn(accept(listener, counters, bulk));
        Ok(addr)
    }

    /// Echoes UDP packets at a new port.
    pub(crate) fn listen_udp(&self, ip: IpAddr) -> anyhow::Result<SocketAddr> {
        let _runtime = self.light.enter();
        let socket = std::net::UdpSocket::bind((ip, 0)).with_context(|| ip.to_string())?;
        socket.set_nonblocking(true)?;
        let addr = socket.local_addr()?;
        self.light.spawn(echo_packets(UdpSocket::from_std(socket)?));
        Ok(addr)
    }
}

async fn echo_packets(socket: UdpSocket) {
    let mut packet = vec![0; 1 << 16];
    loop {
        // After an error, the measurement counts the packet as unanswered.
        if let Ok((bytes, from)) = socket.recv_from(&mut packet).await {
            let _ = socket.send_to(&packet[..bytes], from).await;
        }
    }
}

async fn accept(listener: TcpListener, counters: Arc<Counters>, bulk: Handle) {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => {
                let (counters, bulk) = (counters.clone(), bulk.clone());
                // An error affects only one connection, and is detected by its measurement.
                tokio::spawn(async move {
                    let _ = serve(socket, counters, bulk).await;
                });
            }
            Err(error) => eprintln!("the service cannot accept: {error}"),
        }
    }
}

async fn serve(
    mut socket: TcpStream,
    counters: Arc<Counters>,
    bulk: Handle,
) -> std::io::Result<()> {
    socket.set_nodelay(true)?;
    let mode = socket.read_u8().await?;
    if mode == Mode::Echo as u8 {
        socket.write_u8(mode).await?;
        let mut message = [0; MESSAGE_BYTES];
        loop {
            match socket.read(&mut message).await? {
                0 => return Ok(()),
                read => socket.write_all(&message[..read]).await?,
            }
        }
    }
    let socket = socket.into_std()?;
    counters.open.fetch_add(1, Ordering::Relaxed);
    bulk.spawn(async move {
        let served = async {
            let mut socket = TcpStream::from_std(socket)?;
            if mode == Mode::Download as u8 {
                send(&mut socket, &counters.sent).await
            } else {
                receive(&mut socket, &counters.received).await
            }
        };
        let served = served.await;
        counters.open.fetch_sub(1, Ordering::Relaxed);
        served
    });
    Ok(())
}

/// Sends until the connection ends.
pub(crate) async fn send(socket: &mut TcpStream, sent: &AtomicU64) -> std::io::Result<()> {
    let block = vec![0x5a; BULK_BYTES];
    loop {
        let written = socket.write(&block).await?;
        sent.fetch_add(written as u64, Ordering::Relaxed);
    }
}

/// Receives until the end of the stream.
pub(crate) async fn receive(socket: &mut TcpStream, received: &AtomicU64) -> std::io::Result<()> {
    let mut block = vec![0; BULK_BYTES];
    loop {
        match socket.read(&mut block).await? {
            0 => return Ok(()),
            read => received.fetch_add(read as u64, Ordering::Relaxed),
        };
    }
}
