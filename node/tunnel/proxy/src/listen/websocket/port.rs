//! The TCP port on which the proxy accepts the WebSockets of nodes.
//!
//! By default it has the number of the QUIC port. An operator may want the same port for an *ingress*, a listener for
//! users, and can add or remove one in a reload. The ingress takes precedence: the proxy closes its own listener for
//! it, and binds that listener again when the ingress has left the port.
//!
//! The accept loop in [`super`] calls [`WebSocketPort::accept`]. Ingresses bind their ports through
//! [`WebSocketPort::bind_ingress`].

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::{fmt, io};

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use mesh_io::net::{BoxFuture, Listener, Network, Socket};
use parking_lot::{Mutex, MutexGuard};

use crate::context::lifecycle::Lifecycle;
use crate::context::lifecycle::Phase;
use crate::log_target;

type AcceptResult = io::Result<Box<dyn Socket>>;

/// The proxy's own listener for WebSockets, which is bound only while no ingress needs its port.
pub(crate) struct WebSocketPort {
    /// `None` if the proxy accepts no WebSockets.
    pub(crate) address: Option<SocketAddr>,
    network: Arc<dyn Network>,
    state: Mutex<PortState>,
}

#[derive(Default)]
struct PortState {
    /// A stream, so that a reload can close the listener while an accept waits.
    listener: Option<BoxStream<'static, AcceptResult>>,
    /// The listener was closed for an ingress, and [`WebSocketPort::ingresses_replaced`] has not yet decided whether to
    /// warn of that.
    is_displaced: bool,
    /// An ingress has closed its listener on this port, so the next accept tries to bind the port.
    is_vacated: bool,
    /// An ingress accepts the WebSockets of nodes, so the proxy needs no listener of its own.
    is_shared: bool,
    /// Wakes the task in [`WebSocketPort::accept`] when the port is vacated.
    acceptor: Option<Waker>,
}

impl WebSocketPort {
    pub(super) fn new(address: Option<SocketAddr>, network: Arc<dyn Network>) -> Arc<Self> {
        Arc::new(Self {
            address,
            network,
            state: Mutex::default(),
        })
    }

    /// Binds the proxy's own listener.
    pub(super) fn bind(&self) -> io::Result<()> {
        self.bind_locked(&mut self.state())
    }

    pub(crate) fn close(&self) {
        self.state().listener = None;
    }

    /// Accepts a connection on the proxy's own listener, and waits while there is no listener. Binds the listener when
    /// an ingress has left the port. Cancel safe.
    pub(super) async fn accept(&self, lifecycle: &Lifecycle) -> AcceptResult {
        poll_fn(|cx| {
            let mut state = self.state();
            debug_assert!(
                !state.is_displaced || state.listener.is_none(),
                "a displaced listener is closed"
            );
            state.acceptor = Some(cx.waker().clone());
            // A drain closes the ports of ingresses so that users connect to another proxy. They must stay closed.
            if std::mem::take(&mut state.is_vacated)
                && state.listener.is_none()
                && lifecycle.phase() != Phase::Draining
                && let Err(error) = self.bind_locked(&mut state)
                && !state.is_shared
            {
                self.warn_unbound(&error);
            }
            match state
                .listener
                .as_mut()
                .map(|listener| listener.poll_next_unpin(cx))
            {
                // The stream never ends. Without a listener, `state.acceptor` wakes this task when the port is vacated.
                Some(Poll::Ready(Some(accepted))) => Poll::Ready(accepted),
                _ => Poll::Pending,
            }
        })
        .await
    }

    /// Binds the listener of an ingress. If the proxy's own listener conflicts with it, the proxy's listener is closed
    /// until the returned one is dropped.
    pub(crate) fn bind_ingress(
        self: &Arc<Self>,
        address: SocketAddr,
    ) -> io::Result<Box<dyn Listener>> {
        if !self.address.is_some_and(|own| may_conflict(own, address)) {
            return self.network.listen(address);
        }

        // `guard` takes the lock when it is dropped. It is declared before `state`, so that an error releases the lock
        // first, and does not deadlock. After such an error, the guard lets the proxy bind its own listener again.
        let guard = VacateGuard(self.clone());
        let mut state = self.state();
        let listener = match self.network.listen(address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && state.listener.is_some() => {
                state.listener = None;
                state.is_displaced = true;
                self.network.listen(address)
            }
            result => result,
        }?;
        Ok(Box::new(IngressListener {
            listener,
            _guard: guard,
        }))
    }

    /// Warns if a reload has given the port to an ingress, so that nodes can no longer connect by WebSocket. Call it
    /// after each replacement of the ingresses.
    ///
    /// `accepts_nodes` is whether any ingress accepts the WebSockets of nodes. There is no warning in that case.
    pub(crate) fn ingresses_replaced(&self, accepts_nodes: bool) {
        let mut state = self.state();
        state.is_shared = accepts_nodes;
        if std::mem::take(&mut state.is_displaced) && !accepts_nodes {
            self.warn_unbound(&io::ErrorKind::AddrInUse.into());
        }
    }

    /// Warns that the proxy runs without its own listener, because `error` prevents it from binding the port.
    pub(super) fn warn_unbound(&self, error: &io::Error) {
        let Some(address) = self.address else { return };
        let why = if error.kind() == io::ErrorKind::AddrInUse {
            "is in use".to_owned()
        } else {
            format!("cannot be bound ({error})")
        };
        tracing::warn!(
            target: log_target::PROXY,
            "no WebSocket listener: tcp {address} {why}; set quic.websocket_listen to a free address or \"off\""
        );
    }

    fn bind_locked(&self, state: &mut PortState) -> io::Result<()> {
        if let Some(address) = self.address {
            let accepted = stream::unfold(self.network.listen(address)?, |listener| async move {
                Some((listener.accept().await, listener))
            });
            state.listener = Some(accepted.boxed());
            state.is_displaced = false;
        }
        Ok(())
    }

    fn state(&self) -> MutexGuard<'_, PortState> {
        self.state.lock()
    }
}

impl fmt::Debug for WebSocketPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("WebSocketPort").field(&self.address).finish()
    }
}

/// Whether listeners on the two addresses can conflict. The families are not compared, because `[::]` can include IPv4.
pub(crate) fn may_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let ip_a = a.ip().to_canonical();
    let ip_b = b.ip().to_canonical();
    a.port() == b.port() && (ip_a == ip_b || ip_a.is_unspecified() || ip_b.is_unspecified())
}

/// The listener of an ingress that may occupy the port for WebSockets.
#[derive(Debug)]
struct IngressListener {
    listener: Box<dyn Listener>,
    /// Declared last, so that `listener` has freed the port when the guard is dropped.
    _guard: VacateGuard,
}

impl Listener for IngressListener {
    fn accept(&self) -> BoxFuture<'_, AcceptResult> {
        self.listener.accept()
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Lets [`WebSocketPort::accept`] bind the port when dropped.
#[derive(Debug)]
struct VacateGuard(Arc<WebSocketPort>);

impl Drop for VacateGuard {
    fn drop(&mut self) {
        let mut state = self.0.state();
        state.is_vacated = true;
        if let Some(acceptor) = state.acceptor.take() {
            acceptor.wake();
        }
    }
}
