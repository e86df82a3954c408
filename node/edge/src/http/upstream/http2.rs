//! Requests to targets over HTTP/2. Concurrent requests of one site share a connection.

use std::sync::Arc;

use http::{Request, Response};
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::hop_by_hop;
use mesh_io::http::http2::{Attempts, Http2Sender, REQUESTS_MAX, SendFailure};
use mesh_io::http::idle::IdleTimer;
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::TraceContext;
use mesh_proxy::edge::{DialVersion, EdgeDialer, FailedDial, StreamRoute};
use parking_lot::MutexGuard;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::{
    Delivery, DeliveryError, Pool, RequestBody, Transport, Upstream, repetition, stream_of,
};

/// A connection, or its dial. The pool has one handle, and each request has one until the head of its response.
#[derive(Debug, Clone)]
pub(super) struct Http2Handle(Arc<Http2Connection>);

#[derive(Debug)]
struct Http2Connection {
    agent: AgentRef,
    dial_version: DialVersion,
    /// The most requests that wait for the dial: the limit of another connection to the target, if there is one.
    waiting_max: usize,
    /// The first request dials, and the others wait for its result.
    dialled: OnceCell<Result<DialledSender, FailedDial>>,
}

#[derive(Debug)]
struct DialledSender {
    requests: Http2Sender,
    route: StreamRoute,
    dialled_by: TraceContext,
    is_single_use: bool,
}

impl Http2Handle {
    pub(super) fn is_usable(&self, dialer: &EdgeDialer) -> bool {
        let is_open = |sender: &DialledSender| {
            !sender.is_single_use && !sender.route.is_silent() && !sender.requests.is_closed()
        };
        self.0
            .dialled
            .get()
            .is_none_or(|dialled| dialled.as_ref().is_ok_and(is_open))
            && dialer.dial_version(&self.0.agent) == self.0.dial_version
    }

    /// Returns its agent, and the version of its dial.
    pub(super) fn dialled_as(&self) -> (&AgentRef, DialVersion) {
        (&self.0.agent, self.0.dial_version)
    }

    fn sender(&self) -> Option<&Http2Sender> {
        Some(&self.0.dialled.get()?.as_ref().ok()?.requests)
    }

    fn has_room(&self, request: &Request<RequestBody>) -> bool {
        let may_wait = || Arc::strong_count(&self.0) <= self.0.waiting_max;
        self.sender().map_or_else(may_wait, |sender| {
            sender.has_room() && !sender.is_too_idle(request)
        })
    }
}

