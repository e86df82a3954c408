//! A relay for one connection that keeps the HTTP version and the headers of its messages. A [`Handler`] sees each
//! request, and selects its destination. Other protocols pass unchanged.

mod body;
mod detect;
mod half_close;
mod upstream;

use std::error::Error;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, UPGRADE};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use tokio_util::sync::CancellationToken;

pub use self::body::{ExchangeProgress, RelayBody, full, received};
pub use self::detect::may_be_http;
use self::detect::{ClientProtocol, detect};
pub use self::half_close::ClientEnd;
use self::half_close::ClientSocket;
pub use self::upstream::{Upstream, send_once};
use super::abandoned::HalfClosedClients;
use super::body::ReceivedBody;
use super::connection::{ConnectionState, UserIo};
use super::error::is_unprocessed;
use super::executor::TrackedExecutor;
use super::hop_by_hop::list_has;
use super::server::{HttpServer, RelayService};
use super::upgrade::{check_connect, is_accepted, target_stream, user_socket};
use crate::forward;
use crate::log_target;
use crate::net::rewound::Rewound;
use crate::net::{BoxFuture, Socket};
use crate::slots::ApplicationId;
use crate::tasks::or_pending;

/// How long connections to targets may take to close after that of the client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The decisions of a relay.
pub trait Handler: Send + Sync + 'static {
    /// Whether clients of other protocols are reset, so that no byte reaches the target before a request.
    fn is_http1_only(&self) -> bool {
        false
    }

    /// Connects to the default target, if there is no open connection to it.
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>>;

    /// Answers a request, usually with [`Upstream::send`]. Messages must keep their extensions. An error resets the
    /// client's connection or HTTP/2 stream.
    fn exchange<'a>(
        &'a self,
        request: Request<RelayBody>,
        target: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>>;

    /// Returns where this connection counts while its client is half-closed, if other users share its limits. A target
    /// that hangs does not react to the half-close.
    fn half_closed_clients(&self) -> Option<(&HalfClosedClients, ApplicationId)> {
        None
    }

    /// May wrap the socket of a client that does not speak HTTP, or has upgraded its connection.
    fn raw(&self, client: Box<dyn Socket>, _is_upgrade: bool) -> Box<dyn Socket> {
        client
    }
}

/// Relays until the connection of `client` has ended. `target` is a connection to the default target. After `leaving`,
/// only the first request and those that have begun are completed. Dropping the future cuts all requests.
pub fn serve(
    client: Box<dyn Socket>,
    target: Option<Box<dyn Socket>>,
    handler: Box<dyn Handler>,
    leaving: BoxFuture<'static, ()>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let cut = CancellationToken::new();
        let executor = TrackedExecutor::new(cut.clone());
        let _cut = cut.drop_guard();
        if let Err(error) = run(client, target, handler, leaving, &executor).await {
            tracing::debug!(target: log_target::HTTP, %error, "a relayed connection failed");
        }
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, executor.join()).await;
    })
}

async fn run(
    mut client: Box<dyn Socket>,
    mut target: Option<Box<dyn Socket>>,
    handler: Box<dyn Handler>,
    leaving: BoxFuture<'static, ()>,
    executor: &TrackedExecutor,
) -> io::Result<()> {
    client.set_reset_on_close(true);
    let (protocol, read) = detect(&mut client, &mut target, &*handler).await;
    if handler.is_http1_only() && protocol != ClientProtocol::Http1 {
        return Err(io::Error::other("the client sent no HTTP/1 request"));
    }
    if protocol == ClientProtocol::Other {
        let client = handler.raw(Box::new(Rewound::new(read, client)), false);
        let target = match target {
            Some(target) => target,
            None => handler.connect().await?,
        };
        return forward::sockets(client, target)
            .await
            .map_err(io::Error::other);
    }
    // From here on, `UserIo` decides about a reset.
    client.set_reset_on_close(false);
    let relay = Arc::new(RelayedConnection {
        handler,
        target: Upstream::new(target, executor.clone()),
        state: ConnectionState::new(protocol == ClientProtocol::Http1),
        upgrade: OnceLock::new(),
        first_request: CancellationToken::new(),
        last_response: CancellationToken::new(),
    });
    relay.serve_http(client, read, leaving).await?;
    let Some((client, target)) = relay.upgrade.get().cloned() else {
        return Ok(());
    };
    relay.target.close();
    let (target, read) = target_stream::<Box<dyn Socket>>(target).await?;
    let client = user_socket(client, &relay.state, Bytes::new()).await?;
    let client = relay.handler.raw(Box::new(client), true);
    forward::sockets(client, Box::new(Rewound::new(read, target)))
        .await
        .map_err(io::Error::other)
}

