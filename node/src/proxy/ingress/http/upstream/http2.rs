//! Requests to targets over HTTP/2, which gRPC requires. Concurrent requests share a connection.

use std::sync::Arc;

use http::{Request, Response};
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::TraceContext;
use parking_lot::MutexGuard;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use super::{Delivery, DeliveryError, Pool, RequestBody, Transport, Upstream, stream_of};
use crate::http::body::ReceivedBody;
use crate::http::hop_by_hop;
use crate::http::http2::{Http2Sender, REQUESTS_MAX, SendFailure};
use crate::proxy::router::{DialError, DialVersion, Router};

/// Keeps a connection open. The pool has one lease, and each request has one until its response ends.
#[derive(Debug, Clone)]
pub(in super::super) struct Http2Lease(Arc<Http2Connection>);

#[derive(Debug)]
struct Http2Connection {
    agent: AgentRef,
    dial_version: DialVersion,
    /// The first request dials, and the others wait for its result.
    dialled: OnceCell<Result<DialledSender, DialError>>,
}

#[derive(Debug)]
struct DialledSender {
    requests: Http2Sender,
    dialled_by: TraceContext,
    is_single_use: bool,
}

impl Http2Lease {
    pub(super) fn is_usable(&self, router: &Router) -> bool {
        let is_open =
            |sender: &DialledSender| !sender.is_single_use && !sender.requests.is_closed();
        self.0
            .dialled
            .get()
            .is_none_or(|dialled| dialled.as_ref().is_ok_and(is_open))
            && router.dial_version(&self.0.agent) == self.0.dial_version
    }

    fn has_capacity(&self) -> bool {
        let sender = self
            .0
            .dialled
            .get()
            .and_then(|dialled| dialled.as_ref().ok());
        Arc::strong_count(&self.0) <= REQUESTS_MAX as usize
            && !sender.is_some_and(|sender| sender.requests.has_bulk_transfer())
    }
}

impl Upstream {
    pub(super) fn http2_pool(&self) -> MutexGuard<'_, Pool<Http2Lease>> {
        self.http2.get(self.idle.shards.current()).lock()
    }

    /// Sends a request. The extensions of the response contain its [`Http2Lease`].
    pub(super) async fn send_http2(
        &self,
        delivery: &Delivery<'_>,
        mut request: Request<RequestBody>,
    ) -> Result<Response<ReceivedBody>, DeliveryError> {
        let mut may_share = !hop_by_hop::authenticates_connection(request.headers());
        loop {
            let lease = if may_share {
                self.shared_lease(delivery)
            } else {
                self.new_lease(delivery)
            };
            let mut is_reused = true;
            let dialled = lease.0.dialled.get_or_init(|| {
                is_reused = false;
                Box::pin(self.connect_http2(delivery))
            });
            let sender = match dialled.await {
                Ok(sender) => sender,
                Err(error) => {
                    return Err(DeliveryError::Unreached(error.clone(), Box::new(request)));
                }
            };
            may_share = false;
            // A new dial reports and records the refusal.
            if is_reused && self.router.authorize(delivery.dial).await.is_err() {
                continue;
            }
            delivery.access.set_dial_trace(sender.dialled_by);
            let silence = async {
                // The call cannot be repeated, but later ones avoid the connection once the silence is detected.
                self.router.silence(delivery.dial).await;
                std::future::pending().await
            };
            let sent = tokio::select! {
                biased;
                sent = sender.requests.send(request) => sent,
                never = silence => never,
            };
            match sent {
                Ok(mut response) => {
                    response.extensions_mut().insert(lease);
                    return Ok(response);
                }
                Err(SendFailure { error, unsent }) => match unsent.filter(|_| is_reused) {
                    Some(unsent) => request = *unsent,
                    None => return Err(DeliveryError::Http2(error)),
                },
            }
        }
    }

    fn new_lease(&self, delivery: &Delivery<'_>) -> Http2Lease {
        let agent = delivery.key.agent.clone();
        Http2Lease(Arc::new(Http2Connection {
            dial_version: self.router.dial_version(&agent),
            agent,
            dialled: OnceCell::new(),
        }))
    }

    fn shared_lease(&self, delivery: &Delivery<'_>) -> Http2Lease {
        let (mut pool, now) = (self.http2_pool(), Instant::now());
        let can_serve = |lease: &&Http2Lease| lease.has_capacity() && lease.is_usable(&self.router);
        if let Some(lease) = pool.shared(&delivery.key, now).find(can_serve) {
            return lease.clone();
        }
        let lease = self.new_lease(delivery);
        pool.put(delivery.key.clone(), lease.clone(), now, None, now);
        self.idle.filled.notify_one();
        lease
    }

    async fn connect_http2(&self, delivery: &Delivery<'_>) -> Result<DialledSender, DialError> {
        let Delivery { key, dial, .. } = delivery;
        let until = Instant::now() + dial.deadline;
        let unsupported = || {
            dial.error(
                Reason::Unsupported,
                format!(
                    "{} (through agent {}) does not speak HTTP/2, which gRPC requires",
                    key.target, key.agent
                ),
            )
        };
        // With `h2` alone, a target without it would fail the handshake, and the error would blame TLS.
        let transport = self
            .dial(key.scheme, &[b"h2", b"http/1.1"], dial, until)
            .await?;
        if let Transport::Right(tls) = &transport
            && tls.get_ref().1.alpn_protocol() != Some(b"h2")
        {
            return Err(unsupported());
        }
        let is_single_use = stream_of(&transport).is_single_use();
        match tokio::time::timeout_at(until, Http2Sender::start(transport, &self.executor)).await {
            Ok(Some(requests)) => Ok(DialledSender { requests, dialled_by: dial.trace, is_single_use }),
            Ok(None) => Err(unsupported()),
            Err(_) => Err(dial.error(Reason::Timeout, format!("the target did not begin HTTP/2 within {:?}; check that a gRPC server listens there", dial.deadline))),
        }
    }
}
