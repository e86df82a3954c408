//! Responses of the mesh itself.

use std::net::IpAddr;

use http::header::{
    ALLOW, CONNECTION, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, RETRY_AFTER, WARNING,
    WWW_AUTHENTICATE,
};
use http::{Response, StatusCode};
use mesh_api::kube;
use mesh_config::RefusedAddress;
use mesh_io::escape;
use mesh_io::http::{refusal, web};
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::TraceId;
use mesh_proxy::edge::{FailedDial, Secret};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::page::LoginPage;
use super::path::FORM;
use crate::auth::AuthError;

/// The ASCII characters that are percent-encoded in `grpc-message`.
const GRPC_ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// A response of the mesh, sent if there is none from the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ErrorResponse {
    pub(super) status: StatusCode,
    /// `None` if the request was not for the mesh, or not valid HTTP.
    pub(super) reason: Option<Reason>,
    diagnosis: Diagnosis,
    /// The headers that the status requires.
    headers: Vec<(HeaderName, HeaderValue)>,
    /// Set if the response refuses a login.
    pub(super) secret: Option<Secret>,
    /// The diagnosis without its advice on headers, if it has any.
    bare_cause: Option<&'static str>,
    /// What a browser shows in place of the page for the status.
    pub(super) page: Option<Box<LoginPage>>,
    /// The request is refused because a page of another site has caused it, which its status does not show.
    pub(super) is_cross_site: bool,
}

impl ErrorResponse {
    /// Creates a refusal with the HTTP status of the reason.
    pub(super) fn new(reason: Reason, diagnosis: impl Into<Diagnosis>) -> Self {
        Self {
            status: refusal::status_of(reason),
            reason: Some(reason),
            ..Self::bad_request(diagnosis)
        }
    }

    /// The request violates the HTTP specification.
    pub(super) fn bad_request(text: impl Into<Diagnosis>) -> Self {
        Self {
            status: StatusCode::BAD_REQUEST,
            reason: None,
            diagnosis: text.into(),
            headers: Vec::new(),
            secret: None,
            bare_cause: None,
            page: None,
            is_cross_site: false,
        }
    }

