//! Holds a dial while a starting proxy does not know the agents of its peers yet.
//!
//! Such a proxy is not ready. But visitors still reach it through DNS, or through a load balancer without health checks.

use std::time::Duration;

use tokio::time::Instant;

use crate::router::Router;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

impl Router {
    /// Whether the proxy has started, and still waits for its peers. A superseded one does not count.
    pub(in crate::router) fn is_joining(&self) -> bool {
        !self.lifecycle.is_joined()
            && self.lifecycle.started.elapsed() < self.settings.config().join_deadline
    }

    /// Completes when an agent `is_known`, or the proxy has joined. Leaves half of the dial's `deadline`.
    pub(in crate::router) async fn wait_for_join(
        &self,
        deadline: Duration,
        is_known: impl Fn() -> bool,
    ) {
        let until = Instant::now() + deadline / 2;
        while self.is_joining() && !is_known() && Instant::now() < until {
            tokio::time::sleep_until(until.min(Instant::now() + CHECK_INTERVAL)).await;
        }
    }
}
