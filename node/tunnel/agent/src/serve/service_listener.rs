//! The listeners of `service.listen`, which put the agent in front of a service for clients in its own network.
//!
//! A *developer session* can intercept a service, and then receives its connections or requests on the developer's
//! machine. That works only for traffic that passes through the agent, and local clients normally connect to a service
//! directly. With `service.listen`, they connect to a TCP port of the agent instead. The agent passes each connection
//! to its interceptor, which chooses between the real service and a session. No proxy is involved.
//!
//! The agent starts [`ServiceListeners`] once, and drains it when it shuts down.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{OptionFuture, join, select_all};
use mesh_io::forward;
use mesh_io::net::{Listener, Socket};
use mesh_io::tasks::{Tasks, sleep_until};
use mesh_io::throttle::Throttle;
use mesh_proto::name::ServiceName;
use mesh_proto::target::Target;
use mesh_proto::wire::Refused;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::TaskTracker;

use super::ServeContext;
use super::revocation::local_client_revoked;
use crate::log_target;
use crate::targets::{CONNECT_TIMEOUT, TargetConnection};

/// The most connections of all listeners. Further clients wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 8192;

/// The interval of attempts to bind an address, which the previous process of this agent may still use.
const BIND_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a failed accept, such as for a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The interval at which a lasting failure is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// The listeners of an agent. They follow reloads, and close when a leaving agent stops accepting dials.
#[derive(Debug)]
pub(crate) struct ServiceListeners {
    /// The one task that accepts connections. It owns the tasks of those connections.
    task: Tasks,
    /// Counts the open connections.
    open: TaskTracker,
}

impl ServiceListeners {
    pub(crate) fn start(agent: &Arc<ServeContext>, runtime: &Handle) -> Self {
        let mut task = Tasks::new("listeners of services");
        let open = TaskTracker::new();
        task.spawn_on(run(agent.clone(), open.clone()), runtime);
        Self { task, open }
    }

    /// Waits for the connections to end while the agent shuts down. Cuts those that are still open at `until`, and
    /// returns how many it has cut.
    pub(crate) async fn drain(&mut self, until: Instant) -> u64 {
        let _ = timeout_at(until, self.task.join_all()).await;
        let left = self.open.len();
        self.task.shutdown(Duration::ZERO).await;
        self.open.close();
        self.open.wait().await;
        left as u64
    }
}

/// Accepts connections until the agent stops accepting dials. Then it closes the listeners, and waits for the open
/// connections.
async fn run(agent: Arc<ServeContext>, open: TaskTracker) {
    let mut reloads = agent.pool.config.changes();
    let mut leaving = pin!(agent.pool.refuses_dials());
    let mut connections = Tasks::new("connection to the listener of a service");
    let mut accept_failures = Throttle::every(REMINDER_INTERVAL);
    let mut listeners = BoundListeners::default();
    let mut retry_at = listeners.update(&agent);

    loop {
        let has_room = connections.len() < CONNECTIONS_MAX;
        tokio::select! {
            biased;
            () = &mut leaving => break,
            () = reloads.changed() => retry_at = listeners.update(&agent),
            () = sleep_until(retry_at) => retry_at = listeners.update(&agent),
            () = connections.reap() => {}
            (service, accepted) = listeners.accept(), if has_room => match accepted {
                Ok(client) => connections.spawn(open.track_future(serve(agent.clone(), service, client))),
                Err(error) => pause_after_failure(&service, &error, &mut accept_failures).await,
            },
        }
    }

    drop(listeners);
    connections.join_all().await;
}

/// Logs a failed accept, at most once in each [`REMINDER_INTERVAL`], and waits, so that a lasting failure does not keep
/// the thread busy.
async fn pause_after_failure(
    service: &ServiceName,
    error: &io::Error,
    failures: &mut Throttle<()>,
) {
    if failures.record((), Instant::now()).is_some() {
        tracing::warn!(target: log_target::AGENT, %service, %error, "cannot accept a connection at service.listen; check the limit of open files");
    }
    sleep(ACCEPT_PAUSE).await;
}

