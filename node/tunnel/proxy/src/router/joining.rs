//! Holds a dial while a starting proxy does not know the agents of its peers yet.
//!
//! Such a proxy is *joining*, and reports that it is not ready. But visitors still reach it through DNS, or through a
//! load balancer without health checks, and their dials would fail although the agent is connected to a peer. The
//! search for an agent and the choice among several agents therefore both wait here first.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::context::lifecycle::Lifecycle;
use crate::context::settings::ProxySettings;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Lets dials wait for the first join of this proxy.
#[derive(Debug, Clone)]
pub(super) struct JoinWait {
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
}

impl JoinWait {
    pub(super) fn new(settings: Arc<ProxySettings>, lifecycle: Arc<Lifecycle>) -> Self {
        Self {
            settings,
            lifecycle,
        }
    }

    /// Whether the proxy has just started, and still waits for its peers. Only the first `join_deadline` after the
    /// start counts, and not a later wait, as after another process has taken over this proxy's name.
    pub(super) fn is_joining(&self) -> bool {
        !self.lifecycle.is_joined()
            && self.lifecycle.started.elapsed() < self.settings.config().join_deadline
    }

    /// Completes when `is_known` finds the agent, or the proxy has joined. Waits at most half of the dial's `deadline`,
    /// so that time remains for the dial itself.
    pub(super) async fn until_known(&self, deadline: Duration, is_known: impl Fn() -> bool) {
        let until = Instant::now() + deadline / 2;
        while self.is_joining() && !is_known() && Instant::now() < until {
            tokio::time::sleep_until(until.min(Instant::now() + CHECK_INTERVAL)).await;
        }
    }
}
