//! Proxies are replaced under load, and one is killed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use mesh_harness::{Result, depth, http, probe, web};
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinSet;

use mesh_harness::processes::Fleet;

const AGENTS: usize = 8;

/// The size of a download that takes two seconds: longer than `drain_notice`, and much less than `drain_deadline`.
const DOWNLOAD_BYTES: usize = 20 * (16 << 10);

/// The size of a download that takes six seconds, and so still runs when the test has killed a proxy.
const LONG_DOWNLOAD_BYTES: usize = 3 * DOWNLOAD_BYTES;

/// The numbers of requests and downloads, and the failures.
#[derive(Default)]
struct Tally {
    over: AtomicBool,
    requests: AtomicUsize,
    downloads: AtomicUsize,
    failed: Mutex<Vec<String>>,
}

impl Tally {
    fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    fn failures(&self) -> MutexGuard<'_, Vec<String>> {
        self.failed.lock()
    }

    fn fail(&self, what: String) {
        self.failures().push(what);
    }
}

/// A proxy, as a load balancer sees it.
#[derive(Clone, Copy)]
struct Backend {
    http: SocketAddr,
    admin: SocketAddr,
}

fn backends(fleet: &Fleet) -> Vec<Backend> {
    fleet
        .proxies
        .iter()
        .map(|proxy| Backend {
            http: proxy.http,
            admin: proxy.admin,
        })
        .collect()
}

impl Backend {
    async fn is_ready(&self) -> bool {
        http::get(self.admin, "/readyz")
            .await
            .is_ok_and(|answer| answer.status == 200)
    }

    /// Downloads `bytes` bytes; returns the error, or `None` if all arrived.
    async fn get(
        &self,
        agent: usize,
        target: SocketAddr,
        how: &str,
        bytes: usize,
    ) -> Option<String> {
        let path = format!("/client/a{agent}/http/{target}/{how}/{bytes}");
        let why = match http::get(self.http, &path).await {
            Ok(answer) if answer.status == 200 && answer.body.len() == bytes => return None,
            Ok(answer) => format!("{} {}", answer.status, answer.text()),
            Err(error) => format!("{error:#}"),
        };
        Some(format!("{how} of a{agent} through {}: {why}", self.http))
    }

