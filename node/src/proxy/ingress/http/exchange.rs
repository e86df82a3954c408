//! One request and its response.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use http::header::{HeaderName, HeaderValue};
use http::uri::PathAndQuery;
use http::{Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;

use super::Server;
use super::access::AccessLogEntry;
use super::body::{RequestBody, ResponseBody, UserBodyError};
use super::connection::ConnectionState;
use super::headers::{self, Arrival};
use super::hosts::{self, Hosts};
use super::path::{self, PathError, Scheme, UserPath};
use super::pool::PoolKey;
use super::respond::ErrorResponse;
use super::upgrade::{AfterHttp, Upgrade};
use super::upstream::{ReservedConnections, SendError};
use crate::config::IngressAuth;
use crate::proxy::ingress::auth;
use crate::proxy::websocket;

/// W3C Trace Context. The header of a user is forwarded unchanged. If there is none, the proxy does
/// not add one, because the target would take it for a trace that must not be recorded.
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// A user's connection.
#[derive(Debug)]
pub(super) struct UserConnection {
    pub(super) state: Arc<ConnectionState>,
    pub(super) peer: Option<SocketAddr>,
    /// The identity in the user's certificate.
    pub(super) identity: Option<Principal>,
    /// Connections to targets that the user has authenticated (NTLM, Negotiate).
    reserved: ReservedConnections,
    /// An accepted upgrade, which begins when hyper has finished with the connection.
    upgrade: Mutex<Option<AfterHttp>>,
}

impl UserConnection {
    pub(super) fn new(
        state: Arc<ConnectionState>,
        peer: Option<SocketAddr>,
        identity: Option<Principal>,
    ) -> Self {
        Self {
            state,
            peer,
            identity,
            reserved: ReservedConnections::default(),
            upgrade: Mutex::default(),
        }
    }

    /// Returns the upgrade that the last request requested, if the target accepted it.
    pub(super) fn take_upgrade(&self) -> Option<AfterHttp> {
        self.upgrade
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take()
    }

    fn set_upgrade(&self, upgrade: AfterHttp) {
        *self.upgrade.lock().unwrap_or_else(PoisonError::into_inner) = Some(upgrade);
    }
}

/// An authorized request.
struct Admitted {
    path: UserPath,
    principal: Principal,
    host: Option<HeaderValue>,
}

impl Server {
    /// Returns the response if the request is that of a node for a WebSocket. QUIC authenticates the node.
    pub(super) fn answer_node(
        &self,
        connection: &UserConnection,
        request: &mut Request<Incoming>,
    ) -> Option<Response<String>> {
        if !websocket::is_from_node(request) || !self.ingress.accepts_nodes() {
            return None;
        }
        let (response, accepted) = self
            .ingress
            .context
            .websocket
            .answer(request, connection.peer?);
        if let Some(accepted) = accepted {
            connection.set_upgrade(AfterHttp::Node(accepted));
        }
        Some(response)
    }

    /// Returns the response to a request, which is an error response if the exchange fails.
    pub(super) async fn answer(
        &self,
        connection: &UserConnection,
        request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let method = request.method().clone();
        let user_trace = request
            .headers()
            .get(TRACEPARENT)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.parse().ok());
        let context = &self.ingress.context;
        let trace = context.router.traces.continue_trace(user_trace);
        let access = Arc::new(AccessLogEntry::begin(
            context.env.metrics.clone(),
            connection.state.clone(),
            method.clone(),
            request.uri().path(),
            connection.peer,
            request.body().is_end_stream(),
            trace,
        ));
        match self.exchange(connection, request, &access).await {
            Ok(response) => {
                access.answered(response.status().as_u16(), None);
                response.map(|body| ResponseBody::target(body, access))
            }
            Err(refusal) => {
                access.answered(refusal.status.as_u16(), refusal.reason);
                let text = (method != Method::HEAD).then(|| refusal.body());
                refusal.response(ResponseBody::text(text, access), trace.id())
            }
        }
    }

    async fn exchange(
        &self,
        connection: &UserConnection,
        mut request: Request<Incoming>,
        access: &Arc<AccessLogEntry>,
    ) -> Result<Response<Incoming>, ErrorResponse> {
        let Admitted {
            path,
            principal,
            host,
        } = self.admit(connection, &mut request, access)?;
        let user_upgrade = hyper::upgrade::on(&mut request);
        let (parts, body) = request.into_parts();
        let version = parts.version;
        let (request, wants_upgrade) = self.head(
            connection,
            parts,
            &path,
            host.as_ref(),
            body.is_end_stream(),
        );
        let user_upgrade = wants_upgrade.then_some(user_upgrade);
        let key = PoolKey {
            agent: path.agent.clone(),
            target: path.target.clone(),
            scheme: path.scheme,
            principal,
        };

        // RFC 9110, section 9.2.2: idempotent requests can be repeated. A body would not be
        // available again.
        let is_repeatable = body.is_end_stream() && request.method().is_idempotent();
        let body = RequestBody::new(Some(body), access.clone());
        let reserved = (version < Version::HTTP_2).then_some(&connection.reserved);
        let response = self
            .upstream
            .send(key, request.map(|()| body), is_repeatable, reserved, access)
            .await
            .map_err(|error| failure(&error, &path))?;
        finish(connection, response, &path, access, user_upgrade, version)
    }

    /// Checks whether a request can be served, and authenticates the user. The result does not
    /// depend on the existing agents.
    fn admit(
        &self,
        connection: &UserConnection,
        request: &mut Request<Incoming>,
        access: &AccessLogEntry,
    ) -> Result<Admitted, ErrorResponse> {
        if request.method() == Method::CONNECT {
            return Err(ErrorResponse::connect());
        }
        if headers::has_unknown_coding(request.headers()) {
            return Err(ErrorResponse::unknown_coding());
        }
        let (authority, version) = (request.uri().authority(), request.version());
        let host = hosts::host_of(request.headers(), authority, version)
            .map_err(ErrorResponse::bad_request)?;
        if request.version() == Version::HTTP_11 && host.is_none() {
            return Err(ErrorResponse::bad_request("the request has no Host"));
        }
        let settings = self.ingress.settings();
        Hosts::new(self.ingress.address, &settings.config.hosts)
            .check(host.as_ref(), request.headers())
            .map_err(|why| ErrorResponse::new(Reason::NotAllowed, why))?;
        let principal = match &settings.config.auth {
            IngressAuth::Tokens(tokens) => auth::by_token(tokens, request.headers_mut())
                .map_err(ErrorResponse::unauthorized)?,
            IngressAuth::Open | IngressAuth::ClientCa(_) => {
                self.ingress.principal(connection.identity.as_ref())
            }
        };
        access.set_principal(&principal);
        let requested = request
            .uri()
            .path_and_query()
            .map_or("", PathAndQuery::as_str);
        let path = path::parse(requested).map_err(|error| match error {
            PathError::NotClient => ErrorResponse::not_found(),
            PathError::Malformed(why) => ErrorResponse::bad_path(&why),
        })?;
        access.set_target(&path.agent, &path.target);
        Ok(Admitted {
            path,
            principal,
            host,
        })
    }

    /// Builds the head of the request to the target. Also returns whether it requests an upgrade.
    fn head(
        &self,
        connection: &UserConnection,
        mut user: http::request::Parts,
        path: &UserPath,
        host: Option<&HeaderValue>,
        bodyless: bool,
    ) -> (Request<()>, bool) {
        let upgrade = headers::wanted_upgrade(&user.headers, user.version);
        let arrival = Arrival {
            peer: connection.peer.map(|peer| peer.ip()),
            scheme: if self.ingress.settings().tls.is_some() {
                Scheme::Https
            } else {
                Scheme::Http
            },
            target_scheme: path.scheme,
            version: user.version,
            host,
            prefix: &path.prefix,
        };
        let target_host = headers::host_of(&path.target, path.scheme);
        let wants_upgrade = upgrade.is_some();
        headers::to_target(&mut user.headers, &arrival, target_host, upgrade, !bodyless);
        user.uri = Uri::from(path.rest.clone());
        user.version = Version::HTTP_11;
        // The extensions stay, because they contain the original case of header names.
        (Request::from_parts(user, ()), wants_upgrade)
    }
}

