//! One connection that the kernel has redirected to the tap.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::header::UPGRADE;
use http::{Request, Response};
use mesh_agent::targets::CONNECT_TIMEOUT;
use mesh_io::forward;
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::http::transparent::{self, Handler, RelayBody, Upstream, may_be_http};
use mesh_io::net::{self, BoxFuture, Socket};
use mesh_io::slots::ApplicationId;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::application::ApplicationSocket;
use super::process::Tap;
use super::redirect;
use super::routes::Splitting;
use crate::intercepts::ConnectError;
use crate::intercepts::split::{self, Session as _};
use crate::log_target;

/// The wait for a client's first bytes on a port of unknown protocol. A silent client may expect a greeting.
const FIRST_BYTES_TIMEOUT: Duration = Duration::from_millis(20);

/// The same if a silent client goes to a session as a whole, so that a late request with another flag does not.
const WHOLE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// The most bytes by which such a protocol is recognized.
const FIRST_BYTES_MAX: usize = 256;

struct Connection {
    tap: Arc<Tap>,
    client: IpAddr,
    destination: SocketAddr,
    /// Cancelled to close the connection after its open requests.
    closing: CancellationToken,
}

/// Without `has_room`, the bytes pass unchanged.
pub(super) async fn serve(tap: Arc<Tap>, stream: TcpStream, peer: SocketAddr, has_room: bool) {
    let Ok(destination) = redirect::original_destination(&stream) else {
        return;
    };
    let connection = Connection {
        closing: tap.closing.child_token(),
        tap,
        client: peer.ip().to_canonical(),
        destination,
    };
    if let Err(error) = connection.serve(stream, peer, has_room).await {
        tracing::debug!(target: log_target::WORKLOAD, %peer, %error, "a connection failed");
    }
}

impl Connection {
    async fn serve(self, stream: TcpStream, peer: SocketAddr, has_room: bool) -> io::Result<()> {
        let (splitting, session) = match self.tap.routes.now().get(&self.destination.port()) {
            Some(routes) if has_room => (routes.splitting(), routes.select_connection(self.client)),
            Some(_) | None => (Splitting::Never, None),
        };
        let session = session.filter(|session| session.query.takes_connections());
        let patience = session
            .as_ref()
            .map_or(FIRST_BYTES_TIMEOUT, |_| WHOLE_CONNECTION_TIMEOUT);
        let (is_split, is_silent) = match splitting {
            Splitting::Always => (true, false),
            Splitting::Never => (false, false),
            Splitting::IfHttp => match Box::pin(begins_like_http(&stream, patience)).await {
                Some(is_http) => (is_http, false),
                None => (session.is_none(), true),
            },
        };
        let client = net::adopt(stream, peer);
        client.set_reset_on_close(true);
        client.limit_unsent_bytes();
        if is_split {
            // Otherwise the relay connects on demand: an unused connection would block a server with one thread.
            let application = if is_silent {
                Some(self.connect().await?)
            } else {
                None
            };
            let closing = self.closing.clone().cancelled_owned();
            transparent::serve(client, application, Box::new(self), Box::pin(closing)).await;
            return Ok(());
        }
        let answer = match session {
            Some(session) => Box::pin(session.connect()).await,
            None => Err(ConnectError::Unanswered),
        };
        let target = match answer {
            Ok(session) => session,
            Err(ConnectError::Unanswered) => self.connect().await?,
            Err(ConnectError::Refused(why)) => return Err(io::Error::other(why)),
        };
        let forwarded = forward::sockets(client, target).await;
        forwarded.map_err(io::Error::other)
    }
}

/// Returns `None` if the client is silent. Consumes no bytes.
async fn begins_like_http(client: &TcpStream, patience: Duration) -> Option<bool> {
    let mut first = [0; FIRST_BYTES_MAX];
    let peeked = timeout(patience, client.peek(&mut first)).await.ok()?;
    Some(peeked.is_ok_and(|length| may_be_http(&first[..length])))
}

/// A client's connection lasts as long as it would without the tap, so that the client can move to another pod.
impl Handler for Connection {
    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let connecting = redirect::connect(self.client, self.destination);
            let connected = timeout(CONNECT_TIMEOUT, connecting).await;
            match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Ok(stream) => Ok::<Box<dyn Socket>, _>(Box::new(ApplicationSocket {
                    socket: net::adopt(stream, self.destination),
                    closed: Some(self.closing.clone()),
                })),
                Err(error) => {
                    self.closing.cancel();
                    self.tap.look_again();
                    Err(io::Error::other(error))
                }
            }
        })
    }

    fn half_closed_clients(&self) -> Option<(&HalfClosedClients, ApplicationId)> {
        Some((
            &self.tap.half_closed,
            ApplicationId::of(self.destination.port()),
        ))
    }

    fn exchange<'a>(
        &'a self,
        request: Request<RelayBody>,
        original: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        Box::pin(async move {
            let selected = match self.tap.routes.now().get(&self.destination.port()) {
                Some(routes) => routes.select(self.client, &request),
                // `Connection: close` would replace the `Connection: upgrade` of its response.
                None if request.headers().contains_key(UPGRADE) => None,
                None => {
                    // The response announces the end. Closing an idle connection could fail a request on its way.
                    self.closing.cancel();
                    None
                }
            };
            if selected.is_some() {
                original.close_unused();
            }
            let leaving = || self.tap.closing.clone().cancelled_owned();
            split::exchange(
                request,
                selected,
                (original, self),
                (&self.tap.copies, leaving),
            )
            .await
        })
    }
}
