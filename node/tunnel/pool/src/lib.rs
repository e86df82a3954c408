//! Keeps an agent connected to its proxies.
//!
//! The state machine [`mesh_proto::pool`] decides which proxy to connect to, when to do so, and which connection to
//! release. This crate is its *driver*: [`run`] polls it, and starts a task for each connection attempt. That task
//! connects, serves the connection, and reports to the state machine.
//!
//! An attempt is *directed* to one proxy, at the addresses that the proxy advertises, or goes to a configured address,
//! at which any proxy may answer. A *lease* is the state machine's permission for one attempt, and then identifies the
//! connection.
//!
//! A pool has one of two *owners*: an agent, or a *tunnel*, with which a proxy connects to another cluster as if it
//! were an agent there. So that both can use it, **this crate must not know about targets, developer sessions or the
//! proxy**: it neither serves a stream to a target nor depends on the crates that do. It passes each incoming stream,
//! unread, to the trait [`PoolOwner`]. In these files, "the agent" also means a tunnel, unless a comment distinguishes
//! them.
//!
//! | file | contents |
//! |---|---|
//! | `context.rs` | the state that the pool's tasks share |
//! | `lease.rs` | the state machine behind a lock, and the guard through which a connection reports to it |
//! | `owner.rs` | the trait through which the pool reaches its agent or tunnel |
//! | `connect.rs` | one attempt to connect, up to the proxy's hello |
//! | `probe.rs` | a short connection that measures the round trip to a proxy |
//! | `proxy_connection.rs` | one open connection, and its control stream |
//! | `replacement.rs` | replaces a connection, to return to UDP or to use a new certificate |
//! | `dialer.rs`, `connections.rs` | the agent's own streams to other agents; the connections that carry them |
//! | `leave.rs` | how an agent leaves its proxies |
//! | `failures.rs` | limits the warnings about repeated failures |
//! | `clones.rs` | reports of other processes with the agent's identity |
//! | `problems.rs` | the problems that the agent reports to its proxies |
//! | `address_check.rs` | checks that the configured addresses still lead to a proxy |
//! | `denial_check.rs` | fetches the deny list from another proxy, because a revoked one withholds it |
//! | `tunnel.rs`, `foreign.rs` | runs the pool of a tunnel; the owner of such a pool |
//! | `metrics.rs` | the metrics |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

pub mod address_check;
mod clones;
mod connect;
pub mod connections;
mod context;
mod denial_check;
pub mod dialer;
mod failures;
pub mod foreign;
mod lease;
pub mod leave;
mod log_target;
pub mod metrics;
mod owner;
mod probe;
mod problems;
mod proxy_connection;
mod replacement;
pub mod tunnel;

use std::sync::Arc;

use mesh_io::tasks::{Tasks, sleep_until};
use mesh_link::connect::{AddressUse, ConnectErrorKind, Remote, close};
use mesh_link::hooks::Connected;
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use mesh_proto::pool::{Action, AttemptDestination, Verdict};
use tokio::runtime::Handle;
use tracing::Instrument as _;

use self::connect::{NewProxyConnection, connect};
pub use self::context::PoolContext;
pub use self::context::PoolParts;
use self::failures::FailureKind;
use self::lease::Lease;
pub use self::owner::{IncomingStream, OwnerChanges, PoolOwner};
use crate::metrics::ConnectResult;

/// Appended to the warning about a timeout at an address that a proxy has advertised.
const PRIVATE_PROXY_ADVICE: &str = "; if agents reach this proxy only through a load balancer, \
    give it quic.peer_advertise in place of quic.advertise, and a quic.listen on 0.0.0.0";

