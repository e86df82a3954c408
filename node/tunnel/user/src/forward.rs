//! Forwards local ports to targets of agents.

mod bind;
#[cfg(feature = "socks")]
pub mod socks;
mod start;
mod udp;

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::{BoxFuture, Listener, Socket};
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::bind::BindError;
use super::UserDialer;
use super::dial::{DialError, Request};
use super::event::Event;
use super::refusals::RefusalThrottle;
use super::spec::Local;
use crate::log_target;

/// The pause after a failed accept, whose usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

/// The longest wait for tasks after their connections were cut.
const CUT_GRACE: Duration = Duration::from_secs(1);

/// The remote side in reports, where it is not known yet.
const ANY_TARGET: &str = "any target";

/// A listener and its address.
type BoundListener = (Box<dyn Listener>, Local);

/// Dials and relays an accepted connection, in place of the plain copy.
pub type ConnectionRelay =
    Arc<dyn Fn(Box<dyn Socket>) -> BoxFuture<'static, Result<(), DialError>> + Send + Sync>;

/// A port or a Unix socket of an active forward.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Listening {
    /// The address for local programs. It contains the actual port if port 0 was requested, and names 127.0.0.1 for
    /// [`Local::Localhost`].
    pub local: Local,
    /// The agent and the target.
    pub request: Request,
}

/// Listens on local ports and forwards their connections. Dropping it cuts all connections.
pub struct Forwarder {
    context: Arc<ForwarderContext>,
    listening: Vec<Listening>,
    tasks: Tasks,
}

struct ForwarderContext {
    dialer: UserDialer,
    relay: Option<ConnectionRelay>,
    connections: Arc<Semaphore>,
    connections_max: usize,
    /// Cancelled to stop accepting connections.
    stop: CancellationToken,
    /// Cancelled to cut the remaining connections.
    cut: CancellationToken,
}

impl fmt::Debug for Forwarder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Forwarder")
            .field("listening", &self.listening)
            .finish_non_exhaustive()
    }
}

impl Forwarder {
    /// Starts forwards on listeners that are already bound.
    #[doc(hidden)]
    pub fn with_listeners(
        dialer: UserDialer,
        bound: Vec<(BoundListener, Request)>,
        connections_max: usize,
        relay: Option<ConnectionRelay>,
    ) -> Self {
        let context = Arc::new(ForwarderContext {
            dialer,
            relay,
            connections: Arc::new(Semaphore::new(connections_max)),
            connections_max,
            stop: CancellationToken::new(),
            cut: CancellationToken::new(),
        });
        let mut forwarder = Self {
            context,
            listening: Vec::new(),
            tasks: Tasks::new("forward"),
        };
        for ((listener, local), request) in bound {
            forwarder.add_listeners((vec![listener], local), request, Arc::default());
        }
        forwarder
    }

    fn add_listeners(
        &mut self,
        (listeners, local): (Vec<Box<dyn Listener>>, Local),
        request: Request,
        refusals: Arc<Mutex<RefusalThrottle>>,
    ) {
        let forward = Arc::new(Forward {
            context: self.context.clone(),
            local: local.to_string(),
            remote: ForwardRemote::One(request.clone()),
            refusals,
        });
        for listener in listeners {
            self.tasks.spawn(forward.clone().run(listener));
        }
        self.listening.push(Listening { local, request });
    }

    /// Returns each port of the forwards, in the requested order.
    #[must_use]
    pub fn listening(&self) -> &[Listening] {
        &self.listening
    }

    /// Returns the number of connections that are open or being dialled.
    #[must_use]
    pub fn open(&self) -> usize {
        self.context.connections_max - self.context.connections.available_permits()
    }

    /// Stops accepting connections.
    pub fn stop(&self) {
        self.context.stop.cancel();
    }

    /// Stops accepting connections, waits at most `grace` for the open ones, and cuts the others. Returns the number
    /// of connections that were cut.
    pub async fn shutdown(mut self, grace: Duration) -> usize {
        self.stop();
        let until = Instant::now() + grace;
        let in_time = tokio::time::timeout_at(until, self.tasks.join_all()).await;
        let left = if in_time.is_ok() { 0 } else { self.open() };
        self.context.cut.cancel();
        self.tasks.shutdown(CUT_GRACE).await;
        left
    }
}

