//! Replaces a connection by a new one to the same proxy, without a gap in which the proxy cannot open streams.
//!
//! A connection keeps the transport and the certificates of its handshake. It therefore needs a successor to return
//! from WebSocket to UDP, and when either side has a new certificate. `Transports::replace` in `mesh-link` decides when
//! to try; this file finds the proxy again, which may be behind a load balancer. One *round* may therefore need several
//! connection attempts, each of which reaches whichever proxy answers.
//!
//! Each connection (`proxy_connection.rs`) owns a [`Replacement`], and polls it. When the new connection is open, it
//! takes over the [`Lease`], under which the pool's state machine knows the connection, so the state machine notices no
//! change. Only then does the old connection send `Leaving`. It stays open until its streams have ended.

use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::BoxFuture;
use mesh_link::connect::{
    AddressUse, HandshakeCertificates, ReplaceReason, check_room, log_replacement,
};
use mesh_proto::name::NodeName;
use mesh_proto::pool::Limits;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::Members;
use rand::RngExt as _;
use tokio::sync::{mpsc, oneshot, watch};

use super::connect::{NewProxyConnection, connect};
use super::lease::Lease;
use super::{PoolContext, PoolOwner};
use crate::log_target;

/// The time that a proxy has after its hello to report the addresses of the members.
const REPORT_WAIT: Duration = Duration::from_secs(1);

/// The most connection attempts in one round to return to UDP, while a load balancer leads to other proxies.
const RETURN_ATTEMPTS_MAX: u32 = 24;

/// The least pause between two connection attempts in one round to return to UDP.
const RETURN_PAUSE_MIN: Duration = Duration::from_millis(250);

/// A connection that takes over the lease of another one.
pub(super) struct Successor {
    pub(super) new: NewProxyConnection,
    pub(super) lease: Lease,
    /// Dropped when the new connection is in the pool's list, so that the agent can open streams on it. The old
    /// connection waits for that.
    pub(super) registering: oneshot::Sender<()>,
}

/// What the proxy has reported in its last `Members` frame, as far as it helps to connect to that proxy again.
#[derive(Default)]
struct ProxyReport {
    /// The addresses that the proxy advertises.
    addresses: Vec<String>,
    /// The configured addresses that other proxies advertise.
    peer_addresses: Vec<String>,
    /// The time over which the proxy wants its agents to spread their connection attempts, so that they do not all
    /// connect at once.
    spread: Duration,
}

/// The rounds that try to replace one connection. Dropping it ends them.
///
/// It has no task of its own: the rounds run while [`Self::connected`] is polled. Pass each `Members` frame to
/// [`Self::members`], and the result of `connected` to [`Self::hand_over`].
pub(super) struct Replacement {
    proxy: NodeName,
    /// The certificates of the current connection's handshake. A round becomes due when one of them is outdated.
    pub(super) certificates: HandshakeCertificates,
    report: watch::Sender<ProxyReport>,
    /// Completes when the proxy's hello has arrived on the new connection.
    pub(super) connected: BoxFuture<'static, NewProxyConnection>,
    successors: mpsc::Sender<Successor>,
}

impl Replacement {
    /// Prepares the replacement of `current`. Its rounds try the addresses that the proxy advertises, the
    /// `first_addresses` that were tried for the first connection, and the configured ones. The new connection is sent
    /// to `successors`.
    pub(super) fn new(
        context: Arc<PoolContext>,
        owner: Arc<dyn PoolOwner>,
        current: &NewProxyConnection,
        first_addresses: Vec<(String, AddressUse)>,
        successors: mpsc::Sender<Successor>,
    ) -> Self {
        let (report, latest_report) = watch::channel(ProxyReport::default());
        let proxy = current.hello.name.clone();
        let epoch = current.hello.epoch;
        let transport = current.outgoing.connection.transport();
        let certificates = current.certificates.clone();
        // A WebSocket need not mean that UDP is blocked: one configured address may be for TCP, and another for UDP.
        let may_have_missed_udp =
            transport == PacketTransport::WebSocket && context.transports.prefers_udp(&proxy);

        let connected = Box::pin(async move {
            let spread = || latest_report.borrow().spread;
            // Completes when either side has a new certificate. That of the proxy concerns all its agents at once, so
            // each first waits for a random part of the spread.
            let outdated = certificates.outdated(|| {
                let mut random = context.random.generator();
                random.random_range(Duration::ZERO..=spread())
            });
            let addresses = |reason| {
                latest_report.borrow().addresses(
                    &first_addresses,
                    &context.config().proxies,
                    reason,
                )
            };
            let round = |reason| connect_again(&context, &*owner, &proxy, epoch, addresses(reason));

            let replaced = async {
                if may_have_missed_udp {
                    tokio::time::sleep(REPORT_WAIT).await;
                    let reason = ReplaceReason::ReturnToUdp;
                    // If several configured addresses may lead to the proxy, try UDP once now. Otherwise, or if that
                    // fails, `replace` below tries it at its usual intervals.
                    let has_several_addresses = latest_report
                        .borrow()
                        .candidates(&context.config().proxies)
                        .count()
                        > 1;
                    if has_several_addresses && let Ok(new) = Box::pin(round(reason)).await {
                        return (new, reason);
                    }
                }
                context
                    .transports
                    .replace(&proxy, transport, outdated, spread, round)
                    .await
            };
            let (new, reason) = replaced.await;
            log_replacement(&proxy, &new.outgoing.connection, reason);
            new
        });
        Self {
            proxy: current.hello.name.clone(),
            certificates: current.certificates.clone(),
            report,
            connected,
            successors,
        }
    }