/// The listening sockets. Each service with `listen` is in one of the two fields after [`Self::update`].
#[derive(Default)]
struct BoundListeners {
    /// Each listener, with its service and its address as the config states it.
    bound: Vec<(ServiceName, SocketAddr, Box<dyn Listener>)>,
    /// The services whose address could not be bound, each with the throttle of its log message.
    failures: BTreeMap<ServiceName, Throttle<SocketAddr>>,
}

impl BoundListeners {
    /// Binds and closes listeners to match the config. Returns when to try again, if an address could not be bound.
    fn update(&mut self, agent: &ServeContext) -> Option<Instant> {
        let config = agent.config();
        let wanted = &config.sessions.listeners;
        self.bound
            .retain(|(service, address, _)| wanted.get(service) == Some(address));
        self.failures
            .retain(|service, _| wanted.contains_key(service));

        for (service, &address) in wanted {
            if self.bound.iter().any(|(bound, ..)| bound == service) {
                continue;
            }
            match agent.pool.network.listen(address) {
                Ok(listener) => {
                    tracing::info!(target: log_target::AGENT, %service, address = %listener.local_addr().unwrap_or(address), "listening for a service");
                    self.failures.remove(service);
                    self.bound.push((service.clone(), address, listener));
                }
                Err(error) => {
                    let failures = self
                        .failures
                        .entry(service.clone())
                        .or_insert(Throttle::every(REMINDER_INTERVAL));
                    if failures.record(address, Instant::now()).is_some() {
                        tracing::error!(target: log_target::AGENT, %service, %address, %error, "cannot listen for a service, retrying; free the address or change service.listen");
                    }
                }
            }
        }
        (!self.failures.is_empty()).then(|| Instant::now() + BIND_INTERVAL)
    }

    /// Waits for a connection at any listener, and returns it with the name of its service.
    async fn accept(&mut self) -> (ServiceName, io::Result<Box<dyn Socket>>) {
        if self.bound.is_empty() {
            return std::future::pending().await;
        }
        // A busy listener must not starve the others.
        self.bound.rotate_left(1);
        let accepts: Vec<_> = self
            .bound
            .iter()
            .map(|(.., listener)| listener.accept())
            .collect();
        let (accepted, index, _) = select_all(accepts).await;
        (self.bound[index].0.clone(), accepted)
    }
}

/// Connects one client to `service`, and forwards until the connection ends or a reload revokes it.
async fn serve(agent: Arc<ServeContext>, service: ServiceName, client: Box<dyn Socket>) {
    // Each early return below resets the client, so that it sees a failure and not an empty response.
    client.set_reset_on_close(true);
    // A draining agent waits for the connection while this guard exists.
    let _work = tokio::select! {
        biased;
        () = agent.pool.refuses_dials() => return,
        work = agent.pool.gate.enter() => work,
    };

    let name = service.clone();
    let service = Target::Service(service);
    let target = match connect(&agent, &service).await {
        Ok(target) => target,
        Err(refused) => {
            tracing::debug!(target: log_target::AGENT, %service, error = %refused.message, "cannot connect a client of service.listen");
            return;
        }
    };

    let revoked =
        local_client_revoked(&agent, name, client.local_addr(), target.socket.peer_addr());
    // If the service can be intercepted, `target.socket` may lead through an HTTP relay in this process. That relay
    // runs only while `target.relay` is polled.
    let (forwarded, _) = tokio::select! {
        biased;
        () = revoked => return,
        both = join(forward::sockets(client, target.socket), OptionFuture::from(target.relay)) => both,
    };
    if let Err(error) = forwarded {
        tracing::debug!(target: log_target::AGENT, %service, %error, "a connection to service.listen failed");
    }
}

/// Connects to `service` through the interceptor, or directly if the agent has none.
async fn connect(agent: &ServeContext, service: &Target) -> Result<TargetConnection, Refused> {
    let targets = &agent.targets;
    let now = Instant::now();
    let dialled = &mut None;
    match &agent.interceptor {
        Some(interceptor) => {
            let relayed = interceptor.connect(targets, service, now, CONNECT_TIMEOUT, dialled);
            relayed.await
        }
        None => {
            let direct = Box::pin(targets.connect(service, now, CONNECT_TIMEOUT, dialled));
            direct.await.map(Into::into)
        }
    }
}