    /// A service that the ingress depends on has failed.
    pub(super) fn unavailable(text: String) -> Self {
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            ..Self::bad_request(text)
        }
    }

    /// The path does not exist.
    pub(super) fn not_found() -> Self {
        let text = format!(
            "nothing is served here: request {FORM}, as in\n  /client/a1/http/127.0.0.1:8080/index.html"
        );
        Self {
            status: StatusCode::NOT_FOUND,
            ..Self::bad_request(text)
        }
    }

    /// No site matches the name, or the name and path.
    pub(super) fn no_site(requested: &str) -> Self {
        Self {
            status: StatusCode::NOT_FOUND,
            ..Self::bad_request(format!("no site for {requested}"))
        }
    }

    /// The site needs another TLS handshake than that of this connection.
    pub(super) fn misdirected(name: &str) -> Self {
        Self {
            status: StatusCode::MISDIRECTED_REQUEST,
            ..Self::bad_request(format!("{name} needs a TLS connection of its own")).closing()
        }
    }

    /// Makes this the last response of an HTTP/1 connection. The header is omitted in HTTP/2.
    pub(super) fn closing(self) -> Self {
        self.with_header(CONNECTION, HeaderValue::from_static("close"))
    }

    pub(super) fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    /// Marks the response as the refusal of a login.
    pub(super) fn caused_by(mut self, error: AuthError) -> Self {
        self.secret = Some(error.secret());
        self
    }

    /// Replaces the text by that for anonymous visitors, and returns the original.
    pub(super) fn conceal(&mut self, trace: TraceId) -> String {
        self.bare_cause = None;
        std::mem::replace(
            &mut self.diagnosis,
            refusal::text_for_visitors(trace).into(),
        )
        .to_string()
    }

    /// The user must repeat the request at an `https` URL.
    pub(super) fn redirect(location: HeaderValue) -> Self {
        Self {
            status: StatusCode::PERMANENT_REDIRECT,
            headers: vec![(LOCATION, location)],
            ..Self::bad_request("use https")
        }
    }

    /// A site redirects to the `Location` in `headers`. The status makes clients repeat the method and the body.
    pub(super) fn moved(headers: &http::HeaderMap) -> Self {
        let headers = headers.iter();
        Self {
            status: StatusCode::PERMANENT_REDIRECT,
            headers: Vec::from_iter(headers.map(|(name, value)| (name.clone(), value.clone()))),
            ..Self::bad_request("moved permanently")
        }
    }

    /// `owner` refuses the client's address.
    pub(super) fn not_admitted(client: Option<IpAddr>, why: RefusedAddress, owner: &str) -> Self {
        let place = match why {
            RefusedAddress::NotAllowed => "not in the allow_from",
            RefusedAddress::Denied => "in the deny_from",
        };
        let client = client.map_or_else(|| "unknown".to_owned(), |client| client.to_string());
        Self::new(
            Reason::NotAllowed,
            format!("the client's address ({client}) is {place} of this {owner}"),
        )
    }

    /// The client has exceeded the rate of a site. That is at least one request a second, so no wait is longer.
    pub(super) fn too_many_requests() -> Self {
        Self {
            status: StatusCode::TOO_MANY_REQUESTS,
            headers: vec![(RETRY_AFTER, HeaderValue::from_static("1"))],
            ..Self::bad_request(
                "your address has exceeded the client_requests_per_second of this site; try again in a second",
            )
        }
    }

    /// A WebDAV request would reach a path that is not published in the same way as its own.
    pub(super) fn outside_site() -> Self {
        Self::new(
            Reason::NotAllowed,
            "the Destination is ambiguous or has another target, or the request involves a path with other access rules: download and upload the files instead",
        )
    }

    /// A request would also affect a path below its own, to which the client has no access.
    pub(super) fn protected_below() -> Self {
        let cause = "the request also affects a path below this one that has other access rules";
        let text = format!("{cause}: name the entries one by one, or list them with `Depth: 1`");
        Self {
            bare_cause: Some(cause),
            ..Self::new(Reason::NotAllowed, text)
        }
    }

    /// The user must authenticate for `path`, and may enter the token in the dialog of a browser.
    pub(super) fn unauthorized_at_site(error: AuthError, path: &str) -> Self {
        // After a 401, a browser would discard its valid password, so any page could log the user out.
        if error == AuthError::CrossSite {
            return Self {
                bare_cause: Some(error.cause()),
                ..Self::new(Reason::NotAllowed, error.to_string()).caused_by(error)
            };
        }
        let mut response = Self::unauthorized(error);
        // Clients of a container registry take the realm of a Bearer challenge for the URL of a token service.
        if path == "/v2" || path.starts_with("/v2/") {
            response.headers.clear();
        }
        // First, because some clients read only one challenge.
        let challenge = HeaderValue::from_static(web::BASIC_CHALLENGE);
        response.headers.insert(0, (WWW_AUTHENTICATE, challenge));
        response
    }

    /// The path is malformed.
    pub(super) fn bad_path(why: &str) -> Self {
        Self::new(
            Reason::BadTarget,
            Diagnosis::new(why, format!("request {FORM}")),
        )
    }

    /// The user must authenticate.
    pub(super) fn unauthorized(error: AuthError) -> Self {
        Self {
            status: StatusCode::UNAUTHORIZED,
            headers: vec![(
                WWW_AUTHENTICATE,
                HeaderValue::from_static(error.challenge()),
            )],
            bare_cause: Some(error.cause()),
            ..Self::new(Reason::NotAllowed, error.to_string()).caused_by(error)
        }
    }

    /// `CONNECT` is not supported, because an ingress is not a forward proxy.
    pub(super) fn connect(form: &str) -> Self {
        let diagnosis = Diagnosis::new(
            "this ingress does not accept CONNECT",
            format!("request {form}"),
        );
        Self {
            status: StatusCode::METHOD_NOT_ALLOWED,
            headers: vec![(
                ALLOW,
                HeaderValue::from_static("DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT"),
            )],
            ..Self::new(Reason::Unsupported, diagnosis)
        }
    }

    /// The request's body has a transfer coding other than `chunked`.
    pub(super) fn unknown_coding() -> Self {
        let diagnosis = Diagnosis::new(
            "this ingress supports no transfer coding other than `chunked`",
            "use `Content-Encoding` instead",
        );
        Self {
            status: StatusCode::NOT_IMPLEMENTED,
            ..Self::new(Reason::Unsupported, diagnosis)
        }
    }

    /// Returns the text of the response.
    pub(super) fn body(&self) -> String {
        self.with_reason(&self.diagnosis.to_lines())
    }

    /// Like [`Self::body`], for a page. A refused login has no remedy there, because a visitor cannot set headers.
    pub(super) fn details(&self) -> String {
        match self.bare_cause.filter(|_| self.secret.is_some()) {
            Some(cause) => self.with_reason(cause),
            None => self.body(),
        }
    }

    /// Whether a browser shows its dialog for a password.
    pub(super) fn asks_for_password(&self) -> bool {
        self.headers
            .iter()
            .any(|(name, value)| name == WWW_AUTHENTICATE && value == web::BASIC_CHALLENGE)
    }

    /// Like [`Self::body`], but a suggested section stays on the line, for headers.
    fn line(&self) -> String {
        self.with_reason(&self.diagnosis.to_string())
    }

    fn with_reason(&self, text: &str) -> String {
        let text = escape::output(text);
        match self.reason {
            Some(reason) => format!("{reason}: {text}\n"),
            None => format!("{text}\n"),
        }
    }

    /// Returns the response for a gRPC client. `body` must be empty.
    pub(super) fn grpc_response<B>(&self, body: B, trace: TraceId) -> Response<B> {
        let code: u16 = match self.reason {
            _ if self.status == StatusCode::UNAUTHORIZED => 16, // UNAUTHENTICATED
            Some(Reason::NotAllowed) => 7,                      // PERMISSION_DENIED
            Some(Reason::Timeout) => 4,                         // DEADLINE_EXCEEDED
            Some(_) | None => 14,                               // UNAVAILABLE
        };
        let mut response = self.response(body, trace);
        *response.status_mut() = StatusCode::OK;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert("grpc-status", code.into());
        let message = utf8_percent_encode(self.line().trim_end(), GRPC_ESCAPED).to_string();
        if let Ok(message) = HeaderValue::try_from(message) {
            headers.insert("grpc-message", message);
        }
        response
    }

    /// Returns the response for a client of Kubernetes. `body` receives the JSON of a `Status`.
    pub(super) fn kube_response<B>(
        &self,
        body: impl FnOnce(String) -> B,
        trace: TraceId,
    ) -> Response<B> {
        let text = self.line();
        let message = text.trim_end();
        let mut response = self.response(body(kube::status(self.status, message)), trace);
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.extend(kube::warning(message).map(|warning| (WARNING, warning)));
        // kubectl would repeat each request ten times before it prints anything.
        headers.remove(RETRY_AFTER);
        response
    }

    /// Returns the response with `body`, and with the trace id in a header.
    pub(super) fn response<B>(&self, body: B, trace: TraceId) -> Response<B> {
        let mut response = refusal::response(self.status, self.reason, Some(trace), body);
        if self.status.is_redirection() {
            // The `response_headers` of a site replace the defaults.
            for (name, _) in &self.headers {
                response.headers_mut().remove(name);
            }
        }
        for (name, value) in &self.headers {
            response.headers_mut().append(name, value.clone());
        }
        response
    }
}

