//! Connects a client to a service whose traffic may be *split* between the real service and developers.
//!
//! A developer session can *intercept* a service: it then receives the service's connections, or selected HTTP
//! requests, on the developer's machine. The real service is called the *original*. A session can also *expose* a port
//! under a new service name, which has no original. [`crate::intercepts`] keeps the registry of both.
//!
//! [`connect`] is called for TCP dials if the config has workloads, and for all clients of `service.listen`:
//!
//! | target | the client is connected to |
//! |---|---|
//! | an exposed port | its session |
//! | an intercepted HTTP service | a relay in this process, which sends each request to a session or to the original |
//! | another intercepted service | its session, or the original if the session does not answer |
//! | a service that may be intercepted later | the original, through an [`UnsplitSocket`] |
//! | any other target | that target, directly |

use std::io;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use mesh_agent::extension::{Interceptor, Relay};
use mesh_agent::targets::{CONNECT_TIMEOUT, DialledAddress, TargetConnection, TargetConnector};
use mesh_api::admin_api::InterceptReport;
use mesh_io::changes::Watcher;
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::http::transparent::{self, Handler, RelayBody, Upstream};
use mesh_io::net::{BoxFuture, Socket, pipe};
use mesh_io::slots::ApplicationId;
use mesh_proto::name::ServiceName;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proto::wire::{Protocol, Refused};
use tokio::time::Instant;

use crate::DevelopContext;
use crate::intercepts::split::{InterceptWatch, Session as _, UnsplitSocket, exchange};
use crate::intercepts::{ConnectError, Intercept};

/// The intercepts and exposed ports of all sessions, as the agent sees them.
#[derive(Debug)]
pub(super) struct SessionInterceptor(pub(super) Arc<DevelopContext>);

impl Interceptor for SessionInterceptor {
    fn is_enabled(&self) -> bool {
        !self.0.config().sessions.workloads.is_empty()
    }

    fn exposes(&self, name: &ServiceName) -> bool {
        self.0.intercepts.exposed(name).is_some()
    }

    fn exposed_names(&self) -> Vec<ServiceName> {
        self.0.intercepts.exposed_names()
    }

    fn changes(&self) -> Watcher {
        self.0.intercepts.changes()
    }

    fn reports(&self) -> Vec<InterceptReport> {
        self.0.intercepts.reports()
    }

    fn end(&self, id: u64) -> bool {
        self.0.intercepts.end_by_id(id)
    }

    fn join(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.copies.join())
    }
}

impl Relay for SessionInterceptor {
    fn connect<'a>(
        &'a self,
        connector: &'a Arc<TargetConnector>,
        target: &'a Target,
        started: Instant,
        deadline: Duration,
        dialled: &'a mut Option<DialledAddress>,
    ) -> BoxFuture<'a, Result<TargetConnection, Refused>> {
        Box::pin(connect(
            &self.0, connector, target, started, deadline, dialled,
        ))
    }
}

/// Connects to `target`, or to the sessions that intercept or expose it. `deadline` counts from `started`.
async fn connect(
    develop: &Arc<DevelopContext>,
    connector: &Arc<TargetConnector>,
    target: &Target,
    started: Instant,
    deadline: Duration,
    dialled: &mut Option<DialledAddress>,
) -> Result<TargetConnection, Refused> {
    // A target that cannot be intercepted is an exposed port or an ordinary target.
    let Some(service) = SplitService::find(develop, connector, target) else {
        if let Target::Service(name) = target
            && let Some(exposed) = develop.intercepts.exposed(name)
        {
            return connect_session(&exposed).await?.ok_or_else(|| {
                let message = format!(
                    "the session of {} that exposes {name} does not answer",
                    exposed.user()
                );
                Refused::new(Reason::Unreachable, &message)
            });
        }
        return connector
            .connect(target, started, deadline, dialled)
            .await
            .map(Into::into);
    };

    if service.is_http && service.is_intercepted() {
        // The relay connects to the original on demand, so that developers get their requests while it is down.
        *dialled = Some(DialledAddress::Target(service.address.clone()));
        let (socket, client) = pipe::pair();
        return Ok(TargetConnection {
            socket,
            relay: Some(service.relay(client, None)),
        });
    }

    if !service.is_http
        && let Some(intercept) = develop.intercepts.select_tcp(&service.name)
    {
        return match connect_session(&intercept).await? {
            Some(connection) => Ok(connection),
            None => connector
                .connect(target, started, deadline, dialled)
                .await
                .map(Into::into),
        };
    }

    // No session intercepts the service now, but one may begin to while this connection is open. The `UnsplitSocket`
    // passes bytes unchanged until then. During an intercept it closes when it is idle, or hands an HTTP/1 connection
    // over to the relay at its next request. Until it does either, the guard counts it as a connection that bypasses
    // intercepts.
    let original = connector
        .connect(target, started, deadline, dialled)
        .await?;
    let guard = develop.intercepts.unsplit(&service.name);
    let (socket, handover) =
        UnsplitSocket::new(original, Arc::new(service.clone()), service.is_http);
    let relay = async move {
        let sockets = handover.await;
        drop(guard);
        if let Ok((client, original)) = sockets {
            service.relay(client, Some(original)).await;
        }
    };
    Ok(TargetConnection {
        socket: Box::new(socket),
        relay: Some(Box::pin(relay)),
    })
}

