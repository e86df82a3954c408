//! Responses of the mesh itself.

use http::header::{
    ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use http::{Response, StatusCode};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::TraceId;

use super::headers::{X_MESH_ERROR, X_MESH_TRACE};
use super::path::FORM;
use crate::proxy::ingress::auth::AuthError;
use crate::proxy::router::DialError;

/// A response of the mesh, sent if there is none from the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ErrorResponse {
    pub(super) status: StatusCode,
    /// `None` if the request was not for the mesh, or not valid HTTP.
    pub(super) reason: Option<Reason>,
    /// The error and its remedy.
    text: String,
    /// A header field that the status requires.
    field: Option<(HeaderName, &'static str)>,
}

impl ErrorResponse {
    /// Creates a refusal with the HTTP status of the reason.
    pub(super) fn new(reason: Reason, text: impl Into<String>) -> Self {
        let status =
            StatusCode::from_u16(reason.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Self {
            status,
            reason: Some(reason),
            text: text.into(),
            field: None,
        }
    }

    /// The request violates the HTTP specification.
    pub(super) fn bad_request(text: impl Into<String>) -> Self {
        Self {
            status: StatusCode::BAD_REQUEST,
            reason: None,
            text: text.into(),
            field: None,
        }
    }

    /// The path does not exist.
    pub(super) fn not_found() -> Self {
        let text = format!(
            "nothing is served here: request {FORM}, as in\n  /client/a1/http/127.0.0.1:8080/index.html"
        );
        Self {
            status: StatusCode::NOT_FOUND,
            reason: None,
            text,
            field: None,
        }
    }

    /// The path is malformed.
    pub(super) fn bad_path(why: &str) -> Self {
        Self::new(Reason::BadTarget, format!("{why}; request {FORM}"))
    }

    /// The user must authenticate.
    pub(super) fn unauthorized(error: AuthError) -> Self {
        Self {
            status: StatusCode::UNAUTHORIZED,
            reason: Some(Reason::NotAllowed),
            text: error.to_string(),
            field: Some((WWW_AUTHENTICATE, error.challenge())),
        }
    }

    /// `CONNECT` is not supported, because an ingress is not a forward proxy.
    pub(super) fn connect() -> Self {
        Self {
            status: StatusCode::METHOD_NOT_ALLOWED,
            reason: Some(Reason::Unsupported),
            text: format!("this ingress does not accept CONNECT; request {FORM}"),
            field: Some((ALLOW, "DELETE, GET, HEAD, OPTIONS, PATCH, POST, PUT")),
        }
    }

    /// The request's body has a transfer coding other than `chunked`.
    pub(super) fn unknown_coding() -> Self {
        Self {
            status: StatusCode::NOT_IMPLEMENTED,
            reason: Some(Reason::Unsupported),
            text: "this ingress supports no transfer coding other than `chunked`; use `Content-Encoding` instead".to_owned(),
            field: None,
        }
    }

    /// Returns the text of the response, usually one line.
    pub(super) fn body(&self) -> String {
        match self.reason {
            Some(reason) => format!("{reason}: {}\n", self.text),
            None => format!("{}\n", self.text),
        }
    }

    /// Returns the response with `body`, and with the trace id in a header field.
    pub(super) fn response<B>(&self, body: B, trace: TraceId) -> Response<B> {
        let mut response = Response::new(body);
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(reason) = self.reason {
            headers.insert(X_MESH_ERROR, HeaderValue::from_static(reason.as_str()));
        }
        // Always valid, because the id consists of hex digits.
        if let Ok(trace) = HeaderValue::try_from(trace.to_string()) {
            headers.insert(X_MESH_TRACE, trace);
        }
        if let Some((name, value)) = &self.field {
            headers.insert(name, HeaderValue::from_static(value));
        }
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}

impl From<&DialError> for ErrorResponse {
    fn from(error: &DialError) -> Self {
        let DialError {
            agent,
            target,
            reason,
            message,
            by_other_cluster: _,
            trace: _,
        } = error;
        Self::new(
            *reason,
            format!("cannot reach {target} through agent {agent}: {message}"),
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use mesh_proto::wire::TraceContext;

    use super::*;

    fn trace() -> TraceContext {
        "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
            .parse()
            .unwrap()
    }

    #[test]
    fn each_reason_has_a_response() {
        for reason in Reason::ALL {
            let error = DialError {
                agent: "a1".parse().unwrap(),
                target: "h:80".parse().unwrap(),
                reason,
                message: "what happened; what to do".into(),
                by_other_cluster: false,
                trace: trace(),
            };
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
        let response = ErrorResponse::connect().response((), trace().id());
        assert_eq!(response.status(), 405);
        assert!(response.headers().contains_key("allow"));
    }
}
