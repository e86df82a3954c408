//! Streams that transfer as much as possible.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tokio::task::JoinSet;

use super::open;
use crate::process::cpu_of;
use crate::service::{Counters, Mode, receive, send};

/// The direction of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// From the service to the user.
    Down,
    /// From the user to the service.
    Up,
}

/// The result of a transfer.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Moved {
    pub(crate) bytes: u64,
    pub(crate) time: Duration,
    /// The CPU time of the tunnel's processes.
    pub(crate) cpu: Duration,
}

impl Moved {
    pub(crate) fn gbit_per_s(&self) -> f64 {
        self.bytes as f64 * 8e-9 / self.time.as_secs_f64()
    }

    pub(crate) fn cpu_s_per_gib(&self) -> f64 {
        self.cpu.as_secs_f64() * f64::from(1 << 30) / self.bytes as f64
    }
}

/// Bulk streams, which run until they are dropped.
#[derive(Debug)]
pub(crate) struct Bulk<'a> {
    direction: Direction,
    tasks: JoinSet<std::io::Result<()>>,
    here: Arc<AtomicU64>,
    service: &'a Counters,
}

impl<'a> Bulk<'a> {
    pub(crate) async fn start(
        entry: SocketAddr,
        direction: Direction,
        streams: usize,
        service: &'a Counters,
    ) -> anyhow::Result<Self> {
        Self::start_at(vec![entry; streams], direction, service).await
    }

    /// Starts one stream at each entry.
    pub(crate) async fn start_at(
        entries: Vec<SocketAddr>,
        direction: Direction,
        service: &'a Counters,
    ) -> anyhow::Result<Self> {
        let mut tasks = JoinSet::new();
        let here = Arc::new(AtomicU64::new(0));
        for entry in entries {
            let mode = match direction {
                Direction::Down => Mode::Download,
                Direction::Up => Mode::Upload,
            };
            let mut socket = open(entry, mode).await?;
            // Data in transit at the end of the stream can be discarded.
            socket.set_zero_linger()?;
            let here = here.clone();
            tasks.spawn(async move {
                match direction {
                    Direction::Down => receive(&mut socket, &here).await,
                    Direction::Up => send(&mut socket, &here).await,
                }
            });
        }
        Ok(Self {
            direction,
            tasks,
            here,
            service,
        })
    }

    /// The number of bytes received so far.
    fn arrived(&self) -> u64 {
        match self.direction {
            Direction::Down => &self.here,
            Direction::Up => &self.service.received,
        }
        .load(Ordering::Relaxed)
    }

    /// Measures the transfer while `meanwhile` runs.
    pub(crate) async fn during<T>(
        &mut self,
        pids: &[u32],
        meanwhile: impl Future<Output = T>,
    ) -> anyhow::Result<(Moved, T)> {
        let (bytes, cpu, began) = (self.arrived(), cpu_of(pids)?, Instant::now());
        let result = meanwhile.await;
        let moved = Moved {
            bytes: self.arrived() - bytes,
            time: began.elapsed(),
            cpu: cpu_of(pids)?.saturating_sub(cpu),
        };
        if let Some(ended) = self.tasks.try_join_next() {
            ended?.context("a bulk stream has failed")?;
            bail!("a bulk stream has ended");
        }
        ensure!(moved.bytes > 0, "no byte arrived");
        Ok((moved, result))
    }

    /// Closes all streams, and waits until the service has closed them too.
    pub(crate) async fn end(mut self) {
        self.tasks.shutdown().await;
        self.service.drained().await;
    }
}
