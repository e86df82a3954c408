//! Services that an application serves in its own process, through an agent that it embeds.
//!
//! Such a service needs no port. The application gets a [`Listener`], before or after the agent's start, and the agent
//! announces its name to the proxies. For each dial to that name, the [`Service`] [`Listeners`] creates an in-memory
//! pipe. The agent forwards the dial's bytes to one end, and the application accepts the other end.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use mesh_io::changes::Changes;
use mesh_io::net::{Socket, delegate, pipe};
use mesh_link::program::{Error, Stream, StreamTransport};
use mesh_link::quic::TunnelStream;
use mesh_proto::name::ServiceName;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::{Dial, Refused, SERVICES_MAX};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::ServeContext;
use crate::extension::{Accepted, Service};

/// The connections that may wait for [`Listener::accept`].
const BACKLOG: usize = 1024;

type QueuedConnection = (Stream, Caller);

/// Accepts the connections to one service of the application. It can be passed to `axum::serve`.
///
/// `Parts::listen` or [`Agent::listen`](crate::Agent::listen) creates it. Dropping it withdraws the service.
#[derive(Debug)]
pub struct Listener {
    queue: mpsc::Receiver<QueuedConnection>,
    /// Notified on drop, so that the agent announces its services again.
    changes: Changes,
}

/// The client of a connection. With axum, extract it as `ConnectInfo<Caller>`.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Caller {
    /// The user, agent, ingress or cluster that has dialled.
    pub principal: Principal,
}

impl Listener {
    /// Waits for the next connection. Returns `None` when the agent has ended, or could not start. Cancel-safe.
    pub async fn accept(&mut self) -> Option<(Stream, Caller)> {
        // The connections that still wait have ended with the agent.
        self.queue.recv().await.filter(|_| !self.queue.is_closed())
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
    type Io = Stream;
    type Addr = Caller;

    async fn accept(&mut self) -> (Stream, Caller) {
        match Self::accept(self).await {
            Some(accepted) => accepted,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<Caller> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Connected<IncomingStream<'_, Listener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, Listener>) -> Self {
        stream.remote_addr().clone()
    }
}

/// The application's end of a pipe. It is reset if dropped before `shutdown`, so that a partial reply never looks complete.
struct PipeEnd {
    socket: Box<dyn Socket>,
}

impl StreamTransport for PipeEnd {
    fn tunnel(&mut self) -> Option<&mut TunnelStream> {
        None
    }
}

impl AsyncRead for PipeEnd {
    delegate!(socket: poll_read);
}

impl AsyncWrite for PipeEnd {
    delegate!(socket: writes, poll_flush);

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket.set_reset_on_close(false);
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// The agent's side of its [`Listener`]s: the accept queue of each service. It exists before the agent, so that a service
/// can be offered from the first connection on.
///
/// A dropped listener only closes its queue. A closed queue counts as absent, and is removed when the next listener
/// opens.
#[derive(Debug, Default)]
pub struct Listeners {
    queues: Mutex<BTreeMap<ServiceName, mpsc::Sender<QueuedConnection>>>,
    /// Notified when a listener opens or is dropped.
    pub(super) changes: Changes,
}

/// The clone passes connections to the listeners that exist now. Later ones are its own.
impl Clone for Listeners {
    fn clone(&self) -> Self {
        Self {
            queues: Mutex::new(self.queues.lock().clone()),
            changes: self.changes.clone(),
        }
    }
}

impl Listeners {
    /// Registers the service `name`, unless another listener has it.
    pub fn open(&self, name: &str) -> Result<Listener, Error> {
        let name: ServiceName = name.parse().map_err(Error::new)?;
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| !queue.is_closed());
        if queues.contains_key(&name) {
            return Err(name_in_use(&name));
        }
        let (sender, queue) = mpsc::channel(BACKLOG);
        queues.insert(name, sender);
        self.changes.notify();
        Ok(Listener {
            queue,
            changes: self.changes.clone(),
        })
    }

    pub fn is_empty(&self) -> bool {
        self.queues.lock().is_empty()
    }

    /// Ends all listeners.
    pub(crate) fn close(&self) {
        self.queues.lock().clear();
    }

    /// Returns the names of the services whose listener still exists.
    pub(crate) fn names(&self) -> Vec<ServiceName> {
        let queues = self.queues.lock();
        let open = queues.iter().filter(|(_, queue)| !queue.is_closed());
        open.map(|(name, _)| name.clone()).collect()
    }
}

impl ServeContext {
    /// Checks that no service of another kind has the name of a listener, and that the agent can announce `listeners` of
    /// them.
    pub(crate) fn check_listener(&self, name: &ServiceName, listeners: usize) -> Result<(), Error> {
        let target = Target::Service(name.clone());
        let others = self.targets.services();
        let mut extensions = self.services.iter().filter(|service| {
            !std::ptr::addr_eq(Arc::as_ptr(service), Arc::as_ptr(&self.embedded))
        });
        if extensions.any(|service| service.offers(&target))
            || self.is_exposed(&target)
            || others.iter().any(|other| other.name == *name)
        {
            return Err(name_in_use(name));
        }
        if listeners + others.len() > SERVICES_MAX {
            return Err(Error::new(format!(
                "an agent has at most {SERVICES_MAX} services: drop a listener, or start another agent"
            )));
        }
        Ok(())
    }
}

fn name_in_use(name: &ServiceName) -> Error {
    Error::new(format!(
        "this agent already has a service `{name}`: choose another name"
    ))
}

impl Service for Listeners {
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
            .try_send((Stream::new(PipeEnd { socket }, false), Caller { principal }))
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
