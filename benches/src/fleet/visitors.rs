//! A steady load of HTTP requests to all agents of a fleet, through a load balancer.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_harness::http;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};

use super::deployment::Deployment;
use crate::subjects::agents::agent_name;

/// The time between two requests: 100 a second.
const PACE: Duration = Duration::from_millis(10);

/// A request without a response in this time has failed.
const PATIENCE: Duration = Duration::from_secs(30);

/// The step between the numbers of the agents of two successive requests, so that a few seconds cover the whole fleet.
/// It is a prime, so that no agent is left out.
const STRIDE: usize = 7_919;

/// The running load. Dropping it ends the load.
#[derive(Debug)]
pub(super) struct Visitors {
    stop: oneshot::Sender<()>,
    task: JoinSet<Visits>,
}

/// What the visitors have experienced.
#[derive(Debug, Default)]
pub(super) struct Visits {
    pub(super) count: usize,
    pub(super) failed: usize,
    /// When the last failed request began.
    pub(super) last_failure: Option<Instant>,
    /// The longest wait of a successful request. A request at a proxy that has failed silently waits until it gives up.
    pub(super) longest_wait: Duration,
}

#[derive(Debug)]
struct Visit {
    began: Instant,
    wait: Duration,
    has_failed: bool,
}

impl Visitors {
    pub(super) fn start(deployment: &Deployment) -> Self {
        let (stop, stopped) = oneshot::channel();
        let mut task = JoinSet::new();
        task.spawn(visit_all(
            deployment.balancer(),
            deployment.agent_count,
            deployment.target,
            stopped,
        ));
        Self { stop, task }
    }

    /// Sends no further requests, and waits for the responses.
    pub(super) async fn stop(mut self) -> anyhow::Result<Visits> {
        drop(self.stop);
        Ok(self.task.join_next().await.transpose()?.unwrap_or_default())
    }
}

async fn visit_all(
    balancer: watch::Receiver<Vec<SocketAddr>>,
    agent_count: usize,
    target: SocketAddr,
    mut stopped: oneshot::Receiver<()>,
) -> Visits {
    let mut requests = JoinSet::new();
    let mut ticks = interval(PACE);
    for number in 0_usize.. {
        tokio::select! {
            _ = ticks.tick() => {}
            _ = &mut stopped => break,
        }
        // While no proxy is ready, a request would show nothing about the mesh.
        let ready = balancer.borrow().clone();
        let Some(index) = number.checked_rem(ready.len()) else {
            continue;
        };
        let agent = agent_name(number * STRIDE % agent_count);
        requests.spawn(visit(
            ready[index],
            format!("/client/{agent}/http/{target}/"),
        ));
    }

    let mut visits = Visits::default();
    for visit in requests.join_all().await {
        visits.count += 1;
        if visit.has_failed {
            visits.failed += 1;
            visits.last_failure = visits.last_failure.max(Some(visit.began));
        } else {
            visits.longest_wait = visits.longest_wait.max(visit.wait);
        }
    }
    visits
}

/// Sends one request on a new connection.
async fn visit(proxy: SocketAddr, path: String) -> Visit {
    let began = Instant::now();
    let response = timeout(PATIENCE, http::get(proxy, &path)).await;
    Visit {
        began,
        wait: began.elapsed(),
        has_failed: !matches!(response, Ok(Ok(response)) if response.status == 200),
    }
}
