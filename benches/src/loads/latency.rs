//! Small requests at predetermined times.
//!
//! A late response does not change the schedule. Later requests are sent late, and their latency is measured from the
//! scheduled time, so that all affected requests include a stall (no coordinated omission). This uses threads and
//! blocking sockets, because the timers of an async runtime are too coarse.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use hdrhistogram::Histogram;
use nix::sys::prctl;

use crate::service::{MESSAGE_BYTES, Mode};

/// The timeout for a response.
const PATIENCE: Duration = Duration::from_secs(20);

/// How long after the end of the schedule late requests are still sent.
const OVERTIME: Duration = Duration::from_secs(3);

/// The time from opening the connections to the first request.
const LEAD: Duration = Duration::from_millis(20);

/// The schedule of the requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    pub(crate) connections: u32,
    /// The interval between two requests on the same connection.
    pub(crate) interval: Duration,
    pub(crate) time: Duration,
}

/// The measured latencies in nanoseconds.
#[derive(Debug)]
pub(crate) struct Latencies(Histogram<u64>);

impl Latencies {
    pub(crate) fn new() -> anyhow::Result<Self> {
        Ok(Self(Histogram::new(3)?))
    }

    pub(crate) fn record(&mut self, latency: Duration) -> anyhow::Result<()> {
        Ok(self.0.record(u64::try_from(latency.as_nanos())?)?)
    }

    pub(crate) fn micros(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e3
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// Adds the latencies of another measurement.
    pub(crate) fn add(&mut self, other: &Self) -> anyhow::Result<()> {
        Ok(self.0.add(&other.0)?)
    }
}

/// Open connections for the requests of a schedule.
#[derive(Debug)]
pub(crate) struct Requests {
    sockets: Vec<TcpStream>,
    schedule: Schedule,
}

impl Requests {
    pub(crate) async fn open(entry: SocketAddr, schedule: Schedule) -> anyhow::Result<Self> {
        let sockets = tokio::task::spawn_blocking(move || open_all(entry, schedule)).await??;
        Ok(Self { sockets, schedule })
    }

    /// Sends the requests, and waits for all responses.
    pub(crate) async fn run(self) -> anyhow::Result<Latencies> {
        tokio::task::spawn_blocking(move || run_threads(self.sockets, self.schedule)).await?
    }
}

/// Opens the connections, sends the requests, and waits for all responses.
pub(crate) async fn run(entry: SocketAddr, schedule: Schedule) -> anyhow::Result<Latencies> {
    Requests::open(entry, schedule).await?.run().await
}

fn open_all(entry: SocketAddr, schedule: Schedule) -> anyhow::Result<Vec<TcpStream>> {
    // Connect concurrently: on a slow link, connecting one by one would take longer than the measurement.
    let sockets: Vec<_> = (0..schedule.connections)
        .map(|_| thread::spawn(move || open(entry)))
        .collect();
    sockets.into_iter().map(joined).collect()
}

fn run_threads(sockets: Vec<TcpStream>, schedule: Schedule) -> anyhow::Result<Latencies> {
    let begin = Instant::now() + LEAD;
    let threads: Vec<_> = (0..)
        .zip(sockets)
        .map(|(index, socket)| {
            // Distribute the connections evenly over the interval, so that their requests do not collide.
            let offset = schedule.interval * index / schedule.connections;
            thread::spawn(move || requests(socket, begin + offset, schedule))
        })
        .collect();
    let mut all = Latencies::new()?;
    for thread in threads {
        all.add(&joined(thread)?)?;
    }
    ensure!(all.count() > 0, "the schedule has no requests");
    Ok(all)
}

fn joined<T>(thread: JoinHandle<anyhow::Result<T>>) -> anyhow::Result<T> {
    thread
        .join()
        .map_err(|_| anyhow::anyhow!("a thread panicked"))?
}

fn open(entry: SocketAddr) -> anyhow::Result<TcpStream> {
    let mut socket = TcpStream::connect_timeout(&entry, PATIENCE)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(PATIENCE))?;
    socket.write_all(&[Mode::Echo as u8])?;
    socket.read_exact(&mut [0])?;
    Ok(socket)
}

fn requests(
    mut socket: TcpStream,
    first: Instant,
    schedule: Schedule,
) -> anyhow::Result<Latencies> {
    // Wake up on time, instead of up to 50 µs late.
    prctl::set_timerslack(1)?;
    let mut latencies = Latencies::new()?;
    let mut message = [0x11; MESSAGE_BYTES];
    let end = first + schedule.time;
    let mut due = first;
    while due < end {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        if Instant::now() < end + OVERTIME {
            socket.write_all(&message)?;
            socket.read_exact(&mut message).context("no response")?;
        }
        // For a request that was not sent, this is the minimum latency.
        let latency = Instant::now().saturating_duration_since(due);
        latencies.record(latency)?;
        due += schedule.interval;
    }
    Ok(latencies)
}
