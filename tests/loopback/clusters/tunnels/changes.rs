//! Concurrent changes of one tunnel.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use http::Request;
use mesh_harness::fleet::{Node, any_port, proxy_config};
use mesh_harness::http::{Answer, Client};
use mesh_harness::pki::Pki;
use mesh_harness::{Result, http as client};
use node::admin_api::{TunnelChange, TunnelRequest, Tunnels};
use node::config::{AdminConfig, AdminListen, IngressAuth};
use node::store::StoreUrl;
use tempfile::TempDir;
use tokio::task::JoinSet;

/// A proxy with a store in a file, and its admin listener.
struct StoreApi {
    proxy: Node,
    admin: SocketAddr,
    _dir: TempDir,
}

impl StoreApi {
    async fn start() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let pki = Pki::new("a.example.com")?;
        let mut config = proxy_config(&pki, "proxy-1")?;
        config.store = Some(StoreUrl::Redb(dir.path().join("store.redb")));
        config.common.admin = Some(AdminConfig {
            listen: AdminListen::Tcp(any_port()),
            auth: IngressAuth::Open,
        });
        let proxy = Node::proxy(config).await?;
        let admin = proxy.0.admin_addr().context("no admin listener")?;
        Ok(Self {
            proxy,
            admin,
            _dir: dir,
        })
    }

    /// Sends all requests at the same time, and returns the answers in any order.
    async fn upserts(&self, requests: Vec<TunnelRequest>) -> Result<Vec<Answer>> {
        let mut tasks = JoinSet::new();
        for request in requests {
            tasks.spawn(upsert(self.admin, request));
        }
        let answers = tasks.join_all().await;
        answers.into_iter().collect()
    }

    async fn list(&self) -> Result<Tunnels> {
        let answer = client::get(self.admin, "/api/v1/tunnels").await?;
        Ok(serde_json::from_slice(&answer.body)?)
    }
}

async fn upsert(admin: SocketAddr, request: TunnelRequest) -> Result<Answer> {
    let body = serde_json::to_vec(&request)?;
    let request = Request::put("/api/v1/tunnels/b.example.com")
        .header("Host", "localhost")
        .header("Content-Type", "application/json")
        .body(http_body_util::Full::new(body.into()))?;
    Client::connect(admin).await?.ask(request).await
}

fn request(number: usize, revision: Option<u64>) -> TunnelRequest {
    TunnelRequest {
        addresses: vec![format!("127.0.0.{number}")],
        revision,
        ..TunnelRequest::default()
    }
}

fn changes(answers: &[Answer]) -> Result<Vec<TunnelChange>> {
    let done = answers.iter().filter(|answer| answer.status == 200);
    done.map(|answer| Ok(serde_json::from_slice(&answer.body)?))
        .collect()
}

/// Each change replaces another revision, and each request that came too late gets an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_upsert_is_lost_silently() -> Result {
    let site = StoreApi::start().await?;
    let mut conflicts = 0;
    let mut replaced = BTreeSet::new();
    // On a busy machine, the proxy may answer the requests of many rounds one after the other.
    for round in 0..500 {
        if round >= 10 && conflicts > 0 {
            break;
        }
        let requests = (1..=20).map(|number| request(number, None)).collect();
        let answers = site.upserts(requests).await?;
        let done = changes(&answers)?;
        ensure!(!done.is_empty(), "no request succeeded");
        for answer in answers.iter().filter(|answer| answer.status != 200) {
            ensure!(
                answer.status == 409 && answer.text().contains("another client has just changed"),
                "round {round}: {} {}",
                answer.status,
                answer.text()
            );
            conflicts += 1;
        }
        for change in &done {
            let before = change.before.as_ref().map_or(0, |before| before.revision);
            ensure!(
                replaced.insert(before),
                "two changes replaced revision {before}: {change:?}"
            );
        }
        // The last change is the one that is stored.
        let last = done.iter().filter_map(|change| change.after.as_ref());
        let last = last.max_by_key(|after| after.revision).context("one")?;
        let list = site.list().await?;
        ensure!(list.tunnels.len() == 1 && list.tunnels[0].revision == last.revision);
        ensure!(list.tunnels[0].addresses == last.addresses);
    }
    ensure!(conflicts > 0, "the requests were not concurrent");
    site.proxy.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_updates_have_one_winner() -> Result {
    let site = StoreApi::start().await?;
    let mut expected = 0;
    for round in 0..10 {
        let requests = (1..=8)
            .map(|number| request(number, Some(expected)))
            .collect();
        let answers = site.upserts(requests).await?;
        let done = changes(&answers)?;
        ensure!(done.len() == 1, "round {round}: {done:?}");
        ensure!(answers.iter().filter(|answer| answer.status == 409).count() == 7);
        expected = done[0]
            .after
            .as_ref()
            .context("the tunnel is missing")?
            .revision;
    }
    // A deletion can also expect a revision.
    let ask = async |query: &str| {
        let request = Request::delete(format!("/api/v1/tunnels/b.example.com{query}"))
            .header("Host", "localhost")
            .body(http_body_util::Full::default())?;
        let answer = Client::connect(site.admin).await?.ask(request).await?;
        anyhow::Ok(answer.status)
    };
    ensure!(ask("?revision=1").await? == 409);
    ensure!(ask("?revison=1").await? == 400);
    ensure!(ask("?revision=").await? == 400);
    ensure!(ask(&format!("?revision={expected}")).await? == 200);
    ensure!(ask("").await? == 404);
    Ok(())
}

/// Concurrent requests with equal content all renew the tunnel.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_renewals_all_succeed() -> Result {
    let site = StoreApi::start().await?;
    for round in 0..10 {
        let mut wanted = request(7, None);
        wanted.ttl_seconds = Some(600.0);
        let answers = site.upserts(vec![wanted; 8]).await?;
        let created = changes(&answers)?
            .iter()
            .filter(|change| change.what == "created")
            .count();
        ensure!(
            created == usize::from(round == 0),
            "round {round}: {created}"
        );
        for answer in &answers {
            ensure!(answer.status == 200, "{} {}", answer.status, answer.text());
        }
    }
    Ok(())
}