struct RelayedConnection {
    handler: Box<dyn Handler>,
    target: Upstream,
    state: Arc<ConnectionState>,
    /// The sides of the client and of the target, after the target has accepted an upgrade.
    upgrade: OnceLock<(OnUpgrade, OnUpgrade)>,
    /// Cancelled when a request has arrived.
    first_request: CancellationToken,
    /// Cancelled by a response after which the client expects the end of the connection.
    last_response: CancellationToken,
}

impl RelayedConnection {
    async fn serve_http(
        self: &Arc<Self>,
        client: Box<dyn Socket>,
        read: Bytes,
        leaving: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        let broken = client.broken();
        let client = ClientSocket::new(client, self.state.clone());
        let io = UserIo::new(Box::new(client), read, self.state.clone()).unwatched();
        let relay = self.clone();
        let service: RelayService =
            Box::new(move |request| Box::pin(relay.clone().exchange(request)));
        let closing = async {
            self.first_request.cancelled().await;
            self.last_response.run_until_cancelled(leaving).await;
        };
        let clients = self.handler.half_closed_clients();
        let displaced = clients
            .map(|(clients, application)| clients.displaced(&self.state, move || application));
        let server = HttpServer::transparent(self.target.executor().clone());
        tokio::select! {
            biased;
            served = server.relay(io, service, Box::pin(closing)) => served.map_err(io::Error::other),
            () = broken => Err(io::ErrorKind::ConnectionReset.into()),
            () = or_pending(displaced) => Err(io::Error::other("too many half-closed clients wait")),
        }
    }

    async fn exchange(
        self: Arc<Self>,
        request: Request<ReceivedBody>,
    ) -> Result<Response<RelayBody>, h2::Error> {
        self.first_request.cancel();
        let checked = check_connect(&request);
        let (mut head, body) = request.into_parts();
        let (progress, body) = ExchangeProgress::begin(self.state.clone(), received(body));
        if let Err(why) = checked {
            self.last_response.cancel();
            let response = Response::builder()
                .status(StatusCode::BAD_REQUEST)
                .header(CONNECTION, "close");
            let response = response.body(progress.response(full(why)));
            return response.map_err(|_| h2::Reason::INTERNAL_ERROR.into());
        }
        let (method, upgrade) = (head.method.clone(), head.extensions.remove::<OnUpgrade>());
        // The handler would not see the requests that follow this upgrade.
        if list_has(&head.headers, &UPGRADE, "h2c") {
            head.headers.remove(UPGRADE);
        }
        // After an upgrade, the half-close must follow the client's remaining bytes.
        if method != Method::CONNECT && !head.headers.contains_key(UPGRADE) {
            head.extensions
                .insert(ClientEnd(self.state.half_closed.clone()));
        }
        let response = self
            .handler
            .exchange(Request::from_parts(head, body), &self.target)
            .await;
        let (mut head, mut body) = response
            .map_err(|error| {
                tracing::debug!(target: log_target::HTTP, %error, "a relayed request failed");
                reset_reason(&error)
            })?
            .into_parts();
        if is_accepted(method == Method::CONNECT, head.status) {
            let sides = upgrade
                .zip(head.extensions.remove::<OnUpgrade>())
                .filter(|_| self.state.is_http1());
            let _ = self
                .upgrade
                .set(sides.ok_or(h2::Reason::HTTP_1_1_REQUIRED)?);
        } else if head.version == Version::HTTP_10
            && !list_has(&head.headers, &CONNECTION, "keep-alive")
        {
            self.last_response.cancel();
        }
        if method == Method::HEAD {
            body = full("");
        }
        Ok(Response::from_parts(head, progress.response(body)))
    }
}

/// Returns the code for the client's HTTP/2 stream, by which it decides whether to repeat the request.
fn reset_reason(error: &io::Error) -> h2::Reason {
    let mut causes = std::iter::successors(error.source(), |&cause| cause.source());
    let reason = causes.find_map(|cause| {
        let cause = cause.downcast_ref::<h2::Error>()?;
        is_unprocessed(cause)
            .then_some(h2::Reason::REFUSED_STREAM)
            .or(cause.reason())
    });
    reason.unwrap_or(h2::Reason::INTERNAL_ERROR)
}

#[cfg(test)]
mod tests;