impl Drop for Forwarder {
    fn drop(&mut self) {
        self.context.cut.cancel();
    }
}

/// One forward.
struct Forward {
    context: Arc<ForwarderContext>,
    local: String,
    remote: ForwardRemote,
    /// The ports of a range share it.
    refusals: Arc<Mutex<RefusalThrottle>>,
}

enum ForwardRemote {
    One(Request),
    /// Each client names its target, and the relay reports the refusals itself.
    #[cfg_attr(not(feature = "socks"), expect(dead_code))]
    Any(ConnectionRelay),
}

impl Forward {
    async fn run(self: Arc<Self>, listener: Box<dyn Listener>) {
        let mut connections = Tasks::new("forwarded connection");
        let mut failures = Throttle::once();
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.context.stop.cancelled() => break,
                () = self.context.cut.cancelled() => break,
                () = connections.reap() => continue,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok(socket) => {
                    failures.reset();
                    self.accepted(socket, &mut connections);
                }
                // The connection ended while it waited to be accepted. Windows reports that as a reset.
                Err(error)
                    if matches!(
                        error.kind(),
                        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset
                    ) => {}
                Err(error) => {
                    if failures.should_report(()) {
                        self.context.dialer.report(&Event::AcceptFailed {
                            local: self.local.clone(),
                            error: error.to_string(),
                        });
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
        drop(listener);
        connections.join_all().await;
    }

    fn accepted(self: &Arc<Self>, socket: Box<dyn Socket>, connections: &mut Tasks) {
        // If the dial fails, the local program must receive a reset, not an empty response that looks complete.
        socket.set_reset_on_close(true);
        match self.context.connections.clone().try_acquire_owned() {
            Ok(permit) => {
                let forward = self.clone();
                connections.spawn_until(&self.context.cut, async move {
                    forward.serve(socket, permit).await;
                });
            }
            Err(_) => self.refused(
                "overloaded",
                &format!(
                    "{} connections are open, which is the limit of --connections-max",
                    self.context.connections_max
                ),
            ),
        }
    }

    async fn serve(&self, socket: Box<dyn Socket>, permit: OwnedSemaphorePermit) {
        let served = match (&self.remote, &self.context.relay) {
            (ForwardRemote::One(_), Some(relay)) | (ForwardRemote::Any(relay), _) => {
                relay(socket).await
            }
            (ForwardRemote::One(request), None) => self.copy(socket, request).await,
        };
        match served {
            Ok(()) => {}
            // Not reported as a refusal, because the local program has disconnected.
            Err(DialError::Local(error)) => {
                tracing::debug!(target: log_target::USER, local = self.local, %error, "the local program disconnected during the dial");
            }
            Err(error) => self.refused(error.reason(), &error.to_string()),
        }
        drop(permit);
    }

    async fn copy(&self, mut socket: Box<dyn Socket>, request: &Request) -> Result<(), DialError> {
        // Boxed, so that the memory for its state is freed when the dial has ended.
        let dial = Box::pin(
            self.context
                .dialer
                .dial_resumable(request, Some(&mut *socket)),
        );
        let stream = dial.await?;
        if let Err(error) = stream.forward(socket).await {
            tracing::debug!(target: log_target::USER, local = self.local, %error, "a connection failed");
        }
        Ok(())
    }

    fn refused(&self, reason: &'static str, message: &str) {
        let count = self.refusals.lock().count(reason, Instant::now());
        if let Some(untold) = count {
            let remote = match &self.remote {
                ForwardRemote::One(request) => format!("{}/{}", request.agent, request.target),
                ForwardRemote::Any(_) => ANY_TARGET.to_owned(),
            };
            self.context.dialer.report(&Event::Refused {
                local: self.local.clone(),
                remote,
                reason,
                message: message.to_owned(),
                untold,
            });
        }
    }
}
