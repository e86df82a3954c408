//! One connection that the kernel has redirected to the tap.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::{Request, Response};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::process::Tap;
use super::redirect;
use crate::agent::workload::ConnectError;
use crate::agent::workload::split::{self, CONNECT_TIMEOUT, Session as _};
use crate::http::transparent::{self, Handler, RelayBody, Upstream};
use crate::io::forward;
use crate::io::net::{self, Socket};

struct Connection {
    tap: Arc<Tap>,
    client: IpAddr,
    destination: SocketAddr,
    /// Cancelled to close the connection after its open requests.
    closing: CancellationToken,
}

pub(super) async fn serve(tap: Arc<Tap>, stream: TcpStream, peer: SocketAddr) {
    let Ok(destination) = redirect::original_destination(&stream) else {
        return;
    };
    let connection = Connection {
        closing: tap.closing.child_token(),
        tap,
        client: peer.ip().to_canonical(),
        destination,
    };
    if let Err(error) = connection.serve(net::adopt(stream, peer)).await {
        tracing::debug!(%peer, %error, "a connection failed");
    }
}

impl Connection {
    async fn serve(self, client: Box<dyn Socket>) -> io::Result<()> {
        client.set_reset_on_close(true);
        let (is_http, session) = match self.tap.routes.now().get(&self.destination.port()) {
            Some(routes) => (routes.is_http(), routes.select_connection(self.client)),
            None => (false, None),
        };
        if is_http {
            // The relay connects on demand: an unused connection would block a server with one thread.
            let closing = self.closing.clone().cancelled_owned();
            transparent::serve(client, None, self, closing).await;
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

impl Handler for Connection {
    async fn connect(&self) -> io::Result<Box<dyn Socket>> {
        let connected = timeout(
            CONNECT_TIMEOUT,
            redirect::connect(self.client, self.destination),
        )
        .await;
        match connected.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(stream) => Ok(net::adopt(stream, self.destination)),
            Err(error) => {
                let message = format!("cannot connect to the application: {}", error.kind());
                Err(io::Error::new(io::ErrorKind::NotConnected, message))
            }
        }
    }

    async fn exchange(
        &self,
        request: Request<RelayBody>,
        original: &Upstream,
    ) -> io::Result<Response<RelayBody>> {
        let selected = match self.tap.routes.now().get(&self.destination.port()) {
            Some(routes) => routes.select(self.client, &request),
            None => {
                // The response announces the end. Closing an idle connection could fail a request on its way.
                self.closing.cancel();
                None
            }
        };
        let copies = (&self.tap.copies, || {
            self.tap.closing.clone().cancelled_owned()
        });
        split::exchange(request, selected, (original, self), copies).await
    }
}
