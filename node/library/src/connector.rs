//! Lets HTTP clients connect through an agent.

use std::task::{Context, Poll};

use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use mesh_io::net::{BoxFuture, delegate};
use mesh_proto::{InvalidTarget, Target};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::proxy::router::DialError;
use crate::{agent, proxy};

/// Connects hyper's `Client`, or tonic's `Endpoint::connect_with_connector`, through one agent.
///
/// Create it from the dialer of a proxy or of an agent. The dialled agent resolves the host of each URI.
#[derive(Debug, Clone)]
pub struct Connector {
    dialer: AnyDialer,
    target: Option<Target>,
    enforces_http: bool,
}

#[derive(Debug, Clone)]
enum AnyDialer {
    Proxy(proxy::Dialer),
    Agent(agent::Dialer),
}

/// A [`Connector`] could not connect.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectorError {
    /// The URI has another scheme than `http`.
    #[error(
        "the URI does not begin with http://; for TLS, add it above this connector, and call `enforce_http(false)`"
    )]
    Scheme,
    /// The URI's host and port are not a valid target.
    #[error(transparent)]
    Target(#[from] InvalidTarget),
    /// The dial of a proxy was refused.
    #[error(transparent)]
    Proxy(#[from] DialError),
    /// The dial of an agent failed.
    #[error(transparent)]
    Agent(#[from] agent::DialerError),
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

    fn new(dialer: AnyDialer) -> Self {
        Self {
            dialer,
            target: None,
            enforces_http: true,
        }
    }

    async fn connect(self, uri: Uri) -> Result<TokioIo<ConnectorStream>, ConnectorError> {
        if self.enforces_http && uri.scheme_str() != Some("http") {
            return Err(ConnectorError::Scheme);
        }
        let target = self.target.map_or_else(|| target_of(&uri), Ok)?;
        let stream = match self.dialer {
            AnyDialer::Proxy(dialer) => dialer.dial_target(target).await?,
            AnyDialer::Agent(dialer) => proxy::Stream::Tunnel(dialer.dial_target(target).await?),
        };
        Ok(TokioIo::new(ConnectorStream { stream }))
    }
}

fn target_of(uri: &Uri) -> Result<Target, InvalidTarget> {
    let authority = uri.authority().map_or("", |it| it.as_str());
    let address = authority.rsplit('@').next().unwrap_or_default();
    let host = uri.host().unwrap_or_default();
    let port = match uri.port_u16() {
        Some(port) => port,
        // `Uri` accepts a port that is no number. That must not select the default one, and no target has port 0.
        None if address.trim_end_matches(':') != host => 0,
        None if matches!(uri.scheme_str(), Some("https" | "wss")) => 443,
        None => 80,
    };
    format!("{host}:{port}").parse()
}

impl From<proxy::Dialer> for Connector {
    fn from(dialer: proxy::Dialer) -> Self {
        Self::new(AnyDialer::Proxy(dialer))
    }
}

impl From<agent::Dialer> for Connector {
    fn from(dialer: agent::Dialer) -> Self {
        Self::new(AnyDialer::Agent(dialer))
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<ConnectorStream>;
    type Error = ConnectorError;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri))
    }
}

/// A connection that a [`Connector`] has opened.
#[derive(Debug)]
pub struct ConnectorStream {
    stream: proxy::Stream,
}

impl Connection for ConnectorStream {
    fn connected(&self) -> Connected {
        let connected = Connected::new();
        // An agent that is leaving would wait for this stream while it is idle in the pool.
        if matches!(&self.stream, proxy::Stream::Tunnel(stream) if stream.single_use) {
            connected.poison();
        }
        connected
    }
}

impl AsyncRead for ConnectorStream {
    delegate!(stream: poll_read);
}

impl AsyncWrite for ConnectorStream {
    delegate!(stream: writes, poll_flush, poll_shutdown);
}