/// Maintains the connections until the agent has left its proxies, or [`PoolContext::cut`] is cancelled at the deadline
/// of a shutdown.
///
/// A *shard* is a thread with a runtime of its own. New connections are spawned on the `shards` in turn, or on the
/// caller's runtime if there are none.
pub async fn run(context: Arc<PoolContext>, owner: Arc<dyn PoolOwner>, shards: Vec<Handle>) {
    let pool = &context.state;
    let mut tasks = Tasks::new("connection to a proxy");
    let mut leaving = context.leaving.subscribe();
    let mut config_changes = context.config.changes();
    let mut shards = shards.iter().cycle();

    // The saved list may deny the proxy that answers first.
    tokio::select! {
        biased;
        () = context.denials.loaded() => {}
        () = context.cut.cancelled() => {}
        _ = leaving.wait_for(Option::is_some) => {}
    }
    tasks.spawn(denial_check::run(context.clone()));

    while leaving.borrow_and_update().is_none() && !context.cut.is_cancelled() {
        let (actions, due_probe, wake_at) = pool.poll(context.config().rebalance);
        pool.update_metrics(&context.metrics);

        if let Some(due) = due_probe {
            tracing::trace!(target: log_target::POOL, cluster = %context.cluster, proxy = %due.proxy, addresses = ?due.addresses, fallback = ?due.fallback, "probing a proxy");
            tasks.spawn(probe::run(context.clone(), due));
        }
        for action in actions {
            match action {
                Action::Connect { lease, whom } => {
                    tracing::trace!(target: log_target::POOL, cluster = %context.cluster, lease = lease.get(), destination = ?whom, "dialling a proxy");
                    let task =
                        connect_and_serve(context.clone(), owner.clone(), pool.lease(lease), whom);
                    match shards.next() {
                        Some(shard) => tasks.spawn_on(task, shard),
                        None => tasks.spawn(task),
                    }
                }
                Action::LetGo { lease, why } => {
                    tracing::trace!(target: log_target::POOL, cluster = %context.cluster, lease = lease.get(), why = why.as_str(), "releasing a lease");
                    pool.release(lease, why);
                }
            }
        }

        tokio::select! {
            biased;
            () = context.cut.cancelled() => break,
            _ = leaving.changed() => {}
            () = pool.needs_poll() => {}
            () = config_changes.changed() => {}
            () = tasks.reap() => {}
            () = sleep_until(wake_at) => {}
        }
    }

    // The task of each connection watches `leaving` and `cut` itself, and ends without a request from here.
    tasks.join_all().await;
    pool.update_metrics(&context.metrics);
}

