//! Connections from the session's commands to services and other targets of the agent.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::FutureExt as _;
use http::{HeaderMap, HeaderValue, Method, Version};
use hyper::rt::Executor as _;
use mesh_api::workload::WorkloadService;
use mesh_io::forward::ForwardError;
use mesh_io::forward::resumable::RelayError;
use mesh_io::net::{Socket, pipe};
use mesh_io::throttle::Throttle;
use mesh_proto::intercept::{BAGGAGE_KEY, flags};
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_user::{DialError, Event, Request, UserDialer, UserStream};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{Connect, Direction, Recorder, Route, recorded};

const BAGGAGE: &str = "baggage";

/// What all outgoing connections of a session use.
#[derive(Clone)]
pub(crate) struct OutgoingContext {
    pub(crate) recorder: Recorder,
    pub(crate) dialer: UserDialer,
    pub(crate) agent: AgentRef,
    pub(crate) warnings: mpsc::Sender<String>,
}

/// The other end of outgoing connections.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination {
    /// The name of its service, or its address.
    pub(crate) label: String,
    /// The target in messages.
    pub(crate) shown: Target,
    /// Its host and port for the commands of the session.
    pub(crate) address: String,
    pub(crate) is_http: bool,
    /// See [`WorkloadService::may_be_http`].
    pub(crate) may_be_http: bool,
    /// Its forms, because a grant or an allow rule may cover only one of them. At least one.
    pub(crate) targets: Vec<Target>,
}

impl From<&WorkloadService> for Destination {
    fn from(service: &WorkloadService) -> Self {
        Self {
            label: service.name.to_string(),
            shown: Target::Service(service.name.clone()),
            address: format!("{}:{}", service.name, service.port),
            is_http: service.is_http,
            may_be_http: service.may_be_http,
            targets: [&service.name]
                .into_iter()
                .chain(&service.alias)
                .cloned()
                .map(Target::Service)
                .collect(),
        }
    }
}

/// Dials, relays and records the connections to one destination.
pub(crate) struct Outgoing {
    context: OutgoingContext,
    pub(crate) destination: Destination,
    /// The position of the last target that was allowed.
    allowed: AtomicUsize,
    /// Whether that target was allowed at the last dial.
    is_proven: AtomicBool,
    /// Each kind of failure is shown once, until a dial succeeds.
    failures: Mutex<Throttle<&'static str>>,
}

impl Outgoing {
    pub(crate) fn new(context: OutgoingContext, destination: Destination) -> Arc<Self> {
        Arc::new(Self {
            context,
            destination,
            allowed: AtomicUsize::new(0),
            is_proven: AtomicBool::new(false),
            failures: Mutex::new(Throttle::once()),
        })
    }

    /// Dials for a client that has not connected yet. The caller reports a failure.
    pub(crate) async fn dial_ahead(self: &Arc<Self>) -> Result<UserStream, DialError> {
        let dialled = self.dial(None).await;
        dialled.inspect_err(|error| {
            self.context
                .recorder
                .failed(&self.route(), &error.to_string());
        })
    }

    /// Relays a connection to its end. If that is not orderly, the client gets a reset and the developer a warning.
    /// The caller reports a failed dial. `ahead` is the stream of [`Self::dial_ahead`].
    pub(crate) async fn relay(
        self: Arc<Self>,
        mut client: Box<dyn Socket>,
        ahead: Option<UserStream>,
    ) -> Result<(), DialError> {
        let (recorder, route) = (&self.context.recorder, self.route());
        if route.is_http || self.destination.may_be_http {
            // The dial gets no early data, because the first request must pass the relay too.
            let dialled = self.stream(ahead, None).await;
            let stream =
                dialled.inspect_err(|error| recorder.failed(&route, &error.to_string()))?;
            let (target, transfer) = pipe::through(|far| stream.forward(far));
            let address = self.destination.address.clone();
            let serving = if route.is_http {
                recorder.serve_http(&route, address, client, target).boxed()
            } else {
                recorder
                    .serve_undeclared(&route, address, client, target)
                    .boxed()
            };
            tokio::join!(serving, transfer.map(|ended| self.report_end(&ended)));
            return Ok(());
        }
        let recording = recorder.store.begin(&route);
        client = recorded::socket(client, recording.clone());
        let dialled = self.stream(ahead, Some(&mut *client)).await;
        let stream = dialled.inspect_err(|error| recording.fail(error))?;
        let ended = stream.forward(client).await;
        self.report_end(&ended);
        if let Err(error) = ended {
            recording.update(|entry| entry.error = Some(error.to_string()));
        }
        Ok(())
    }

    /// Reports a failed dial for a connection to `local`, unless the last one had the same reason.
    pub(crate) fn refused(&self, local: SocketAddr, reason: &'static str, message: String) {
        if self.failures.lock().should_report(reason) {
            self.context.dialer.report(&Event::Refused {
                local: local.to_string(),
                remote: format!("{}/{}", self.context.agent, self.destination.shown),
                reason,
                message,
                untold: 0,
            });
        }
    }