impl From<&FailedDial> for ErrorResponse {
    fn from(error: &FailedDial) -> Self {
        Self::new(error.reason, error.for_client())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use std::time::Duration;

    use mesh_config::AliasRule;
    use mesh_proto::principal::Principal;
    use mesh_proto::wire::TraceContext;
    use mesh_proxy::edge::DialRequest;

    use super::*;

    fn trace() -> TraceContext {
        "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
            .parse()
            .unwrap()
    }

    #[test]
    fn each_reason_has_a_response() {
        let request = DialRequest::of_actor(
            "a1".parse().unwrap(),
            "h:80".parse().unwrap(),
            AliasRule::Allow,
            Principal::Ingress("127.0.0.1:80".into()).into(),
            Duration::ZERO,
            trace(),
        );
        for reason in Reason::ALL {
            let error = request.error(reason, Diagnosis::new("what happened", "what to do"));
            let refusal = ErrorResponse::from(&error);
            let response = refusal.response((), trace().id());
            assert_eq!(response.status().as_u16(), reason.http_status());
            assert_eq!(response.headers()["x-mesh-error"], reason.as_str());
            assert_eq!(
                response.headers()["x-mesh-trace"],
                "4bf92f3577b34da6a3ce929d0e0e4736"
            );
            assert_eq!(
                response.headers()["content-type"],
                "text/plain; charset=utf-8"
            );
            assert_eq!(
                response.headers().contains_key("retry-after"),
                response.status() == 503
            );
            assert_eq!(
                refusal.body(),
                format!(
                    "{reason}: cannot reach h:80 through agent a1: what happened; what to do\n"
                )
            );
        }
    }

    #[test]
    fn requested_text_is_escaped() {
        let body = ErrorResponse::no_site("a/\u{9b}2J\u{202e}").body();
        assert_eq!(body, "no site for a/\\u009b2J\\u202e\n");
    }

    #[test]
    fn grpc_clients_get_a_grpc_status() {
        for (refusal, code) in [
            (ErrorResponse::new(Reason::NotAllowed, ""), "7"),
            (ErrorResponse::new(Reason::Timeout, ""), "4"),
            (ErrorResponse::unauthorized(AuthError::Missing), "16"),
            (ErrorResponse::no_site("a"), "14"),
        ] {
            let response = refusal.grpc_response((), trace().id());
            assert_eq!(response.status(), 200);
            assert_eq!(response.headers()["grpc-status"], code);
        }
        let response = ErrorResponse::bad_request("1% ü\nx").grpc_response((), trace().id());
        assert_eq!(response.headers()["grpc-message"], "1%25 %C3%BC%0Ax");
    }

    #[test]
    fn responses_without_a_dial_error() {
        let response = ErrorResponse::unauthorized(AuthError::Missing).response((), trace().id());
        assert_eq!(response.status(), 401);
        assert_eq!(
            response.headers()["www-authenticate"],
            "Bearer realm=\"mesh\""
        );
        assert_eq!(response.headers()["x-mesh-error"], "not_allowed");
        let response = ErrorResponse::unauthorized(AuthError::Unknown).response((), trace().id());
        assert_eq!(
            response.headers()["www-authenticate"],
            "Bearer realm=\"mesh\", error=\"invalid_token\""
        );
        let not_found = ErrorResponse::not_found();
        assert_eq!(not_found.status, 404);
        assert!(
            !not_found
                .response((), trace().id())
                .headers()
                .contains_key("x-mesh-error")
        );
        assert!(not_found.body().contains(FORM) && not_found.body().ends_with('\n'));
        let bad_path = ErrorResponse::bad_path("the agent is missing");
        assert_eq!(bad_path.status, 400);
        assert!(
            bad_path
                .body()
                .starts_with("bad_target: the agent is missing; request /client/")
        );
        let response = ErrorResponse::connect(FORM).response((), trace().id());
        assert_eq!(response.status(), 405);
        assert!(response.headers().contains_key("allow"));
    }
}
