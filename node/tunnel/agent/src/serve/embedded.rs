//! Services that an application serves in its own process, through an agent that it embeds.
//!
//! Such a service needs no port. The application gets a [`Listener`] from [`Agent::listen`](crate::Agent::listen), and
//! the agent announces its name to the proxies. For each dial to that name, the [`Service`]
//! [`EmbeddedServices`] creates an in-memory pipe. The agent forwards the dial's bytes to one end, and
//! the application accepts the other end as a [`ServiceStream`].

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use mesh_io::changes::Changes;
use mesh_io::net::{Socket, delegate, pipe};
use mesh_proto::name::{InvalidName, ServiceName};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::{Dial, Refused, SERVICES_MAX};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::ServeContext;
use crate::extension::{Accepted, Service};

/// The connections that may wait for [`Listener::accept`].
const BACKLOG: usize = 1024;

type QueuedConnection = (ServiceStream, Caller);

/// Accepts the connections to one service of the application. It can be passed to `axum::serve`.
///
/// [`Agent::listen`](crate::Agent::listen) creates it. Dropping it withdraws the service.
#[derive(Debug)]
pub struct Listener {
    queue: mpsc::Receiver<QueuedConnection>,
    /// Notified on drop, so that the agent announces its services again.
    changes: Changes,
    agent_ended: CancellationToken,
    /// The agent itself, which axum receives as the local address.
    agent: Caller,
}

/// The client of a connection. With axum, extract it as `ConnectInfo<Caller>`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Caller {
    /// The user, agent, ingress or cluster that has dialled.
    pub principal: Principal,
}

/// An accepted connection. It is reset if dropped before `shutdown`, so that a partial reply never looks complete.
#[derive(Debug)]
pub struct ServiceStream {
    socket: Box<dyn Socket>,
}

/// An error of [`Agent::listen`](crate::Agent::listen).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ListenError {
    /// The name is not valid for a service.
    #[error(transparent)]
    Name(#[from] InvalidName),
    /// Another listener or service has the name.
    #[error("this agent already has a service `{0}`: choose another name")]
    InUse(ServiceName),
    /// The agent cannot announce a further service.
    #[error(
        "an agent has at most {SERVICES_MAX} services: drop a listener, or start another agent"
    )]
    TooMany,
}

impl Listener {
    /// Registers the service `name`, unless the agent has a service of any kind with that name, or too many services.
    pub(crate) fn open(context: &ServeContext, name: ServiceName) -> Result<Self, ListenError> {
        let target = Target::Service(name.clone());
        let others = context.targets.services();
        let mut in_process = context.services.iter();
        let is_taken = in_process.any(|service| service.offers(&target))
            || context.is_exposed(&target)
            || others.iter().any(|other| other.name == name);

        let mut queues = context.embedded.queues.lock();
        queues.retain(|_, queue| !queue.is_closed());
        if is_taken || queues.contains_key(&name) {
            return Err(ListenError::InUse(name));
        }
        if queues.len() + others.len() >= SERVICES_MAX {
            return Err(ListenError::TooMany);
        }

        let (sender, queue) = mpsc::channel(BACKLOG);
        queues.insert(name, sender);
        context.embedded.changes.notify();
        Ok(Self {
            queue,
            changes: context.embedded.changes.clone(),
            agent_ended: context.pool.cut.clone(),
            agent: Caller {
                principal: Principal::Agent(context.pool.name.clone()),
            },
        })
    }

    /// Waits for the next connection. Returns `None` when the agent has ended. Cancel-safe.
    pub async fn accept(&mut self) -> Option<(ServiceStream, Caller)> {
        let next = self.agent_ended.run_until_cancelled(self.queue.recv());
        next.await?
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.queue.close();
        self.changes.notify();
    }
}

/// axum's listeners cannot end, so stop the server with `with_graceful_shutdown`.
impl axum::serve::Listener for Listener {
    type Io = ServiceStream;
    type Addr = Caller;

    async fn accept(&mut self) -> (ServiceStream, Caller) {
        match Self::accept(self).await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<Caller> {
        Ok(self.agent.clone())
    }
}

impl Connected<IncomingStream<'_, Listener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        stream.remote_addr().clone()
    }
}

impl AsyncRead for ServiceStream {
    delegate!(socket: poll_read);
}

impl AsyncWrite for ServiceStream {
    delegate!(socket: writes, poll_flush);

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.set_reset_on_close(false);
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// The agent's side of its [`Listener`]s: the accept queue of each service.
///
/// A dropped listener only closes its queue. A closed queue counts as absent, and is removed when the next listener
/// opens.
#[derive(Debug, Default)]
pub(super) struct EmbeddedServices {
    queues: Mutex<BTreeMap<ServiceName, mpsc::Sender<QueuedConnection>>>,
    /// Notified when a listener opens or is dropped.
    pub(super) changes: Changes,
}

impl EmbeddedServices {
    /// Returns the names of the services whose listener still exists.
    pub(super) fn names(&self) -> Vec<ServiceName> {
        let queues = self.queues.lock();
        let open = queues.iter().filter(|(_, queue)| !queue.is_closed());
        open.map(|(name, _)| name.clone()).collect()
    }
}

impl Service for EmbeddedServices {
    fn offers(&self, target: &Target) -> bool {
        let Target::Service(name) = target else {
            return false;
        };
        let queues = self.queues.lock();
        queues.get(name).is_some_and(|queue| !queue.is_closed())
    }

    /// Queues a connection at the listener that `dial` names, and returns the agent's end of it. Refuses the dial if
    /// the listener's queue is full.
    fn accept(&self, dial: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        let Target::Service(name) = &dial.target else {
            return Ok(None);
        };
        let queues = self.queues.lock();
        let Some(queue) = queues.get(name).filter(|queue| !queue.is_closed()) else {
            return Ok(None);
        };

        // `near` is the agent's end. Both ends reset when they are dropped early, so that a partial transfer never
        // looks complete.
        let (near, socket) = pipe::pair();
        near.set_reset_on_close(true);
        socket.set_reset_on_close(true);
        let principal = dial.principal.clone();
        if queue
            .try_send((ServiceStream { socket }, Caller { principal }))
            .is_err()
        {
            let why = format!(
                "the application does not accept the connections to `{name}` in time; try again later"
            );
            return Err(Refused::new(Reason::Overloaded, &why));
        }
        Ok(Some(Accepted::Pipe(near)))
    }
}