/// Converts the target's response to the response for the user.
fn finish(
    connection: &UserConnection,
    mut response: Response<Incoming>,
    path: &UserPath,
    access: &Arc<AccessLogEntry>,
    user_upgrade: Option<OnUpgrade>,
    version: Version,
) -> Result<Response<Incoming>, ErrorResponse> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let Some(user) = user_upgrade else {
            let why = format!(
                "{} answered with an upgrade that was not requested",
                path.target
            );
            return Err(ErrorResponse::new(Reason::Unsupported, why));
        };
        let target = hyper::upgrade::on(&mut response);
        connection.set_upgrade(AfterHttp::Target(Upgrade {
            user,
            target,
            access: access.clone(),
        }));
    }
    if headers::has_unknown_coding(response.headers()) {
        let why = format!(
            "{} answered with a transfer coding that this proxy does not support; configure it to use `Content-Encoding` instead",
            path.target
        );
        return Err(ErrorResponse::new(Reason::Unsupported, why));
    }
    let status = response.status();
    headers::to_user(response.headers_mut(), status, version);
    // The version of the target does not affect that of the user's connection.
    *response.version_mut() = Version::HTTP_11;
    Ok(response)
}

/// Converts an error to a response.
fn failure(error: &SendError, path: &UserPath) -> ErrorResponse {
    let error = match error {
        SendError::Dial(error) => return ErrorResponse::from(error),
        SendError::Http(error) => error,
    };
    let UserPath { agent, target, .. } = path;
    if causes(error).any(|cause| cause.is::<UserBodyError>()) {
        return ErrorResponse::bad_request("the request's body ended early");
    }
    if is_not_http(error) {
        return ErrorResponse::new(
            Reason::Unsupported,
            format!(
                "the response of {target} (through agent {agent}) is not HTTP: {}; check that an HTTP server listens there, and use `https` if it requires TLS",
                chain(error)
            ),
        );
    }
    ErrorResponse::new(
        Reason::Lost,
        format!(
            "the connection to {target} through agent {agent} broke before an answer came: {}; the target may have seen the request: check its log and that of the agent before you repeat it",
            chain(error)
        ),
    )
}

/// Whether the target sent data that is not HTTP, or sent it without a request. hyper has no method
/// for the latter, so all other errors are excluded.
fn is_not_http(error: &hyper::Error) -> bool {
    let broke = error.is_incomplete_message()
        || error.is_canceled()
        || error.is_closed()
        || error.is_body_write_aborted()
        || causes(error).any(|cause| cause.is::<std::io::Error>());
    error.is_parse() || !broke
}

/// Returns the error and its causes.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

/// Formats an error with its causes on one line.
fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in causes(error).skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
    }
    text
}
