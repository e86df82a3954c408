//! Detects that the socket of a flow has outdated addresses.
//!
//! A client that keeps sending keeps its flow, and so the addresses of its dial. No error reports that the target's name
//! has moved, or that this host has lost its IPv6 address.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mesh_io::net::{BoxFuture, Network};
use mesh_proto::target::HostName;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// How long a client sends without an answer before the first check.
const INTERVAL_MIN: Duration = Duration::from_secs(5);

/// The interval doubles up to this, because a target such as syslog never answers.
const INTERVAL_MAX: Duration = Duration::from_secs(60);

/// How long a check waits for the answer to the packet that has caused it.
const ANSWER_WAIT: Duration = Duration::from_secs(2);

/// The number of consecutive checks in which the name must lack the address: a name server may return only some of them.
const MISSES_MAX: u8 = 3;

/// Limits the lookups of all checks. Each occupies a thread that dials need too, for long if the resolver is down.
static LOOKUPS: Semaphore = Semaphore::const_new(4);

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    Current,
    /// The name's addresses lack that of the flow.
    NameMiss,
    /// A new socket would have another local address.
    OtherSource,
}

/// The addresses to which a flow sends.
#[derive(Debug, Clone)]
pub struct FlowAddresses {
    /// The name that has resolved to them.
    pub(crate) host: Option<HostName>,
    /// At most one of each family.
    pub(crate) remotes: Vec<SocketAddr>,
}

impl fmt::Display for FlowAddresses {
    /// Writes the addresses, with a comma between them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, remote) in self.remotes.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{remote}")?;
        }
        Ok(())
    }
}

/// Checks the addresses of a flow while its packets get no answer. It only ends the flow: the next dial applies the rules.
pub(crate) struct RouteWatch {
    network: Arc<dyn Network>,
    pub(super) addresses: FlowAddresses,
    interval: Duration,
    /// When a packet causes the next check. `None` after an answer.
    due: Option<Instant>,
    check: Option<BoxFuture<'static, Finding>>,
    /// The consecutive checks with [`Finding::NameMiss`].
    misses: u8,
}

impl RouteWatch {
    pub(crate) fn new(
        network: Arc<dyn Network>,
        host: Option<HostName>,
        remotes: Vec<SocketAddr>,
    ) -> Self {
        Self {
            network,
            addresses: FlowAddresses { host, remotes },
            interval: INTERVAL_MIN,
            due: None,
            check: None,
            misses: 0,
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
        let mut remotes = self.addresses.remotes.iter().copied();
        if let Some(remote) = remotes.find(|remote| remote.is_ipv4() == local.is_ipv4()) {
            let (network, host) = (self.network.clone(), self.addresses.host.clone());
            self.check = Some(Box::pin(check(network, host, local, remote)));
        }
    }

    /// Records a packet of the target.
    pub(super) fn answered(&mut self) {
        self.interval = INTERVAL_MIN;
        self.due = None;
        self.check = None;
        self.misses = 0;
    }

    /// Is ready when a new dial would use other addresses.
    pub(super) fn poll_outdated(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(check) = &mut self.check {
            let finding = ready!(check.as_mut().poll(cx));
            self.check = None;
            self.misses = match finding {
                Finding::Current => 0,
                Finding::NameMiss => self.misses.saturating_add(1),
                Finding::OtherSource => MISSES_MAX,
            };
            if self.misses >= MISSES_MAX {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }
}

/// Errors keep the flow, because a new dial would fail as well.
async fn check(
    network: Arc<dyn Network>,
    host: Option<HostName>,
    local: SocketAddr,
    remote: SocketAddr,
) -> Finding {
    sleep(ANSWER_WAIT).await;
    // Connecting sends no packet.
    let source = network.connect_flow(remote).map(|it| it.local_addr().ip());
    if source.is_ok_and(|source| source != local.ip()) {
        return Finding::OtherSource;
    }
    let Some(host) = host else {
        return Finding::Current;
    };
    let lookup = async move { network.resolve(host.as_str(), remote.port()).await };
    match with_permit(&LOOKUPS, lookup).await {
        Some(Ok(addresses)) if !addresses.contains(&remote) => Finding::NameMiss,
        Some(_) | None => Finding::Current,
    }
}

/// The permit owns the task: the thread of a lookup cannot be cancelled, so it must count also after its check was dropped.
async fn with_permit<T: Send + 'static>(
    permits: &'static Semaphore,
    lookup: impl Future<Output = T> + Send + 'static,
) -> Option<T> {
    let permit = permits.acquire().await.ok()?;
    let task = tokio::spawn(async move {
        let _permit = permit;
        lookup.await
    });
    task.await.ok()
}

impl fmt::Debug for RouteWatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RouteWatch")
            .field("remotes", &self.addresses.remotes)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Waker;

    use mesh_io::net::SystemNetwork;
    use tokio::time::timeout;

    use super::*;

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

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_lookup_counts_until_it_ends() {
        static PERMITS: Semaphore = Semaphore::const_new(1);
        let lookup = with_permit(&PERMITS, sleep(INTERVAL_MAX));
        assert!(timeout(ANSWER_WAIT, lookup).await.is_err());
        assert_eq!(PERMITS.available_permits(), 0);
        sleep(INTERVAL_MAX).await;
        assert_eq!(PERMITS.available_permits(), 1);
    }

    #[test]
    fn a_name_must_lack_the_address_in_consecutive_checks() {
        use Finding::{Current, NameMiss, OtherSource};
        for findings in [
            &[OtherSource][..],
            &[NameMiss, NameMiss, Current, NameMiss, NameMiss, NameMiss],
        ] {
            let mut watch = RouteWatch::new(Arc::new(SystemNetwork), None, Vec::new());
            let end = findings.iter().position(|finding| {
                watch.check = Some(Box::pin(std::future::ready(*finding)));
                let mut cx = Context::from_waker(Waker::noop());
                watch.poll_outdated(&mut cx).is_ready()
            });
            assert_eq!(end, Some(findings.len() - 1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_answer_to_a_packet_after_a_pause_keeps_the_flow() {
        let (former, remote) = (
            "127.0.0.7:1".parse().unwrap(),
            "127.0.0.1:9".parse().unwrap(),
        );
        let mut watch = RouteWatch::new(Arc::new(SystemNetwork), None, vec![remote]);
        watch.sent(former);
        sleep(INTERVAL_MAX).await;
        watch.sent(former);
        assert!(watch.check.is_some());
        let round_trip = Duration::from_secs(1);
        let outdated = timeout(round_trip, poll_fn(|cx| watch.poll_outdated(cx)));
        assert!(outdated.await.is_err());
        watch.answered();
        assert!(watch.check.is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_check_finds_another_source_and_another_address_of_the_name() {
        for (host, local, remote, expected) in [
            (None, "127.0.0.1:1", "127.0.0.1:9", Finding::Current),
            (
                Some("localhost"),
                "127.0.0.1:1",
                "127.0.0.1:9",
                Finding::Current,
            ),
            (None, "127.0.0.7:1", "127.0.0.1:9", Finding::OtherSource),
            (
                Some("localhost"),
                "127.0.0.1:1",
                "127.0.0.7:9",
                Finding::NameMiss,
            ),
        ] {
            let found = check(
                Arc::new(SystemNetwork),
                host.map(|host| host.parse().unwrap()),
                local.parse().unwrap(),
                remote.parse().unwrap(),
            );
            assert_eq!(found.await, expected, "{host:?} {local} {remote}");
        }
    }
}