    fn report_end(&self, ended: &Result<(), RelayError>) {
        let error: &dyn Display = match ended {
            Ok(()) | Err(RelayError::Forward(ForwardError::Socket(_))) => return,
            Err(RelayError::Forward(ForwardError::Stream(error))) => error,
            Err(error) => error,
        };
        if self.failures.lock().should_report("cut") {
            let label = &self.destination.label;
            // If the queue is full, the developer has enough warnings.
            let _ = self.context.warnings.try_send(format!(
                "a connection to {label} was cut, and your program got a reset: {error}"
            ));
        }
    }

    async fn stream(
        &self,
        ahead: Option<UserStream>,
        client: Option<&mut dyn Socket>,
    ) -> Result<UserStream, DialError> {
        match ahead {
            Some(stream) => Ok(stream),
            None => self.dial(client).await,
        }
    }

    async fn dial(&self, mut client: Option<&mut dyn Socket>) -> Result<UserStream, DialError> {
        let targets = &self.destination.targets;
        let first = self.allowed.load(Ordering::Relaxed);
        let mut refusal = None;
        // Early data would be lost with a refusal, so a dial with it tries only one target.
        let is_settled = client.is_some() && self.is_proven.load(Ordering::Relaxed);
        let count = if is_settled { 1 } else { targets.len() };
        for (position, target) in targets.iter().enumerate().cycle().skip(first).take(count) {
            let request = Request {
                agent: self.context.agent.clone(),
                target: target.clone(),
            };
            let early = client.take().filter(|_| count == 1);
            match Box::pin(self.context.dialer.dial_resumable(&request, early)).await {
                Ok(stream) => {
                    self.allowed.store(position, Ordering::Relaxed);
                    self.is_proven.store(true, Ordering::Relaxed);
                    self.failures.lock().reset();
                    return Ok(stream);
                }
                Err(
                    error @ DialError::Refused {
                        reason: Reason::NotAllowed,
                        ..
                    },
                ) => refusal = refusal.or(Some(error)),
                Err(error) => return Err(error),
            }
        }
        self.is_proven.store(false, Ordering::Relaxed);
        Err(refusal.unwrap_or(DialError::Ended(None)))
    }

    fn route(self: &Arc<Self>) -> Route {
        let outgoing = self.clone();
        let connect: Connect = Arc::new(move || {
            let outgoing = outgoing.clone();
            Box::pin(async move {
                let stream = outgoing.dial(None).await.map_err(io::Error::other)?;
                let (socket, transfer) = pipe::through(|far| stream.forward(far));
                let executor = outgoing.context.recorder.executor.clone();
                executor.execute(transfer.map(move |ended| outgoing.report_end(&ended)));
                Ok(socket)
            })
        });
        Route {
            direction: Direction::Outgoing,
            service: self.destination.label.clone(),
            is_http: self.destination.is_http,
            connect,
        }
    }
}

/// Returns whether an HTTP proxy would pass the request on, and with it a flag, perhaps to a third party.
pub(super) fn is_for_proxy<B>(request: &http::Request<B>) -> bool {
    request.method() == Method::CONNECT
        || (request.version() < Version::HTTP_2 && request.uri().authority().is_some())
}

/// Adds `flag` to the baggage, unless that has a flag. The result is one field, because many servers read only one.
pub(super) fn add_flag(headers: &mut HeaderMap, flag: &str) {
    let fields: Vec<_> = headers
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .collect();
    // A request for another session must neither reveal this flag to it, nor be diverted by it at a later service.
    if flags(&fields).iter().any(|other| *other != flag.as_bytes()) {
        return;
    }
    let member = format!("{BAGGAGE_KEY}={flag}");
    let mut values: Vec<_> = headers
        .get_all(BAGGAGE)
        .iter()
        .map(HeaderValue::as_bytes)
        .filter(|value| !value.is_empty())
        .collect();
    let has_flag = values
        .iter()
        .flat_map(|value| value.split(|byte| *byte == b','))
        .filter_map(|member| member.split(|byte| *byte == b'=').next())
        .any(|key| key.trim_ascii() == BAGGAGE_KEY.as_bytes());
    values.push(member.as_bytes());
    if !has_flag && let Ok(value) = HeaderValue::from_bytes(&values.join(&b',')) {
        headers.insert(BAGGAGE, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_for_a_proxy_are_recognized() {
        for (method, uri, version, expected) in [
            ("GET", "/", Version::HTTP_11, false),
            ("GET", "http://example.com/", Version::HTTP_2, false),
            ("GET", "http://example.com/", Version::HTTP_11, true),
            ("CONNECT", "example.com:443", Version::HTTP_2, true),
        ] {
            let request = http::Request::builder().method(method).uri(uri);
            let request = request.version(version).body(()).unwrap();
            assert_eq!(is_for_proxy(&request), expected, "{request:?}");
        }
    }

    #[test]
    fn flag_joins_the_baggage_once() {
        for (fields, expected) in [
            (&[""][..], "mesh-session=f"),
            (
                &["a=1", "my-mesh-session=2"],
                "a=1,my-mesh-session=2,mesh-session=f",
            ),
            (&["a=1, mesh-session = other"], "a=1, mesh-session = other"),
        ] {
            let mut headers = HeaderMap::new();
            for field in fields {
                headers.append(BAGGAGE, HeaderValue::from_static(field));
            }
            add_flag(&mut headers, "f");
            assert_eq!(
                (headers.len(), headers[BAGGAGE].to_str().unwrap()),
                (1, expected)
            );
        }
    }
}
