//! Clients that download one file again and again, and small requests beside them.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Case;
use super::clients::Client;
use crate::loads::latency::Latencies;
use crate::subjects::fronts::RunningFront;

/// The case with which a front must be started for these loads. Its file serves the small requests.
pub(crate) const SMALL: Case = Case::own("small", 1, 1);

/// The path of the downloaded file.
const PATH: &str = "/download";

/// The time between a response and the next small request.
const PAUSE: Duration = Duration::from_millis(3);

/// The timeout for a handshake, and for a small request.
const PATIENCE: Duration = Duration::from_secs(20);

/// Downloads that run until they are dropped.
#[derive(Debug)]
pub(crate) struct Downloads {
    tasks: JoinSet<anyhow::Result<()>>,
    received: Arc<AtomicU64>,
}

impl Downloads {
    /// Gives the front's target a file of this size. Call it once, before [`Self::start`].
    pub(crate) fn prepare(front: &RunningFront, bytes: usize) -> anyhow::Result<()> {
        Ok(fs::write(front.file(PATH), vec![b'x'; bytes])?)
    }

    pub(crate) async fn start(front: &RunningFront, clients: usize) -> anyhow::Result<Self> {
        let connecting: JoinSet<_> = (0..clients)
            .map(|_| Client::connect(front, SMALL))
            .collect();
        let connected = timeout(PATIENCE, connecting.join_all()).await;
        let received = Arc::new(AtomicU64::new(0));
        let mut tasks = JoinSet::new();
        for client in connected.context("the handshakes took too long")? {
            tasks.spawn(download(client?, received.clone()));
        }
        Ok(Self { tasks, received })
    }

    /// The bytes of all bodies so far. Returns an error if a request has failed.
    pub(crate) fn received(&mut self) -> anyhow::Result<u64> {
        if let Some(ended) = self.tasks.try_join_next() {
            ended?.context("a download has failed")?;
        }
        Ok(self.received.load(Ordering::Relaxed))
    }
}

/// Sends small requests on one connection, one after the other, for `time`.
pub(crate) async fn small_requests(
    front: &RunningFront,
    time: Duration,
) -> anyhow::Result<Latencies> {
    let requests = async {
        let mut client = Client::connect(front, SMALL).await?;
        let mut latencies = Latencies::new()?;
        let end = Instant::now() + time;
        while Instant::now() < end {
            tokio::time::sleep(PAUSE).await;
            let sent = Instant::now();
            client.get(0, SMALL.body_bytes()).await?;
            latencies.record(sent.elapsed())?;
        }
        Ok(latencies)
    };
    let finished = timeout(time + PATIENCE, requests).await;
    finished.context("a small request received no response")?
}

async fn download(mut client: Client, received: Arc<AtomicU64>) -> anyhow::Result<()> {
    let count = |bytes: usize| {
        received.fetch_add(bytes as u64, Ordering::Relaxed);
    };
    loop {
        client.fetch(0, PATH, count).await?;
    }
}
