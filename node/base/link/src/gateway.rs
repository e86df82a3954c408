//! Ports whose clients name the target of each connection, by SOCKS5 or as to an HTTP proxy. The ingresses `socks5` and
//! `connect`, and `mesh forward --socks`, implement [`Gateway`]. No name is resolved here.
//!
//! | file | subject |
//! |---|---|
//! | `socks` | the handshake of SOCKS5 |
//! | `http_proxy` | `CONNECT`, and requests such as `GET http://host/` |
//! | `connect_line` | a `CONNECT` with a length, or with an IPv6 address without brackets |
//! | `destination` | the agent and the target of a request |
//! | `target` | the connection that a dial returns |
//! | `error` | refusals |

mod connect_line;
mod destination;
mod error;
mod http_proxy;
mod socks;
mod target;

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{AgentSelector, GatewayProtocol};
use mesh_io::http::connection::ConnectionState;
use mesh_io::net::Socket;
use mesh_io::net::rewound::Rewound;
use mesh_io::net::tls::HANDSHAKE_RECORD;
use mesh_proto::name::Cluster;
use mesh_proto::target::Target;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, timeout_at};

pub use self::error::GatewayError;
pub use self::target::TargetStream;

/// The time for a SOCKS handshake or the first HTTP head, including the wait for its first byte.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The decisions for one connection of a client.
pub trait Gateway: Send + Sync + 'static {
    /// Whether the port serves `protocol`.
    fn serves(&self, protocol: GatewayProtocol) -> bool;

    /// Returns the agents to which the port leads, unless its clients choose.
    fn agents(&self) -> Option<AgentSelector>;

    /// Whether `name` is this cluster or a connected one.
    fn is_cluster(&self, name: &Cluster) -> bool;

    /// Whether clients must send a password.
    fn needs_password(&self) -> bool {
        false
    }

    /// Admits the client for the next [`Self::dial`]. Credentials that it has not sent are empty.
    fn authenticate(&self, _credentials: &ProxyCredentials) -> Result<(), GatewayError> {
        Ok(())
    }

    /// Connects to `target`, and reports the result itself.
    fn dial(
        &self,
        agents: AgentSelector,
        target: Target,
    ) -> impl Future<Output = Result<TargetStream, GatewayError>> + Send;

    /// Reports a refusal that precedes the dial. Any client can cause it, so the reports must be limited.
    fn report(&self, error: &GatewayError);

    /// Whether clients should use a new connection for their next request.
    fn is_about_to_leave(&self) -> bool {
        false
    }

    /// Runs beside an HTTP connection, so that a drain can wait for its responses.
    fn count_responses(&self, _: &ConnectionState) -> impl Future<Output = Infallible> + Send {
        std::future::pending()
    }
}

/// The user name, which can select an agent, and the password. It has no `Debug`, because either can be a token.
#[derive(Clone, Default)]
pub struct ProxyCredentials {
    pub user: Vec<u8>,
    pub password: Vec<u8>,
}

/// Serves a connection to its end. After `leaving`, it ends as soon as it is idle.
pub async fn serve<G: Gateway>(
    mut socket: Box<dyn Socket>,
    gateway: &Arc<G>,
    leaving: impl Future<Output = ()> + Send,
) {
    // A reset could discard a refusal.
    socket.set_reset_on_close(false);
    let deadline = Instant::now() + HANDSHAKE_TIMEOUT;
    let mut leaving = pin!(leaving);
    let first = tokio::select! {
        biased;
        first = timeout_at(deadline, socket.read_u8()) => first,
        () = &mut leaving => return,
    };
    // Health checks and browsers connect without sending anything.
    let Ok(Ok(first)) = first else { return };
    // The handshakes are boxed, so that an open tunnel does not keep their memory.
    let tunnel = match detect(first, |protocol| gateway.serves(protocol)) {
        Ok(GatewayProtocol::Socks5) => {
            let socket = Box::new(Rewound::new(vec![first], socket));
            Box::pin(socks::accept(socket, &**gateway, deadline)).await
        }
        Ok(GatewayProtocol::Connect) => {
            Box::pin(http_proxy::serve(socket, first, gateway, deadline, leaving)).await
        }
        Err(error) => return gateway.report(&error),
    };
    if let Some((client, target)) = tunnel {
        target.forward(client).await;
    }
}

/// The two ends between which bytes are copied after a handshake.
type TunnelEnds = (Box<dyn Socket>, TargetStream);

/// Returns the protocol of a client that begins with the byte `first`.
fn detect(
    first: u8,
    serves: impl Fn(GatewayProtocol) -> bool,
) -> Result<GatewayProtocol, GatewayError> {
    let (socks5, connect) = (GatewayProtocol::Socks5, GatewayProtocol::Connect);
    let found = match first {
        5 if serves(socks5) => return Ok(socks5),
        b'A'..=b'Z' if serves(connect) => return Ok(connect),
        4 => "SOCKS4",
        5 => "SOCKS5",
        b'A'..=b'Z' => "HTTP",
        HANDSHAKE_RECORD => "TLS",
        _ => "an unknown protocol",
    };
    let remedy = match (serves(socks5), serves(connect)) {
        (true, true) => "socks5h:// or http://",
        (true, false) => "socks5h://",
        (false, _) => "http://, or https:// if the ingress has tls",
    };
    Err(GatewayError::OtherProtocol { found, remedy })
}

#[cfg(test)]
mod tests {
    use GatewayProtocol::{Connect, Socks5};

    use super::*;

    #[test]
    fn the_first_byte_selects_the_protocol() {
        let both = &[Socks5, Connect][..];
        for (first, served, expected) in [
            (5, both, Ok(Socks5)),
            (b'C', both, Ok(Connect)),
            (4, both, Err("SOCKS4")),
            (0x16, both, Err("TLS")),
            (0, both, Err("an unknown protocol")),
            (b'G', &[Socks5], Err("HTTP")),
            (5, &[Connect], Err("SOCKS5")),
        ] {
            let detected = detect(first, |protocol| served.contains(&protocol));
            match (detected, expected) {
                (Err(error), Err(found)) => assert!(error.to_string().contains(found), "{error}"),
                (detected, expected) => assert_eq!(detected.ok(), expected.ok(), "{first}"),
            }
        }
    }
}