/// Executes one [`Action::Connect`]: connects, and serves the connection until it ends, if the state machine keeps it.
///
/// Every return drops `lease`, which reports the failure or the end of the connection to the state machine.
async fn connect_and_serve(
    context: Arc<PoolContext>,
    owner: Arc<dyn PoolOwner>,
    mut lease: Lease,
    destination: AttemptDestination,
) {
    // `address` names the destination in logs and in the record of failures. `proxy` is set for a directed attempt.
    let (address, proxy, addresses) = match destination {
        AttemptDestination::Configured { address } => (address.clone(), None, vec![address]),
        AttemptDestination::Directed { proxy, addresses } => {
            (proxy.to_string(), Some(proxy), addresses)
        }
    };
    let usage = if proxy.is_some() {
        AddressUse::Advertised
    } else {
        AddressUse::Configured
    };

    // The advertised addresses may all be out of reach, so a directed attempt may get a configured one as a fallback.
    let fallback = lease.take_fallback();
    let mut addresses: Vec<_> = addresses
        .into_iter()
        .map(|address| (address, usage))
        .chain(fallback.map(|address| (address, AddressUse::Configured)))
        .collect();
    if proxy.is_none() {
        // Add the *remembered* addresses, at which the agent has connected before. They may still work when the
        // configured ones fail. They are tried less often while a connection is *urgent*: streams wait for one, and
        // would end without it.
        let is_connected = context.state.counts().connected > 0;
        let remembered = context.remembered.for_attempt(
            &context.config().proxies,
            is_connected,
            context.transports.is_urgent(),
        );
        addresses.extend(
            remembered
                .into_iter()
                .map(|address| (address, AddressUse::Remembered)),
        );
        // Only in the first attempt: an agent that is refused must not burden several proxies with each repetition.
        if context.failed_attempt.lock().is_none() {
            let alternatives = context.state.alternatives().into_iter();
            addresses.extend(alternatives.map(|address| (address, AddressUse::Alternative)));
        }
    }
    tracing::trace!(target: log_target::POOL, cluster = %context.cluster, address, ?addresses, "chose the addresses of an attempt");

    let mut leaving = context.leaving.subscribe();
    let mut release = lease.release.clone();
    // `expected` names the proxy that must answer at an address. Any proxy may answer at a configured address, also if
    // that is the fallback of a directed attempt.
    let expected = |remote: &Remote| proxy.as_ref().filter(|_| !remote.is_configured());
    // While the state machine moves a connection to a better proxy, it rejects the others that may answer.
    let accepts = |proxy: &NodeName| lease.accepts(proxy);
    let attempt = tokio::select! {
        biased;
        // A leaving agent opens no connections.
        _ = leaving.wait_for(Option::is_some) => return,
        () = context.cut.cancelled() => return,
        // The state machine has abandoned this attempt.
        _ = release.wait_for(Option::is_some) => return,
        attempt = connect(&context, &*owner, &addresses, &expected, &accepts) => attempt,
    };

    // The state machine needs two facts before it receives the result. The first is whether streams wait for a
    // connection, because the backoff after a failure then does not grow.
    context.state.set_urgent(context.transports.is_urgent());
    // The second is whether the fallback of a directed attempt has answered. The intended proxy then counts as
    // unreachable.
    if attempt.as_ref().is_ok_and(|new| new.remote.is_configured()) {
        lease.fallback_answered();
    }

    match attempt {
        Ok(connected) => match lease.connected(&connected.hello) {
            Verdict::Keep => {
                announce(&context, &connected);
                // A replacement of this connection selects among the other configured addresses itself.
                addresses.retain(|(_, usage)| *usage != AddressUse::Alternative);
                let span = tracing::info_span!(target: log_target::POOL, "conn", proxy = %connected.hello.name);
                proxy_connection::run(&context, &owner, connected, lease, &address, addresses)
                    .instrument(span)
                    .await;
            }
            Verdict::Duplicate => {
                context.metrics.connect(ConnectResult::Duplicate);
                tracing::debug!(target: log_target::POOL, address, proxy = %connected.hello.name, "reached a proxy that is connected already");
                close(
                    &connected.outgoing.endpoint,
                    CloseCode::Superseded,
                    "connected already",
                )
                .await;
            }
        },
        // The agent is about to exit, because another process has its name.
        Err(_) if owner.has_given_up() => {}
        // A proxy has answered, but `accepts` has rejected it. That is no failure of the address.
        Err(failed) if failed.unwanted_at.is_some() => {
            context.metrics.connect(ConnectResult::Duplicate);
            tracing::debug!(target: log_target::POOL, address, "{}", failed.message);
        }
        Err(failed) => {
            if proxy.is_none() {
                // Count the failure: once each configured address has failed, `for_attempt` returns the remembered ones.
                context.remembered.failed(failed.kind);
            }
            context.metrics.connect(failed.kind.into());
            let pool = &context.state;
            let cluster = &context.cluster;
            let error = failed.message;
            *context.failed_attempt.lock() = Some((failed.kind, error.clone()));
            if pool.record_failure(&address, FailureKind::Connect, failed.cause, &error) {
                let is_timeout_at_advertised =
                    proxy.is_some() && failed.kind == ConnectErrorKind::Timeout;
                let error = if is_timeout_at_advertised {
                    error + PRIVATE_PROXY_ADVICE
                } else {
                    error
                };
                tracing::warn!(target: log_target::POOL, %cluster, address, "cannot connect to a proxy; retrying: {error}");
            } else {
                tracing::debug!(target: log_target::POOL, %cluster, address, "cannot connect to a proxy: {error}");
            }
        }
    }
}

/// Counts and logs a new connection, and calls the hook.
fn announce(context: &PoolContext, connected: &NewProxyConnection) {
    let hello = &connected.hello;
    let connection = &connected.outgoing.connection;
    let remote = connection.remote_address();
    context.metrics.connect(ConnectResult::Ok);
    *context.failed_attempt.lock() = None;
    tracing::info!(
        target: log_target::POOL,
        cluster = %hello.cluster, proxy = %hello.name, group = %hello.group, generation = %hello.generation,
        epoch = hello.epoch, %remote, version = hello.version, transport = connection.transport().as_str(),
        "connected to a proxy"
    );
    context.hooks.connected(&Connected {
        agent: context.name.clone(),
        proxy: hello.name.clone(),
        remote,
    });
}
