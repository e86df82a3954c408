//! Spare connections to the user's other proxies.
//!
//! A client has one connection for its dials, called its *own* connection here. A *spare* connection is an additional
//! one, to another proxy. It carries [detours](super::detour): dials to an agent that the client's own proxy cannot
//! reach. That is rare, so spare connections are opened only on request, and closed when they are idle.
//!
//! A dial that needs a detour calls [`Spares::request`]. The client's background task [`run`] then makes a *round*: it
//! tries the addresses of the other proxies, all at the same time. The dial takes the new connections from
//! [`Spares::other_than`] as they become ready. Each connection has a task, [`keep`], that closes it in the end.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use mesh_io::tasks::Tasks;
use mesh_link::connect::{CLOSE_GRACE, FrameStream};
use mesh_link::final_end;
use mesh_proto::name::NodeName;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::ClientContext;
use super::candidates::CANDIDATES_MAX;
use super::connect::{self, Acceptable};
use super::connection::UserConnection;
use super::event::MoveReason;
use super::reconnect::{RETIRING_MAX, receive_notice};

/// The time limit for resolving the proxies, and again for connecting to them.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The least time between two rounds. It does not apply after a spare connection was given up, or the client has moved
/// to another proxy.
const ROUND_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A connection without streams is closed if it has answered no dial for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The most connections, including those that only wait for the end of their streams.
const CONNECTIONS_MAX: usize = CANDIDATES_MAX + RETIRING_MAX;

/// The spare connections of one client.
///
/// Dials only request and look up connections; [`run`] and its tasks open and close them. At most one round runs at a
/// time. The state is in a watch channel, so that [`run`] can wait for a request, and dials for the results of a round.
#[derive(Debug, Default)]
pub(super) struct Spares(watch::Sender<SparePool>);

#[derive(Debug, Default)]
struct SparePool {
    /// The connections that accept new streams, one for each proxy.
    open: Vec<Arc<UserConnection>>,
    /// The client's own connection, from the request for a round until the end of that round. The round skips its
    /// proxy.
    connecting_beside: Option<Arc<UserConnection>>,
    /// When the last round ended, and which proxy was the client's own during it. `None` permits a new round at once.
    last_round: Option<(Instant, NodeName)>,
}

impl Spares {
    /// Requests a round that connects to the proxies other than that of `current`, the client's own connection. It does
    /// nothing if a round is running, or if the last one was too recent.
    pub(super) fn request(&self, current: &Arc<UserConnection>) {
        self.0.send_if_modified(|pool| {
            let is_due = pool.connecting_beside.is_none()
                && pool.last_round.as_ref().is_none_or(|(at, proxy)| {
                    at.elapsed() >= ROUND_INTERVAL_MIN || *proxy != current.proxy
                });
            if is_due {
                pool.connecting_beside = Some(current.clone());
            }
            is_due
        });
    }

    /// Returns the spare connection to `proxy`, if there is one that accepts new streams.
    pub(super) fn get(&self, proxy: &NodeName) -> Option<Arc<UserConnection>> {
        self.0
            .borrow()
            .open
            .iter()
            .find(|spare| spare.proxy == *proxy)
            .cloned()
    }

    /// Returns a connection to a proxy that is not in `tried`. During a round, it waits until there is one or the round
    /// has ended.
    pub(super) async fn other_than(&self, tried: &[NodeName]) -> Option<Arc<UserConnection>> {
        let mut changes = self.0.subscribe();
        let mut found = None;
        let is_decided = |pool: &SparePool| {
            found = pool
                .open
                .iter()
                .find(|spare| !tried.contains(&spare.proxy))
                .cloned();
            found.is_some() || pool.connecting_beside.is_none()
        };
        // Cannot fail: `self` owns the sender.
        let _ = changes.wait_for(is_decided).await;
        found
    }
}

/// Makes each requested round, and owns the tasks of the connections until the client ends.
pub(super) async fn run(context: Arc<ClientContext>) {
    let mut tasks = Tasks::new("spare connection of a user");
    let pool = &context.spares.0;
    let rounds = async {
        let mut changes = pool.subscribe();
        loop {
            let requested = changes.borrow_and_update().connecting_beside.clone();
            if let Some(current) = requested {
                tasks.reap_ended();
                Box::pin(round(&context, &current, &mut tasks)).await;
                pool.send_modify(|pool| {
                    pool.connecting_beside = None;
                    pool.last_round = Some((Instant::now(), current.proxy.clone()));
                });
            }
            let _ = changes.changed().await;
        }
    };

    context.cut.run_until_cancelled(rounds).await;
    pool.send_replace(SparePool::default());
    tasks.shutdown(CLOSE_GRACE * 2).await;
}

