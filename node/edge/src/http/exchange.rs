//! One request and its response.

mod error;

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HeaderName, SET_COOKIE};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::upgrade::OnUpgrade;
use mesh_api::kube;
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::connection::ConnectionState;
use mesh_io::http::hop_by_hop;
use mesh_link::drain::Work;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_proxy::edge::{ClientTls, ConnectionSlots, Place, Usage, is_from_node};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use self::error::{ExchangeError, failure};
use super::access::AccessLogEntry;
use super::body::{RequestBody, ResponseBody, UserBody};
use super::headers::{self, Arrival};
use super::page::PageRequest;
use super::respond::ErrorResponse;
use super::route::Route;
use super::upgrade::{AfterHttp, Upgrade};
use super::upstream::ReservedConnections;
use super::{Server, caching, path, pin_in_place, preflight, sso};

/// W3C Trace Context. The header of a user is forwarded unchanged. If there is none, the proxy does
/// not add one, because the target would take it for a trace that must not be recorded.
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// A user's connection.
#[derive(Debug)]
pub(super) struct UserConnection {
    pub(super) state: Arc<ConnectionState>,
    /// The address at which the ingress has accepted it.
    pub(super) local: SocketAddr,
    pub(super) peer: Option<SocketAddr>,
    pub(super) tls: Arc<ClientTls>,
    /// Cancelled to close the connection after its current requests.
    pub(super) closing: CancellationToken,
    /// Cancelled by the first request for `service:kube`.
    pub(super) uses_kube: CancellationToken,
    pub(super) slots: Arc<ConnectionSlots>,
    /// Only at a `sites` ingress.
    pub(super) place: Weak<Place>,
    /// Set if the connection is used during a drain. It must then end after its current requests.
    pub(super) work: OnceCell<Work>,
    /// Connections to targets that the user has authenticated (NTLM, Negotiate).
    reserved: ReservedConnections,
    /// An accepted upgrade, which begins when hyper has finished with the connection.
    upgrade: Mutex<Option<AfterHttp>>,
}

impl UserConnection {
    pub(super) fn new(
        state: Arc<ConnectionState>,
        local: SocketAddr,
        peer: Option<SocketAddr>,
        tls: ClientTls,
        place: Option<&Arc<Place>>,
    ) -> Self {
        let slots = Arc::<ConnectionSlots>::default();
        if let Some(place) = place {
            place.set_usage(Usage::Http(state.clone(), slots.clone()));
        }
        Self {
            state,
            local,
            peer,
            tls: Arc::new(tls),
            closing: CancellationToken::new(),
            uses_kube: CancellationToken::new(),
            slots,
            place: place.map(Arc::downgrade).unwrap_or_default(),
            work: OnceCell::new(),
            reserved: ReservedConnections::default(),
            upgrade: Mutex::default(),
        }
    }

    /// Returns the upgrade that the last request requested, if the target accepted it.
    pub(super) fn take_upgrade(&self) -> Option<AfterHttp> {
        self.upgrade.lock().take()
    }

    fn set_upgrade(&self, upgrade: AfterHttp) {
        *self.upgrade.lock() = Some(upgrade);
    }
}

enum LoginResult {
    /// Has the headers for the target, and the cookies for the user.
    Accepted(HeaderMap, Vec<HeaderValue>),
    /// Has the response for the user.
    Rejected(Response<Bytes>),
}