    /// Applies a `Members` frame: the spread, the proxy's addresses, and its current certificate. Also records which of
    /// the `configured` addresses belong to other proxies, so that rounds skip them.
    pub(super) fn members(&self, members: &Members, configured: &[String]) {
        self.report.send_modify(|report| {
            let spread = Duration::from_millis(members.reconnect_spread_ms);
            report.spread = spread.min(Limits::default().spread_max);
            let peers = members
                .members
                .iter()
                .filter(|member| member.name != self.proxy);
            report.peer_addresses = peers
                .flat_map(|peer| &peer.addresses)
                .filter(|address| configured.contains(address))
                .cloned()
                .collect();
            let mut members = members.members.iter();
            if let Some(member) = members.find(|member| member.name == self.proxy) {
                report.addresses.clone_from(&member.addresses);
            }
        });
        self.certificates.check_reported(members.certificate());
    }

    /// Passes the lease to the new connection, so that the pool notices no change. Completes when it is in use.
    pub(super) async fn hand_over(self, new: NewProxyConnection, lease: Lease) {
        let (registering, registered) = oneshot::channel();
        let successor = Successor {
            new,
            lease,
            registering,
        };
        // The channel is open and has room: its receiver is in this task, and only the holder of the lease sends.
        let _ = self.successors.try_send(successor);
        let _ = registered.await;
    }
}

impl ProxyReport {
    /// Returns the configured addresses that may lead to this proxy: all except those that only other proxies
    /// advertise.
    fn candidates<'a>(&self, configured: &'a [String]) -> impl Iterator<Item = &'a String> {
        configured.iter().filter(|address| {
            self.addresses.contains(address) || !self.peer_addresses.contains(address)
        })
    }

    /// Returns the addresses of one round: the advertised ones that are not among the `first_addresses`, then the
    /// `first_addresses`, then the remaining configured ones that may lead to this proxy. A return to UDP tries all of
    /// them over UDP only.
    fn addresses(
        &self,
        first_addresses: &[(String, AddressUse)],
        configured: &[String],
        reason: ReplaceReason,
    ) -> Vec<(String, AddressUse)> {
        let is_new = |address: &&String| first_addresses.iter().all(|(other, _)| other != *address);
        let configured = self
            .candidates(configured)
            .filter(is_new)
            .filter(|address| !self.addresses.contains(address));
        self.addresses
            .iter()
            .filter(is_new)
            .map(|address| (address.clone(), AddressUse::Advertised))
            .chain(first_addresses.iter().cloned())
            .chain(configured.map(|address| (address.clone(), AddressUse::Configured)))
            .map(|(address, usage)| match reason {
                ReplaceReason::ReturnToUdp => (address, AddressUse::ReturnToUdp),
                ReplaceReason::Certificate => (address, usage),
            })
            .collect()
    }
}

/// Opens another connection to `proxy`. Its *epoch* increases with each start, so an answer with a lower one than
/// `epoch` comes from an older process, and is rejected.
///
/// A load balancer may lead to another proxy. A return to UDP then tries that address again, up to
/// [`RETURN_ATTEMPTS_MAX`] attempts in all. A replacement for a certificate makes one attempt, because its caller
/// retries soon.
async fn connect_again(
    context: &PoolContext,
    owner: &dyn PoolOwner,
    proxy: &NodeName,
    epoch: u64,
    mut addresses: Vec<(String, AddressUse)>,
) -> Result<NewProxyConnection, String> {
    // Replaced connections stay open for their streams, so the number of connections to one proxy is limited.
    check_room(context.connections.of(proxy).len())?;

    tracing::trace!(target: log_target::POOL, %proxy, ?addresses, "dialling a replacement for a connection");
    let is_return = addresses
        .iter()
        .any(|(_, usage)| *usage == AddressUse::ReturnToUdp);
    let mut attempts_left = if is_return { RETURN_ATTEMPTS_MAX } else { 1 };
    loop {
        // The handshake accepts any proxy. A wrong one is rejected afterwards, which sets `unwanted_at` to its address.
        let failed = match connect(context, owner, &addresses, &|_| None, &|reached| {
            reached == proxy
        })
        .await
        {
            Ok(new) if new.hello.epoch < epoch => {
                return Err("an earlier start of the proxy has answered".to_owned());
            }
            Ok(new) => return Ok(new),
            Err(failed) => failed,
        };

        attempts_left -= 1;
        // Only the address at which another proxy has answered is tried again. Waiting for the other addresses would
        // cost each attempt a timeout.
        let balancer = failed
            .unwanted_at
            .filter(|_| attempts_left > 0)
            .ok_or(failed.message)?;
        addresses = vec![(balancer, AddressUse::ReturnToUdp)];
        tokio::time::sleep(context.state.spread().max(RETURN_PAUSE_MIN)).await;
    }
}
