//! Requests on every path through the fleet, as from clients behind a load balancer.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use http::Request;
use http_body_util::Full;
use mesh_harness::http::Client;
use mesh_harness::probe::{PATIENCE, eventually, until};
use mesh_harness::services::pattern;
use mesh_harness::{Result, web};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::fleet::{MixedVersions, Proxy, TOKEN};

const BODY_BYTES: usize = 8000;
const PAUSE: Duration = Duration::from_millis(200);

/// A way to the target.
struct Route {
    name: String,
    /// The proxy that the client connects to, if it is one of those that are replaced.
    proxy: Option<&'static str>,
    server: SocketAddr,
    prefix: String,
}

impl Route {
    fn all(fleet: &MixedVersions) -> Vec<Self> {
        let target = fleet.target;
        let mut routes = vec![Self {
            name: "the tunnel".into(),
            proxy: None,
            server: fleet.far.http,
            prefix: format!("/client/example.com/http/{target}"),
        }];
        routes.extend(fleet.forwards.iter().map(|(version, (server, _))| Self {
            name: format!("the forward of {version:?}"),
            proxy: None,
            server: *server,
            prefix: String::new(),
        }));
        for proxy in fleet.proxies {
            for (name, server, prefix) in [
                ("a1", proxy.http, format!("/client/a1/http/{target}")),
                ("a2", proxy.http, "/client/a2/http/service:web".into()),
                ("the tcp ingress", proxy.tcp, String::new()),
            ] {
                routes.push(Self {
                    name: format!("{name} at {}", proxy.name),
                    proxy: Some(proxy.name),
                    server,
                    prefix,
                });
            }
        }
        routes
    }

    async fn upload(&self) -> Result {
        let request = Request::post(format!("{}/sink", self.prefix))
            .header("x-mesh-token", TOKEN)
            .body(Full::from(pattern(0, BODY_BYTES)))?;
        let exchange = async { Client::connect(self.server).await?.ask(request).await };
        let answer = tokio::time::timeout(PATIENCE, exchange).await??;
        let digest = web::digest(BODY_BYTES as u64);
        ensure!(
            answer.status == 200 && answer.text().contains(&digest),
            "{} {}",
            answer.status,
            answer.text()
        );
        Ok(())
    }
}

#[derive(Default)]
struct Progress {
    /// The proxy that the balancer does not use.
    excluded: Option<&'static str>,
    /// The number of requests that each route has completed or left out.
    turns: Vec<usize>,
    failures: Vec<String>,
}

/// Sends requests until it is dropped.
pub(super) struct Load {
    progress: Arc<Mutex<Progress>>,
    _clients: JoinSet<()>,
}

impl Load {
    /// Starts a client for each route, once all routes work.
    pub(super) async fn start(fleet: &MixedVersions) -> Result<Self> {
        let routes = Route::all(fleet);
        for route in &routes {
            eventually(&route.name, || route.upload()).await?;
        }
        let progress = Arc::new(Mutex::new(Progress {
            turns: vec![0; routes.len()],
            ..Progress::default()
        }));
        let mut clients = JoinSet::new();
        for (index, route) in routes.into_iter().enumerate() {
            clients.spawn(send(index, route, progress.clone()));
        }
        Ok(Self {
            progress,
            _clients: clients,
        })
    }

    /// Takes a proxy out of the balancer, and waits until no request to it is left.
    pub(super) async fn exclude(&self, proxy: Proxy) -> Result {
        self.progress.lock().excluded = Some(proxy.name);
        self.check().await
    }

    pub(super) fn include_all(&self) {
        self.progress.lock().excluded = None;
    }

    /// Waits for further requests on each route. Fails if any request has failed so far.
    pub(super) async fn check(&self) -> Result {
        let before = self.progress.lock().turns.clone();
        until("each route has had five more turns", || {
            let progress = self.progress.lock();
            std::iter::zip(&progress.turns, &before).all(|(now, before)| *now >= before + 5)
        })
        .await
        .with_context(|| format!("{:#?}", self.progress.lock().failures))?;
        let failures = &self.progress.lock().failures;
        ensure!(failures.is_empty(), "requests failed: {failures:#?}");
        Ok(())
    }
}

async fn send(index: usize, route: Route, progress: Arc<Mutex<Progress>>) {
    loop {
        let excluded = progress.lock().excluded;
        if (route.proxy.is_none() || route.proxy != excluded)
            && let Err(error) = route.upload().await
        {
            progress
                .lock()
                .failures
                .push(format!("{}: {error:#}", route.name));
        }
        progress.lock().turns[index] += 1;
        tokio::time::sleep(PAUSE).await;
    }
}
