//! Checks the HTTP request with which a node opens a WebSocket for QUIC, and builds the response.
//!
//! The proxy's own listener, the HTTP *ingresses* (the listeners for the visitors of sites) and the route of an
//! embedding program all call [`WebSocketServer::answer`]. The first matching row applies:
//!
//! | request | status |
//! |---|---|
//! | has an `Origin` header, so it comes from a browser | 403 |
//! | has another path | 404 |
//! | is not an upgrade to the mesh's subprotocol | 426 |
//! | has the [`ConnectionToken`] of an open QUIC connection | 101; the WebSocket continues that connection |
//! | has an unknown token | 410, with the name of this proxy |
//! | arrives while the proxy drains or is full | 503 |
//! | any other | 101, with a new token |

use std::net::SocketAddr;

use http::header::{self, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Version};
use hyper::upgrade::OnUpgrade;
use mesh_proto::wire::websocket::{PATH, PROXY_HEADER, SUBPROTOCOL, TOKEN_HEADER};
use mesh_quic::websocket::{WebSocketEndpoint, derive_accept_key};

use super::{WebSocketResult, WebSocketServer};
use crate::context::lifecycle::Phase;

/// The most characters of `X-Forwarded-For` in the log.
const CLAIMED_CHARS_MAX: usize = 80;

/// Names one QUIC connection, so that a client whose WebSocket broke can continue the connection on a new one.
///
/// It is random and secret: its holder can interrupt the connection by replacing the WebSocket.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionToken(u128);

impl std::fmt::Debug for ConnectionToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ConnectionToken(…)")
    }
}

/// A request that was answered with status 101.
#[derive(Debug)]
pub struct AcceptedRequest {
    /// Completes when hyper has sent the response.
    pub upgrade: OnUpgrade,
    pub(super) token: ConnectionToken,
    /// The endpoint of the connection that the request continues.
    pub(super) resumes: Option<WebSocketEndpoint>,
    pub(super) remote: SocketAddr,
    /// `X-Forwarded-For`, for the log only.
    pub(super) claimed_remote: Option<String>,
}

/// Returns whether a request to an ingress comes from a node. The path must match exactly, because all other paths
/// belong to the sites.
pub fn is_from_node<B>(request: &Request<B>) -> bool {
    request.uri().path() == PATH
        && header_contains(request, header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL)
}

impl WebSocketServer {
    /// Returns the response to a request, and the [`AcceptedRequest`] if its status is 101. Counts a rejected request.
    pub fn answer<B>(
        &self,
        request: &mut Request<B>,
        remote: SocketAddr,
    ) -> (Response<String>, Option<AcceptedRequest>) {
        let claimed_remote = request.headers().get("x-forwarded-for").map(|value| {
            value
                .as_bytes()
                .escape_ascii()
                .take(CLAIMED_CHARS_MAX)
                .map(char::from)
                .collect::<String>()
        });

        match self.check(request) {
            Ok((token, resumes)) => {
                let key = request
                    .headers()
                    .get(header::SEC_WEBSOCKET_KEY)
                    .map_or(&[][..], HeaderValue::as_bytes);
                let response = response(
                    StatusCode::SWITCHING_PROTOCOLS,
                    String::new(),
                    [
                        (header::CONNECTION, "Upgrade"),
                        (header::UPGRADE, "websocket"),
                        (header::SEC_WEBSOCKET_ACCEPT, &derive_accept_key(key)),
                        (header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL),
                        (
                            HeaderName::from_static(TOKEN_HEADER),
                            &format!("{:032x}", token.0),
                        ),
                    ],
                );
                let upgrade = hyper::upgrade::on(request);
                (
                    response,
                    Some(AcceptedRequest {
                        upgrade,
                        token,
                        resumes,
                        remote,
                        claimed_remote,
                    }),
                )
            }
            Err((status, text)) => {
                // `result` is the label in the metrics, and `extra` is a further header of the response.
                let (result, extra) = match status {
                    StatusCode::GONE => {
                        let name = HeaderName::from_static(PROXY_HEADER);
                        (
                            WebSocketResult::Unknown,
                            Some((name, self.settings.name.as_str())),
                        )
                    }
                    StatusCode::FORBIDDEN => (WebSocketResult::Refused, None),
                    StatusCode::SERVICE_UNAVAILABLE => {
                        (WebSocketResult::Refused, Some((header::RETRY_AFTER, "1")))
                    }
                    StatusCode::UPGRADE_REQUIRED => (
                        WebSocketResult::Protocol,
                        Some((header::UPGRADE, "websocket")),
                    ),
                    _ => (WebSocketResult::Protocol, None),
                };
                self.reject(result, remote, claimed_remote.as_deref());
                let headers = [
                    (header::CONNECTION, "close"),
                    (header::CONTENT_TYPE, "text/plain"),
                ];
                (
                    response(
                        status,
                        format!("{text}\n"),
                        headers.into_iter().chain(extra),
                    ),
                    None,
                )
            }
        }
    }

