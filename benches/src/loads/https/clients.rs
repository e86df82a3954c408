//! HTTP/1.1 clients in this process. Each has one connection, and requests the sites in turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Case, Served};
use crate::subjects::fronts::{PATH, RunningFront, site_name};

/// The number of concurrent handshakes.
const AT_ONCE: usize = 64;

/// The number of responses after which a client is warm.
const WARM_RESPONSES: usize = 3;

/// The timeout for each step of the start, and for the last responses.
const PATIENCE: Duration = Duration::from_secs(120);

/// Clients that send requests until they are stopped.
#[derive(Debug)]
pub(crate) struct Clients {
    tasks: JoinSet<anyhow::Result<()>>,
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    responses: AtomicU64,
    warm_clients: AtomicUsize,
    is_stopped: AtomicBool,
}

impl Clients {
    /// Starts a client for each concurrent request of the case, and waits until all are warm.
    pub(crate) async fn start(front: &RunningFront, case: &Case) -> anyhow::Result<Self> {
        let connected = timeout(PATIENCE, connect_all(front, case)).await;
        let connected = connected.context("the handshakes took too long")??;
        let connected = timeout(PATIENCE, request_at_once(connected, case)).await;
        let connected = connected.context("the first responses took too long")??;
        let mut clients = Self {
            tasks: JoinSet::new(),
            progress: Arc::default(),
        };
        let count = connected.len();
        for (number, client) in connected.into_iter().enumerate() {
            let first_site = number * case.sites / count;
            clients
                .tasks
                .spawn(client.run(*case, first_site, clients.progress.clone()));
        }
        let started = Instant::now();
        loop {
            if let Some(ended) = clients.tasks.try_join_next() {
                ended??;
            }
            let warm = clients.progress.warm_clients.load(Ordering::Relaxed);
            if warm == count {
                return Ok(clients);
            }
            ensure!(
                started.elapsed() < PATIENCE,
                "only {warm} of {count} clients received {WARM_RESPONSES} responses in {PATIENCE:?}"
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Counts the responses for `time`, and stops the clients.
    pub(super) async fn measure(
        self,
        front: &RunningFront,
        time: Duration,
    ) -> anyhow::Result<Served> {
        let responses = || self.progress.responses.load(Ordering::Relaxed);
        let (before, began) = (responses(), Instant::now());
        let cpu = front.cpu_during(time).await?;
        let per_s = (responses() - before) as f64 / began.elapsed().as_secs_f64();
        self.stop().await?;
        ensure!(per_s > 0.0, "no response arrived");
        Ok(Served { per_s, cpu })
    }

    /// Waits for the outstanding responses. Returns an error if any request has failed.
    pub(super) async fn stop(mut self) -> anyhow::Result<()> {
        self.progress.is_stopped.store(true, Ordering::Relaxed);
        let joined = timeout(PATIENCE, async {
            while let Some(ended) = self.tasks.join_next().await {
                ended??;
            }
            Ok(())
        });
        joined.await.context("a request received no response")?
    }
}

/// Connects all clients before the load begins, because it would delay their handshakes.
async fn connect_all(front: &RunningFront, case: &Case) -> anyhow::Result<Vec<Client>> {
    let slots = Arc::new(Semaphore::new(AT_ONCE));
    let mut tasks = JoinSet::new();
    for _ in 0..case.concurrency() {
        let slot = slots.clone().acquire_owned().await?;
        let connecting = Client::connect(front, *case);
        tasks.spawn(async move {
            let _slot = slot;
            connecting.await
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Makes the front open a connection to its target for each client. Under load, that would take many times as long.
async fn request_at_once(clients: Vec<Client>, case: &Case) -> anyhow::Result<Vec<Client>> {
    let (mut tasks, body_bytes) = (JoinSet::new(), case.body_bytes());
    for mut client in clients {
        tasks.spawn(async move { client.get(0, body_bytes).await.map(|()| client) });
    }
    tasks.join_all().await.into_iter().collect()
}

/// One connection.
#[derive(Debug)]
pub(crate) struct Client {
    sender: SendRequest<Empty<Bytes>>,
    _driver: JoinSet<hyper::Result<()>>,
}

impl Client {
    /// Connects, and requests the first site once.
    pub(crate) fn connect(
        front: &RunningFront,
        case: Case,
    ) -> impl Future<Output = anyhow::Result<Self>> + use<> {
        let (entry, tls) = (front.entry, front.tls.clone());
        async move {
            let socket = TcpStream::connect(entry).await?;
            socket.set_nodelay(true)?;
            let socket = tls.connect(site_name(0).try_into()?, socket).await?;
            let (sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
            let mut driver = JoinSet::new();
            driver.spawn(connection);
            let mut client = Self {
                sender,
                _driver: driver,
            };
            client.get(0, case.body_bytes()).await?;
            Ok(client)
        }
    }

    async fn run(
        mut self,
        case: Case,
        first_site: usize,
        progress: Arc<Progress>,
    ) -> anyhow::Result<()> {
        let mut responses = 0;
        while !progress.is_stopped.load(Ordering::Relaxed) {
            self.get((first_site + responses) % case.sites, case.body_bytes())
                .await?;
            responses += 1;
            progress.responses.fetch_add(1, Ordering::Relaxed);
            if responses == WARM_RESPONSES {
                progress.warm_clients.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// Requests the file of a case, which must have this size.
    pub(super) async fn get(&mut self, site: usize, body_bytes: usize) -> anyhow::Result<()> {
        let mut bytes = 0;
        self.fetch(site, PATH, |piece| bytes += piece).await?;
        ensure!(
            bytes == body_bytes,
            "a response has {bytes} bytes instead of {body_bytes}"
        );
        Ok(())
    }

    /// Requests a file, and reports the size of each piece of its body to `count`.
    pub(super) async fn fetch(
        &mut self,
        site: usize,
        path: &str,
        mut count: impl FnMut(usize),
    ) -> anyhow::Result<()> {
        let request = Request::get(path).header(header::HOST, site_name(site));
        self.sender.ready().await?;
        let response = self
            .sender
            .send_request(request.body(Empty::new())?)
            .await?;
        let status = response.status();
        ensure!(status.is_success(), "a response has the status {status}");
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            count(frame?.data_ref().map_or(0, Bytes::len));
        }
        Ok(())
    }
}