impl Upstream {
    fn http2_pool(&self) -> MutexGuard<'_, Pool<Http2Handle>> {
        self.http2.get(self.idle.shards.current()).lock()
    }

    /// Sends a request, and repeats it if the target has not processed it, as after a GOAWAY.
    pub(super) async fn send_http2(
        &self,
        delivery: &Delivery<'_>,
        mut request: Request<RequestBody>,
    ) -> Result<Response<ReceivedBody>, DeliveryError> {
        let may_share = !hop_by_hop::authenticates_connection(request.headers());
        let mut attempts = Attempts::default();
        loop {
            let is_last = !may_share || attempts.is_last();
            let handle = if is_last {
                self.new_handle(delivery, 1)
            } else {
                self.shared_handle(delivery, &request)
            };
            let mut is_reused = true;
            let dialled = handle.0.dialled.get_or_init(|| {
                is_reused = false;
                Box::pin(self.connect_http2(delivery))
            });
            let sender = match dialled.await {
                Ok(sender) => sender,
                Err(error) => {
                    return Err(DeliveryError::Unreached(error.clone(), Box::new(request)));
                }
            };
            // Other requests may have filled the connection during its dial.
            let Some(slot) = sender.requests.reserve() else {
                if sender.requests.requests_max() > 0 {
                    continue;
                }
                let error = delivery.dial.error(
                    Reason::Overloaded,
                    Diagnosis::new(
                        "the target accepts no request on its HTTP/2 connection",
                        "try again later",
                    ),
                );
                return Err(DeliveryError::Unreached(error, Box::new(request)));
            };
            if is_reused && let Err(error) = self.dialer.authorize(delivery.dial).await {
                return Err(DeliveryError::Unreached(*error, Box::new(request)));
            }
            delivery.access.set_dial_trace(sender.dialled_by);
            delivery.access.sending(&sender.route);
            let mut repeated = repetition(&request, delivery.access);
            let SendFailure { error, unprocessed } = tokio::select! {
                biased;
                sent = slot.send(request) => match sent {
                    Ok(response) => return Ok(response),
                    Err(failure) => failure,
                },
                again = self.rerouted(delivery, &sender.route, &mut repeated) => {
                    request = again?;
                    continue;
                }
            };
            // A target that resets only this stream would reset a repetition too.
            let repeated = repeated.filter(|_| is_reused && sender.requests.is_closed());
            match unprocessed
                .map(|request| *request)
                .or(repeated)
                .filter(|_| !is_last)
            {
                Some(again) => request = again,
                None => return Err(DeliveryError::Http2(error)),
            }
            attempts.failed(&sender.requests);
        }
    }

    fn new_handle(&self, delivery: &Delivery<'_>, waiting_max: usize) -> Http2Handle {
        let agent = delivery.key.agent.clone();
        Http2Handle(Arc::new(Http2Connection {
            dial_version: self.dialer.dial_version(&agent),
            agent,
            waiting_max,
            dialled: OnceCell::new(),
        }))
    }

    fn shared_handle(
        &self,
        delivery: &Delivery<'_>,
        request: &Request<RequestBody>,
    ) -> Http2Handle {
        let (mut pool, now) = (self.http2_pool(), Instant::now());
        let key = delivery.key.only_for(delivery.dial.site());
        let mut waiting_max = REQUESTS_MAX as usize;
        let age_max = key.age_max(hop_by_hop::is_repeatable(request));
        for handle in pool.shared(&key, age_max, now) {
            if handle.has_room(request) && handle.is_usable(&self.dialer) {
                return handle.clone();
            }
            waiting_max = handle
                .sender()
                .map_or(handle.0.waiting_max, Http2Sender::requests_max);
        }
        let handle = self.new_handle(delivery, waiting_max);
        pool.put(key, handle.clone(), now, now);
        self.idle.filled.notify_one();
        handle
    }

    async fn connect_http2(&self, delivery: &Delivery<'_>) -> Result<DialledSender, FailedDial> {
        let Delivery { key, dial, .. } = delivery;
        let began = Instant::now();
        let until = began + dial.deadline;
        let unsupported = || {
            dial.error(
                Reason::Unsupported,
                format!(
                    "{} (through agent {}) does not speak HTTP/2, which gRPC requires, as does target_http2",
                    key.target, key.agent
                ),
            )
        };
        // With `h2` alone, a target without it would fail the handshake, and the error would blame TLS.
        let transport = self.dial(delivery, &[b"h2", b"http/1.1"], until).await?;
        if let Transport::Right(tls) = &transport
            && tls.get_ref().1.alpn_protocol() != Some(b"h2")
        {
            return Err(unsupported());
        }
        let route = self.dialer.route_of(dial, stream_of(&transport));
        let is_single_use = stream_of(&transport).is_single_use();
        let idle = IdleTimer::new(self.notes.idle_limit(key), began.elapsed());
        let connected = Instant::now();
        let started =
            tokio::time::timeout_at(until, Http2Sender::start(transport, idle, &self.executor))
                .await;
        let rtt = route.rtt();
        delivery.access.timer.lock().add(connected.elapsed(), rtt);
        match started {
            Ok(Some(requests)) => Ok(DialledSender {
                requests,
                route,
                dialled_by: dial.trace,
                is_single_use,
            }),
            Ok(None) => Err(unsupported()),
            Err(_) => Err(dial.error(
                Reason::Timeout,
                Diagnosis::new(
                    format!("the target did not begin HTTP/2 within {:?}", dial.deadline),
                    "check that a server for HTTP/2 or gRPC listens there",
                ),
            )),
        }
    }
}