/// Opens a connection to the developer session of `intercept`. Returns `None` if the session does not answer.
async fn connect_session(intercept: &Arc<Intercept>) -> Result<Option<TargetConnection>, Refused> {
    match intercept.connect().await {
        Ok(stream) => Ok(Some(TargetConnection {
            socket: stream,
            relay: None,
        })),
        Err(ConnectError::Unanswered) => Ok(None),
        Err(ConnectError::Refused(why)) => Err(Refused::new(Reason::Refused, &why)),
    }
}

/// A configured service that a `[[workload]]` permits developers to intercept.
///
/// It has two roles for one connection. As an [`InterceptWatch`], it reports to an [`UnsplitSocket`] when an intercept
/// begins. As a [`Handler`], it selects the destination of each request of the HTTP relay.
#[derive(Clone)]
struct SplitService {
    develop: Arc<DevelopContext>,
    connector: Arc<TargetConnector>,
    name: ServiceName,
    /// The address of the original.
    address: Target,
    is_http: bool,
}

impl SplitService {
    /// Finds the service that `target` names, by its name or its address. If several services have that address, it
    /// prefers an intercepted one.
    fn find(
        develop: &Arc<DevelopContext>,
        connector: &Arc<TargetConnector>,
        target: &Target,
    ) -> Option<Self> {
        let config = develop.config();
        let workloads = &config.sessions.workloads;
        let service = config
            .services
            .iter()
            .filter(|service| service.protocol != Protocol::UDP)
            .filter(|service| {
                service.address == *target
                    || matches!(target, Target::Service(name) if *name == service.name)
            })
            .filter(|service| {
                workloads
                    .iter()
                    .any(|workload| config.sessions.permits_intercept(workload, &service.name))
            })
            // `false` sorts first, so an intercepted service wins.
            .min_by_key(|service| !develop.intercepts.is_intercepted(&service.name))?;
        Some(Self {
            develop: develop.clone(),
            connector: connector.clone(),
            name: service.name.clone(),
            address: service.address.clone(),
            is_http: service.protocol == Protocol::Http,
        })
    }

    /// Returns the future that relays the HTTP requests of `client`. Without `original`, the relay connects to the
    /// original when a request needs it.
    fn relay(
        self,
        client: Box<dyn Socket>,
        original: Option<Box<dyn Socket>>,
    ) -> BoxFuture<'static, ()> {
        let leaving = self.leaving();
        transparent::serve(client, original, Box::new(self), leaving)
    }
}

impl InterceptWatch for SplitService {
    fn is_intercepted(&self) -> bool {
        let intercepts = &self.develop.intercepts;
        if self.is_http {
            return intercepts.is_intercepted(&self.name);
        }
        // A TCP connection may have state, so it is closed only for a session that is active and can replace it.
        let selected = intercepts.select_tcp(&self.name);
        selected.is_some_and(|intercept| intercepts.is_active(intercept.id))
    }

    fn leaving(&self) -> BoxFuture<'static, ()> {
        self.connector.leaving()
    }

    fn changes(&self) -> Watcher {
        self.develop.intercepts.changes()
    }
}

impl Handler for SplitService {
    /// Connects to the original, when the relay needs a new connection to it.
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let connected = self
                .connector
                .connect(&self.address, Instant::now(), CONNECT_TIMEOUT, &mut None)
                .await;
            connected.map_err(|refused| {
                // Without the refusal's message, because visitors of a site must not learn private addresses.
                let message = format!(
                    "cannot connect to the service {}: {}",
                    self.name, refused.reason
                );
                io::Error::new(io::ErrorKind::NotConnected, message)
            })
        })
    }

    /// Returns where this connection counts while its client has closed its direction and still waits for a response.
    /// Such connections are limited for each service, because a target that hangs never ends them.
    fn half_closed_clients(&self) -> Option<(&HalfClosedClients, ApplicationId)> {
        Some((&self.develop.half_closed, ApplicationId::of(&self.name)))
    }

    /// Sends one request to the session whose intercept matches it, or else to the original.
    fn exchange<'a>(
        &'a self,
        request: Request<RelayBody>,
        original: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        Box::pin(async move {
            let selected = self.develop.intercepts.select(&self.name, &request);
            // An intercept can ask for only a copy of each request. Such a copy ends when the agent shuts down.
            let copies = (&self.develop.copies, || self.leaving());
            exchange(request, selected, (original, self), copies).await
        })
    }
}