    /// Returns the token of the QUIC connection, and its endpoint if the request continues an open one. The error is
    /// the status and the body of the response.
    fn check<B>(
        &self,
        request: &Request<B>,
    ) -> Result<(ConnectionToken, Option<WebSocketEndpoint>), (StatusCode, &'static str)> {
        let headers = request.headers();
        if headers.contains_key(header::ORIGIN) {
            return Err((
                StatusCode::FORBIDDEN,
                "browsers cannot connect here: nodes send no Origin header",
            ));
        }
        // The proxy's own listener accepts any prefix, which a load balancer may leave in the path. An ingress has
        // already required the exact path, in `is_from_node`.
        if !request.uri().path().ends_with(PATH) {
            return Err((StatusCode::NOT_FOUND, "not found"));
        }

        let is_upgrade = request.method() == Method::GET
            && request.version() == Version::HTTP_11
            && header_contains(request, header::CONNECTION, "upgrade")
            && header_contains(request, header::UPGRADE, "websocket")
            && header_contains(request, header::SEC_WEBSOCKET_VERSION, "13")
            && header_contains(request, header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL)
            && headers.contains_key(header::SEC_WEBSOCKET_KEY);
        if !is_upgrade {
            return Err((
                StatusCode::UPGRADE_REQUIRED,
                "upgrade to the WebSocket subprotocol mesh-transport.1",
            ));
        }

        // An open connection may replace its WebSocket even while the proxy drains or is full.
        if let Some(token) = headers.get(TOKEN_HEADER) {
            let token = token
                .to_str()
                .ok()
                .and_then(|token| u128::from_str_radix(token, 16).ok())
                .map(ConnectionToken);
            let known =
                token.and_then(|token| Some((token, Some(self.endpoints().get(&token)?.clone()))));
            return known.ok_or((StatusCode::GONE, "unknown connection"));
        }

        if self.lifecycle.phase() == Phase::Draining || !self.admission.has_capacity() {
            return Err((
                StatusCode::SERVICE_UNAVAILABLE,
                "the proxy accepts no new connections",
            ));
        }
        Ok((
            ConnectionToken(u128::from_be_bytes(self.env.random.bytes())),
            None,
        ))
    }
}

/// Whether the comma-separated values of the header `name` include `word`, ignoring case.
fn header_contains<B>(request: &Request<B>, name: HeaderName, word: &str) -> bool {
    let values = request
        .headers()
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .any(|listed| listed.trim().eq_ignore_ascii_case(word))
}

fn response<'a>(
    status: StatusCode,
    body: String,
    headers: impl IntoIterator<Item = (HeaderName, &'a str)>,
) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = headers
        .into_iter()
        .filter_map(|(name, value)| Some((name, HeaderValue::from_str(value).ok()?)));
    response.headers_mut().extend(headers);
    response
}
