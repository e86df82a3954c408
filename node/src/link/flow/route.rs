//! Detects that the socket of a flow has outdated addresses.
//!
//! A client that keeps sending keeps its flow, and so the addresses of its dial. No error reports that the target's name
//! has moved, or that this host has lost its IPv6 address.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mesh_proto::target::HostName;
use tokio::time::{Instant, timeout};

use crate::io::net::{BoxFuture, Network};

/// How long a client sends without an answer before the first check.
const INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The interval doubles up to this, because a target such as syslog never answers.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The time limit of a name's resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks the addresses of a flow while its packets get no answer. It only ends the flow: the next dial applies the rules.
pub(crate) struct RouteWatch {
    network: Arc<dyn Network>,
    host: Option<HostName>,
    /// The dialled addresses, at most one of each family.
    remotes: Vec<SocketAddr>,
    interval: Duration,
    /// When a packet causes the next check. `None` after an answer.
    due: Option<Instant>,
    /// Returns whether the addresses are outdated.
    check: Option<BoxFuture<'static, bool>>,
}

impl RouteWatch {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        host: Option<HostName>,
        remotes: Vec<SocketAddr>,
    ) -> Self {
        Self {
            network,
            host,
            remotes,
            interval: INTERVAL_MIN,
            due: None,
            check: None,
        }
    }

    /// Records a packet to the target, from the socket at `local`. [`Self::poll_outdated`] must follow.
    pub(super) fn sent(&mut self, local: SocketAddr) {
        let now = Instant::now();
        if now < *self.due.get_or_insert(now + self.interval) || self.check.is_some() {
            return;
        }
        self.interval = INTERVAL_MAX.min(self.interval * 2);
        self.due = Some(now + self.interval);
        let mut remotes = self.remotes.iter().copied();
        if let Some(remote) = remotes.find(|remote| remote.is_ipv4() == local.is_ipv4()) {
            let (network, host) = (self.network.clone(), self.host.clone());
            self.check = Some(Box::pin(is_outdated(network, host, local, remote)));
        }
    }

    /// Records a packet of the target.
    pub(super) fn answered(&mut self) {
        self.interval = INTERVAL_MIN;
        self.due = None;
        self.check = None;
    }

    /// Is ready when a new dial would use other addresses.
    pub(super) fn poll_outdated(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(check) = &mut self.check {
            let is_outdated = ready!(check.as_mut().poll(cx));
            self.check = None;
            if is_outdated {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}

/// Errors keep the flow, because a new dial would fail as well.
async fn is_outdated(
    network: Arc<dyn Network>,
    host: Option<HostName>,
    local: SocketAddr,
    remote: SocketAddr,
) -> bool {
    if let Some(host) = host {
        let resolve = network.resolve(host.as_str(), remote.port());
        if let Ok(Ok(addresses)) = timeout(RESOLVE_TIMEOUT, resolve).await
            && !addresses.contains(&remote)
        {
            return true;
        }
    }
    // Connecting sends no packet.
    let probe = network.connect_flow(remote);
    probe.is_ok_and(|probe| probe.local_addr().ip() != local.ip())
}

impl fmt::Debug for RouteWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RouteWatch")
            .field("remotes", &self.remotes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::net::SystemNetwork;

    #[tokio::test(start_paused = true)]
    async fn only_unanswered_packets_cause_checks_at_growing_intervals() {
        let address: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let mut watch = RouteWatch::new(Arc::new(SystemNetwork), None, vec![address]);
        let mut checks = Vec::new();
        for second in 0..220 {
            watch.sent(address);
            if watch.check.take().is_some() {
                checks.push(second);
            }
            if (200..210).contains(&second) {
                watch.answered();
            }
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(checks, [5, 15, 35, 75, 135, 195, 215]);
    }

    #[tokio::test]
    async fn another_source_or_another_address_of_the_name_is_outdated() {
        for (host, local, remote, expected) in [
            (None, "127.0.0.1:1", "127.0.0.1:9", false),
            (Some("localhost"), "127.0.0.1:1", "127.0.0.1:9", false),
            (None, "127.0.0.7:1", "127.0.0.1:9", true),
            (Some("localhost"), "127.0.0.1:1", "127.0.0.7:9", true),
        ] {
            let found = is_outdated(
                Arc::new(SystemNetwork),
                host.map(|host| host.parse().unwrap()),
                local.parse().unwrap(),
                remote.parse().unwrap(),
            );
            assert_eq!(found.await, expected, "{host:?} {local} {remote}");
        }
    }
}
