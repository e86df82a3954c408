//! Forwards the requests that have the session's token. Without that check, anyone who can make the developer's
//! program fetch a URL would have the developer's rights.

use std::io;
use std::time::Duration;

use futures_util::FutureExt as _;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, Response, StatusCode};
use hyper::rt::Executor as _;
use mesh_api::kube;
use mesh_api::workload::sha256;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::http::transparent::{self, Handler, RelayBody, Upstream};
use mesh_io::net::{BoxFuture, Socket, pipe};
use mesh_user::{DialError, UserDialer};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(super) struct KubeRelay {
    pub(super) acceptor: TlsAcceptor,
    /// A hash, so that the duration of a comparison reveals nothing about the token.
    pub(super) token_sha256: String,
    pub(super) dialer: UserDialer,
    pub(super) request: mesh_user::Request,
    pub(super) executor: TrackedExecutor,
}

impl KubeRelay {
    pub(super) async fn serve(self, client: Box<dyn Socket>) -> Result<(), DialError> {
        let handshake = Box::pin(self.acceptor.accept(client));
        let accepted = timeout(HANDSHAKE_TIMEOUT, handshake).await;
        let accepted = accepted.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let client: Box<dyn Socket> =
            Box::new(TlsStream::Server(accepted.map_err(DialError::Local)?));
        let leaving = Box::pin(std::future::pending());
        transparent::serve(client, None, Box::new(self), leaving).await;
        Ok(())
    }
}

impl Handler for KubeRelay {
    fn is_http1_only(&self) -> bool {
        true
    }

    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let dialled = Box::pin(self.dialer.dial(&self.request, None)).await;
            let (socket, transfer) = pipe::from_tunnel(dialled.map_err(io::Error::other)?);
            self.executor.execute(transfer.map(drop));
            Ok(socket)
        })
    }

    fn exchange<'a>(
        &'a self,
        mut request: Request<RelayBody>,
        target: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        Box::pin(async move {
            let field = request.headers_mut().remove(AUTHORIZATION);
            if !field.is_some_and(|field| has_token(&field, &self.token_sha256)) {
                let message = format!("send the bearer token in {}/token", kube::SERVICE_ACCOUNT);
                return Ok(kube::refusal(StatusCode::UNAUTHORIZED, &message));
            }
            let response = target.send(request, self).await;
            Ok(response.unwrap_or_else(|error| {
                let message = format!("the session cannot reach the Kubernetes API: {error}");
                kube::refusal(StatusCode::BAD_GATEWAY, &message)
            }))
        })
    }
}

fn has_token(authorization: &HeaderValue, token_sha256: &str) -> bool {
    let parts = authorization.to_str().unwrap_or_default().split_once(' ');
    parts.is_some_and(|(scheme, token)| {
        scheme.eq_ignore_ascii_case("bearer") && sha256(token.trim().as_bytes()) == token_sha256
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sessions_token_is_accepted() {
        for (field, expected) in [
            ("Bearer abc", true),
            ("bearer abc", true),
            ("Bearer ab", false),
            ("Bearer ", false),
            ("Basic abc", false),
            ("abc", false),
        ] {
            let value = HeaderValue::from_static(field);
            assert_eq!(has_token(&value, &sha256(b"abc")), expected, "{field}");
        }
    }
}