/// Connects to the proxies that the client has no connection to, and spawns a task in `tasks` for each new connection.
async fn round(context: &Arc<ClientContext>, current: &UserConnection, tasks: &mut Tasks) {
    let spares = &context.spares;
    // A handshake that reaches `handshake_timeout` counts as evidence that UDP is blocked. The round gives up earlier,
    // so that an unreachable proxy does not count as such evidence.
    let limit = CONNECT_TIMEOUT.min(context.config.quic.handshake_timeout / 2);
    let mut remotes = connect::other_addresses(context, current, limit).await;
    for open in &spares.0.borrow().open {
        remotes.retain(|remote| !remote.has_address_of(&open.candidate));
    }
    remotes.truncate(CANDIDATES_MAX.min(CONNECTIONS_MAX.saturating_sub(tasks.len())));

    let mut attempts = FuturesUnordered::new();
    for remote in remotes {
        let attempt = Box::pin(connect::attempt(context, remote, Acceptable::Probed));
        attempts.push(timeout(limit, attempt));
    }

    while let Some(result) = attempts.next().await {
        let Ok(Ok((new, control))) = result else {
            continue;
        };
        // Several addresses can lead to the same proxy, which only the handshake reveals.
        if new.proxy == current.proxy || spares.get(&new.proxy).is_some() {
            tasks.spawn(async move { new.close(false).await });
        } else {
            spares.0.send_modify(|pool| pool.open.push(new.clone()));
            tasks.spawn(keep(context.clone(), new, control));
        }
    }
}

/// Leaves a spare connection in the pool while it is useful. Then it removes the connection, and closes it once its
/// streams have ended. It closes the connection at once if the client ends or a certificate finally expires.
async fn keep(
    context: Arc<ClientContext>,
    connection: Arc<UserConnection>,
    mut control: FrameStream,
) {
    let quic = &connection.quic;
    // `streams` is a `TaskTracker`. Closing it prevents no new stream: it only lets `wait` complete whenever there is
    // none.
    quic.streams.close();
    let serve = async {
        until_useless(&context, &connection, &mut control).await;
        context.spares.0.send_modify(|pool| {
            pool.open.retain(|open| !Arc::ptr_eq(open, &connection));
            pool.last_round = None;
        });
        // This makes the resumable streams on the connection look for another path.
        connection.leave(MoveReason::Draining);
        tokio::select! {
            biased;
            _ = quic.closed() => {}
            () = quic.streams.wait() => {}
        }
    };
    tokio::select! {
        biased;
        () = context.cut.cancelled() => {}
        () = serve => {}
        never = final_end::enforce(quic, &context.clock) => match never {},
    }
    connection.close(context.cut.is_cancelled()).await;
}

/// Completes when a spare connection should get no further streams:
///
/// - it has closed, or its proxy has stopped responding;
/// - its proxy is about to leave, or reports that it reaches none of its peers and agents;
/// - the user's certificate has changed since the handshake;
/// - it has been idle for [`IDLE_TIMEOUT`].
async fn until_useless(
    context: &ClientContext,
    connection: &UserConnection,
    control: &mut FrameStream,
) {
    let quic = &connection.quic;
    let idle = async {
        while !quic.streams.is_empty() || connection.since_answer() < IDLE_TIMEOUT {
            quic.streams.wait().await;
            sleep(IDLE_TIMEOUT).await;
        }
    };
    let renewed = async {
        let mut changes = context.credentials.changes();
        while context.credentials.now().chain() == connection.credentials.chain() {
            changes.changed().await;
        }
    };
    let isolated = async {
        while !connection.is_isolated() {
            receive_notice(control, connection).await;
        }
    };
    tokio::select! {
        biased;
        _ = quic.closed() => {}
        _ = connection.leave_requested() => {}
        () = quic.until_silence_is(true) => {}
        () = isolated => {}
        () = renewed => {}
        () = idle => {}
    }
}
