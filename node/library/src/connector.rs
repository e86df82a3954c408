//! Lets HTTP clients connect through an agent.

use std::task::{Context, Poll};

use http::Uri;
use hyper_util::rt::TokioIo;
use mesh_io::net::BoxFuture;
use mesh_proto::{Reason, Target};

use crate::{DialError, Dialer, Stream};

/// Connects hyper's `Client`, or tonic's `Endpoint::connect_with_connector`, through one agent.
///
/// Create it from a [`Dialer`]. The dialled agent resolves the host of each URI. [`DialError::find_in`] finds the reason
/// in the error of a client.
#[derive(Debug, Clone)]
pub struct Connector {
    dialer: Dialer,
    target: Option<Target>,
    enforces_http: bool,
}

impl Connector {
    /// Connects to this target, such as `service:api` or `unix:/run/api.sock`, instead of the URI's host and port.
    #[must_use]
    pub fn target(mut self, target: Target) -> Self {
        self.target = Some(target);
        self
    }

    /// By default, only `http` is accepted, so that no request for `https` is sent without TLS. Pass `false` if
    /// hyper-rustls or tonic adds TLS to the connections.
    #[must_use]
    pub fn enforce_http(mut self, is_enforced: bool) -> Self {
        self.enforces_http = is_enforced;
        self
    }

    async fn connect(self, uri: Uri) -> Result<TokioIo<Stream>, DialError> {
        if self.enforces_http && uri.scheme_str() != Some("http") {
            return Err(DialError::new(
                Reason::BadTarget,
                "the URI does not begin with http://; for TLS, add it above this connector, and call `enforce_http(false)`",
            ));
        }
        let target = self.target.map_or_else(|| target_of(&uri), Ok)?;
        Ok(TokioIo::new(self.dialer.dial_target(target).await?))
    }
}

fn target_of(uri: &Uri) -> Result<Target, DialError> {
    let authority = uri.authority().map_or("", |it| it.as_str());
    let address = authority.rsplit('@').next().unwrap_or_default();
    let host = uri.host().unwrap_or_default();
    // The text `service:8080` would name a service, not a host and its port.
    if host == "service" {
        return Err(DialError::new(
            Reason::BadTarget,
            "the host name `service` is reserved; use the host's full name, or set a `target` to reach a service",
        ));
    }
    let port = match uri.port_u16() {
        Some(port) => port,
        // `Uri` accepts a port that is no number. That must not select the default one, and no target has port 0.
        None if address.trim_end_matches(':') != host => 0,
        None if matches!(uri.scheme_str(), Some("https" | "wss")) => 443,
        None => 80,
    };
    Ok(format!("{host}:{port}").parse()?)
}

impl From<Dialer> for Connector {
    fn from(dialer: Dialer) -> Self {
        Self {
            dialer,
            target: None,
            enforces_http: true,
        }
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = DialError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}