    /// Sends short requests to all agents, one by one.
    async fn short_requests(self, target: SocketAddr, tally: Arc<Tally>) {
        while !tally.is_over() {
            for agent in 1..=AGENTS {
                // Checked before each request, because a round can take longer than the proxy's drain notice.
                if !self.is_ready().await {
                    break;
                }
                tally.requests.fetch_add(1, Ordering::AcqRel);
                if let Some(failure) = self.get(agent, target, "source", 1000).await {
                    tally.fail(failure);
                }
                // Without a pause, these requests keep all cores busy.
                tokio::time::sleep(Duration::from_millis(depth(20, 0))).await;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Starts one long download each second.
    async fn downloads(self, target: SocketAddr, tally: Arc<Tally>) {
        let mut running = JoinSet::new();
        for agent in (1..=AGENTS).cycle() {
            if tally.is_over() {
                break;
            }
            if self.is_ready().await {
                let tally = tally.clone();
                running.spawn(async move {
                    let outcome = self.get(agent, target, "slow", DOWNLOAD_BYTES).await;
                    tally.downloads.fetch_add(1, Ordering::AcqRel);
                    if let Some(failure) = outcome {
                        tally.fail(failure);
                    }
                });
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        running.join_all().await;
    }
}

/// Waits until each proxy has at most one connection of each agent, and the proxy `newest` has the half of the agents
/// that want every proxy.
///
/// A single count may be higher. If a busy host pauses a proxy for a second, its agents look for another path. They may
/// reach a proxy that they already have, and then close that connection again.
async fn until_no_agent_has_two_connections(fleet: &Fleet, newest: usize) -> Result {
    for (index, backend) in backends(fleet).into_iter().enumerate() {
        let least = if index == newest { AGENTS / 2 } else { 0 };
        probe::eventually("one connection of each agent", || async {
            let answer = http::get(backend.admin, "/metrics").await?;
            let count = probe::Metrics::parse(&answer.text())?.get("mesh_proxy_agents")?;
            ensure!(
                (least as f64..=AGENTS as f64).contains(&count),
                "a proxy has {count} connections of {AGENTS} agents"
            );
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Replaces each of three proxies by one of a new generation, under short requests and long downloads. Like a
/// balancer that checks `/readyz`, the clients use only ready proxies. No request fails, and no agent keeps more than one
/// connection to a proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_loses_nothing() -> Result {
    let mut fleet = Fleet::new(3, AGENTS)?;
    let drain = "drain_notice = \"1s\"\ndrain_deadline = \"30s\"\n";
    for index in 0..3 {
        fleet.start_proxy(index, 1, drain)?;
    }
    for number in 1..=AGENTS {
        fleet.start_agent(number, &[0, 1, 2], if number % 2 == 0 { 0 } else { 1 })?;
    }
    for index in 0..3 {
        fleet.until_ok(index)?;
    }
    let target = web::start().await?;
    let tally = Arc::new(Tally::default());
    let mut load = JoinSet::new();
    for backend in backends(&fleet) {
        load.spawn(backend.short_requests(target.addr, tally.clone()));
        load.spawn(backend.downloads(target.addr, tally.clone()));
    }
    let upgrades: usize = depth(1, 2);
    for generation in (2..).take(upgrades) {
        for index in 0..3 {
            let before = tally.requests.load(Ordering::Acquire);
            probe::until("requests to all agents", || {
                tally.requests.load(Ordering::Acquire) >= before + 3 * AGENTS
            })
            .await?;
            let url = fleet.proxies[index].url();
            fleet.exits(&["drain", "--wait", "--admin", &url], 0)?;
            let mut process = fleet.proxies[index]
                .process
                .take()
                .context("the process is not running")?;
            ensure!(process.wait()?.code() == Some(0), "{}", process.log());
            fleet.start_proxy(index, generation, drain)?;
            fleet.until_status(index, &|status| status.contains(" is serving"))?;
            until_no_agent_has_two_connections(&fleet, index).await?;
        }
    }
    tally.over.store(true, Ordering::Release);
    load.join_all().await;
    let requests = tally.requests.load(Ordering::Acquire);
    let downloads = tally.downloads.load(Ordering::Acquire);
    let failed = tally.failures().clone();
    ensure!(
        failed.is_empty(),
        "{} of {requests} requests and {downloads} downloads failed: {failed:#?}",
        failed.len()
    );
    ensure!(downloads >= 3 * upgrades, "only {downloads} downloads");
    Ok(())
}

/// A download that was running when a proxy was killed.
struct Download {
    what: &'static str,
    /// Whether the download must complete.
    survives: bool,
    outcome: hyper::Result<usize>,
}

/// A killed proxy breaks only the streams through it. The other proxies continue to serve their own agents, and reach
/// the remaining ones within the idle timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_proxy_breaks_only_its_own_streams() -> Result {
    let mut fleet = Fleet::new(3, 2)?;
    for index in 0..3 {
        fleet.start_proxy(index, 1, "")?;
    }
    fleet.start_agent(1, &[0, 1, 2], 0)?;
    fleet.start_agent(2, &[0], 1)?;
    for index in 0..3 {
        fleet.until_ok(index)?;
    }
    for index in [1, 2] {
        fleet.until_status(index, &|status| status.contains("agents 1 in 1 sessions"))?;
    }
    let target = web::start().await?;
    let backends = backends(&fleet);
    let mut downloads = JoinSet::new();
    for (what, through, agent, survives) in [
        ("a survivor's own agent", 1, 1, true),
        ("another survivor's own agent", 2, 1, true),
        ("through the killed one", 0, 1, false),
        ("through the killed one, an agent of its own", 0, 2, false),
        (
            "through a survivor, an agent of the killed one",
            1,
            2,
            false,
        ),
    ] {
        // Waits for the head of the response. Before that, a surviving proxy would repeat the request.
        let path = format!(
            "/client/a{agent}/http/{}/slow/{LONG_DOWNLOAD_BYTES}",
            target.addr
        );
        let mut client = http::Client::connect(backends[through].http).await?;
        let response = client
            .send(Request::get(path).body(Full::default())?)
            .await?;
        ensure!(response.status() == 200, "{what}: {response:?}");
        downloads.spawn(async move {
            let body = response.into_body().collect().await;
            drop(client);
            Download {
                what,
                survives,
                outcome: body.map(|body| body.to_bytes().len()),
            }
        });
    }
    let mut killed = fleet.proxies[0]
        .process
        .take()
        .context("the process is not running")?;
    killed.signal("KILL")?;
    killed.wait()?;
    // Agents of the remaining proxies.
    for backend in &backends[1..] {
        let failure = backend.get(1, target.addr, "source", 1000).await;
        ensure!(failure.is_none(), "{failure:?}");
    }
    // This agent was connected only to the killed proxy. It connects to another one from the list that it received.
    probe::eventually("the other agent is reached", || async {
        match backends[1].get(2, target.addr, "source", 1000).await {
            None => Ok(()),
            // Until then, each refusal has a reason.
            Some(failure) => {
                ensure!(
                    failure.contains(": 502 ") || failure.contains(": 504 "),
                    "{failure}"
                );
                bail!("{failure}")
            }
        }
    })
    .await?;
    while let Some(download) = downloads.join_next().await {
        let Download {
            what,
            survives,
            outcome,
        } = download?;
        let expected = survives.then_some(&LONG_DOWNLOAD_BYTES);
        ensure!(outcome.as_ref().ok() == expected, "{what}: {outcome:?}");
    }
    // The client got a broken connection. The access log of the proxy that served it contains the reason.
    let log = fleet.proxies[1]
        .process
        .as_ref()
        .context("the process is not running")?
        .log();
    // `proxy.peers` also contains the proxy itself, which is not an error.
    ensure!(!log.contains("this proxy itself"), "{log}");
    let why = log.lines().find(|line| {
        line.contains("kind=\"http\"") && line.contains("agent=\"a2\"") && line.contains("/slow/")
    });
    ensure!(
        why.is_some_and(|line| line.contains("=\"lost\"")),
        "{why:?} in {log}"
    );
    Ok(())
}