impl Server {
    /// Returns the response if the request is that of a node for a WebSocket. QUIC authenticates the node.
    pub(super) fn answer_node(
        &self,
        connection: &UserConnection,
        request: &mut Request<ReceivedBody>,
    ) -> Option<Response<String>> {
        if !is_from_node(request) || !self.ingress.accepts_nodes() {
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

    /// Returns the response to a request, which is an error response if the exchange fails. An error resets an
    /// HTTP/2 request.
    pub(super) async fn answer(
        &self,
        connection: &UserConnection,
        mut request: Request<ReceivedBody>,
    ) -> Result<Response<ResponseBody>, h2::Error> {
        let method = request.method().clone();
        let user_trace = request
            .headers()
            .get(TRACEPARENT)
            .and_then(|value| value.to_str().ok())
            .and_then(|value| value.parse().ok());
        let context = &self.ingress.context;
        let trace = context.dialer.continue_trace(user_trace);
        let access = Arc::new(AccessLogEntry::begin(
            self.ingress.clone(),
            self.kind,
            connection,
            method.clone(),
            request.uri().path(),
            request.body().is_end_stream(),
            trace,
        ));
        self.open_requests.add(&access);
        if let Some(challenge) = self.requested_challenge(&request)
            && let Some(response) = Box::pin(self.answer_challenge(challenge, &access)).await
        {
            return Ok(response);
        }
        let is_grpc = hop_by_hop::is_grpc(request.headers(), request.version());
        let is_http2 = request.version() == Version::HTTP_2;
        let page = PageRequest::of(&request);
        let mut cookies = Vec::new();
        // The person may have been denied while this proxy was stopped.
        let has_denials = &context.settings.has_peer_denials;
        if !has_denials.is_cancelled() && sso::has_ticket(request.headers()) {
            Box::pin(has_denials.cancelled()).await;
        }
        let route = self.route(connection, &mut request, &access);
        let is_kube = match &route {
            Ok(route) => kube::is_target(&route.backend.target),
            Err(_) => {
                path::parse(request.uri().path()).is_ok_and(|path| kube::is_target(&path.target))
            }
        };
        if is_kube {
            connection.uses_kube.cancel();
        }
        let is_visitor = route
            .as_ref()
            .is_ok_and(|route| route.is_anonymous && !route.client.is_local(request.headers()));
        let result = match route {
            Ok(route)
                if route.site.is_some()
                    && !is_grpc
                    && is_http2
                    && hop_by_hop::authenticates_connection(request.headers()) =>
            {
                access.exclude_from_metrics();
                return Err(h2::Reason::HTTP_1_1_REQUIRED.into());
            }
            Ok(route) => match self.admit(connection, &route, &access).await {
                Ok(LoginResult::Accepted(identity, renewed)) => {
                    cookies.extend(renewed.into_iter().chain(route.cookie.clone()));
                    match self
                        .exchange(connection, request, &route, identity, is_grpc, &access)
                        .await
                    {
                        Ok(response) => Ok(response),
                        Err(ExchangeError::Unprocessed(error)) if is_http2 => {
                            access.answered(error.status.as_u16(), error.reason);
                            return Err(h2::Reason::REFUSED_STREAM.into());
                        }
                        Err(ExchangeError::Unprocessed(error) | ExchangeError::Other(error)) => {
                            Err(error)
                        }
                    }
                }
                Ok(LoginResult::Rejected(mut response)) => {
                    let status = response.status();
                    access.answered(status.as_u16(), None);
                    headers::to_user(response.headers_mut(), status, request.version());
                    // The answer depends on the client's credentials, and may name the person.
                    caching::protect(response.headers_mut(), None);
                    *response.version_mut() = Version::HTTP_11;
                    return Ok(response.map(|body| {
                        let has_body = method != Method::HEAD && !body.is_empty();
                        ResponseBody::text(has_body.then_some(body), access)
                    }));
                }
                Err(failure) => Err(failure),
            },
            Err(refusal) => Err(refusal),
        };
        let mut response = match result {
            Ok(response) => {
                access.answered(response.status().as_u16(), None);
                response
            }
            Err(mut refusal) => {
                if let Some(secret) = refusal.secret {
                    self.refused_logins.record(&access.refused_login(secret));
                }
                if is_visitor && refusal.reason.is_some() {
                    access.set_error(refusal.conceal(trace.id()));
                }
                access.answered(refusal.status.as_u16(), refusal.reason);
                if is_grpc {
                    refusal.grpc_response(ResponseBody::text(None, access), trace.id())
                } else if is_kube {
                    let body = |status: String| {
                        ResponseBody::text((method != Method::HEAD).then(|| status.into()), access)
                    };
                    refusal.kube_response(body, trace.id())
                } else if let Some(page) = page.filter(|_| !refusal.status.is_redirection()) {
                    let https = self
                        .ingress
                        .https_for(connection.peer.map(|peer| peer.ip()));
                    let settings =
                        https.map_or_else(|| self.ingress.settings(), |(_, https)| https);
                    let file = settings.config.kind_keys.error_page.as_ref();
                    let mut response = page.response(&refusal, file, trace.id());
                    if method == Method::HEAD {
                        response.body_mut().clear();
                    }
                    response.map(|pieces| ResponseBody::pieces(pieces, access))
                } else {
                    let text = (method != Method::HEAD).then(|| refusal.body().into());
                    refusal.response(ResponseBody::text(text, access), trace.id())
                }
            }
        };
        // Also with an error, because the login service may no longer accept the previous cookie.
        headers::add_cookies(response.headers_mut(), cookies);
        Ok(response)
    }

    /// Applies the limit of the ingress before the login, because a login service can hang too.
    async fn admit(
        &self,
        connection: &UserConnection,
        route: &Route,
        access: &AccessLogEntry,
    ) -> Result<LoginResult, ErrorResponse> {
        self.admit_to_ingress(connection, route, access).await?;
        if let Some(step) = &route.login_step {
            self.admit_to_site(route, access).await?;
            return Err(Box::pin(step.answer(&self.ingress, access)).await);
        }
        if let Some(visitor) = &route.visitor {
            return Ok(LoginResult::Accepted(visitor.headers.clone(), Vec::new()));
        }
        self.check_login(route, access).await
    }

    /// Queries the login service, if the route has one.
    async fn check_login(
        &self,
        route: &Route,
        access: &AccessLogEntry,
    ) -> Result<LoginResult, ErrorResponse> {
        let Some(query) = &route.login else {
            return Ok(LoginResult::Accepted(HeaderMap::new(), Vec::new()));
        };
        // Boxed, so that other requests reserve no memory for it.
        let answer = Box::pin(self.login.query(query)).await?;
        Ok(if answer.status().is_success() {
            let cookies = answer.headers().get_all(SET_COOKIE).iter().cloned();
            LoginResult::Accepted(query.copied_headers(answer.headers()), cookies.collect())
        } else {
            if let Some(secret) = query.refused_secret(answer.status()) {
                self.refused_logins.record(&access.refused_login(secret));
            }
            LoginResult::Rejected(answer)
        })
    }

    async fn exchange(
        &self,
        connection: &UserConnection,
        mut request: Request<ReceivedBody>,
        route: &Route,
        identity: HeaderMap,
        is_grpc: bool,
        access: &Arc<AccessLogEntry>,
    ) -> Result<Response<ResponseBody>, ExchangeError> {
        self.admit_to_site(route, access).await?;
        let version = request.version();
        let is_protected_page = route.visitor.is_some() && PageRequest::of(&request).is_some();
        let fetched = request.method().is_safe().then(|| route.path.as_str());
        let upgrade = hop_by_hop::wanted_upgrade(request.headers(), version);
        let user_upgrade = upgrade
            .is_some()
            .then_some(hyper::upgrade::on(&mut request));
        let uses_http2 = is_grpc
            || (route.prefers_http2
                && upgrade.is_none()
                && !hop_by_hop::authenticates_connection(request.headers()));
        // The extensions stay, because they contain the original case of header names.
        let (mut head, body) = request.into_parts();
        let mut body = UserBody::new(Some(body), access.clone())
            .without_trailers(route.identity_headers.clone());
        if version == Version::HTTP_2 && !uses_http2 {
            add_length(&mut head.headers, &mut body).await?;
        }
        to_target(&mut head, route, identity, upgrade, !body.is_end_stream());
        if uses_http2 {
            hop_by_hop::to_http2(&mut head, route.scheme.as_str()).map_err(|error| {
                ErrorResponse::bad_request(format!("the URL cannot be forwarded: {error}"))
            })?;
        }
        let request = Request::from_parts(head, RequestBody::new(body));
        let reserved = (version < Version::HTTP_2).then_some(&connection.reserved);
        let target = &route.backend.target;
        let sending = pin_in_place(|| self.upstream.send(route, request, reserved, access));
        let mut response = sending.await.map_err(|error| failure(&error, target))?;
        route
            .mapping
            .to_user(response.headers_mut(), &route.client, fetched);
        let mut response = finish(connection, response, target, access, user_upgrade, version)?;
        let media_type = response.headers().get(CONTENT_TYPE);
        if is_grpc || media_type.is_some_and(|it| it.as_bytes().starts_with(b"text/event-stream")) {
            access.set_open_ended();
        }
        if route.is_open_preflight {
            preflight::reduce_response(response.headers_mut());
        }
        let edits = route.response_headers.as_deref();
        if let Some(edits) = edits {
            edits.apply(response.headers_mut(), route.client.address);
        }
        if route.visitor.is_some() {
            caching::protect_person(response.headers_mut(), edits);
        } else if !route.is_anonymous || route.needs_address {
            caching::protect(response.headers_mut(), edits);
        }
        // A page from the browser's cache would outlast a logout, and begin no login after an expiry.
        if is_protected_page {
            let directive = HeaderValue::from_static("no-cache");
            headers::append(response.headers_mut(), CACHE_CONTROL, directive);
        }
        Ok(response.map(|body| {
            if route.is_open_preflight {
                ResponseBody::text(None, access.clone())
            } else {
                ResponseBody::target(body, access.clone())
            }
        }))
    }
}

/// Gives a short HTTP/2 body a length, because some HTTP/1 applications take a chunked body for an empty one.
async fn add_length(headers: &mut HeaderMap, body: &mut UserBody) -> Result<(), ErrorResponse> {
    // With `Expect`, the client waits for the target before it sends the body.
    if body.is_end_stream() || headers.contains_key(CONTENT_LENGTH) || headers.contains_key(EXPECT)
    {
        return Ok(());
    }
    // Boxed, so that other requests reserve no memory for it.
    let length = Box::pin(body.measure())
        .await
        .map_err(|error| ErrorResponse::bad_request(error.to_string()))?;
    if let Some(length @ 1..) = length {
        headers.insert(CONTENT_LENGTH, length.into());
    }
    Ok(())
}

/// Converts the head of the user's request to that of an HTTP/1.1 request to the target.
fn to_target(
    head: &mut http::request::Parts,
    route: &Route,
    identity: HeaderMap,
    upgrade: Option<HeaderValue>,
    has_body: bool,
) {
    let arrival = Arrival {
        client: route.client.clone(),
        target_scheme: route.scheme,
        version: head.version,
        replaces_host: route.replaces_host,
        prefix: &route.prefix,
        adds_via: route.site.is_none(),
    };
    let headers = &mut head.headers;
    route.identity_headers.remove_from(headers);
    let has_target_origin =
        headers::to_target(headers, &arrival, route.host.clone(), upgrade, has_body);
    route
        .mapping
        .map_referer(headers, &route.client, route.scheme);
    if route.site.is_some()
        && has_target_origin
        && !head.method.is_safe()
        && route.scheme != route.client.scheme
    {
        headers::adapt_to_django(headers, &route.host);
    }
    // HTTP/2 needs no length, but some HTTP/1 servers answer 411 without one.
    if !has_body
        && head.version == Version::HTTP_2
        && [Method::POST, Method::PUT, Method::PATCH].contains(&head.method)
    {
        headers
            .entry(CONTENT_LENGTH)
            .or_insert(HeaderValue::from(0));
    }
    // After the conversion, so that the client's `Connection` cannot remove these headers.
    headers.extend(identity);
    if let Some(edits) = &route.request_headers {
        edits.apply(headers, route.client.address);
    }
    head.uri = Uri::from(route.path.clone());
    head.version = Version::HTTP_11;
}

/// Converts the target's response to the response for the user.
fn finish(
    connection: &UserConnection,
    mut response: Response<ReceivedBody>,
    target: &Target,
    access: &Arc<AccessLogEntry>,
    user_upgrade: Option<OnUpgrade>,
    version: Version,
) -> Result<Response<ReceivedBody>, ErrorResponse> {
    if hop_by_hop::has_unknown_coding(response.headers()) {
        let why = format!(
            "{target} answered with a transfer coding that this proxy does not support; configure it to use `Content-Encoding` instead"
        );
        return Err(ErrorResponse::new(Reason::Unsupported, why));
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let Some(user) = user_upgrade else {
            let why = format!("{target} answered with an upgrade that was not requested");
            return Err(ErrorResponse::new(Reason::Unsupported, why));
        };
        let target = hyper::upgrade::on(&mut response);
        connection.set_upgrade(AfterHttp::Target(Upgrade {
            user,
            target,
            access: access.clone(),
        }));
    }
    let status = response.status();
    headers::to_user(response.headers_mut(), status, version);
    // The version of the target does not affect that of the user's connection.
    *response.version_mut() = Version::HTTP_11;
    Ok(response)
}
