//! Authenticates the clients of the admin listener.
//!
//! Pages of other sites must not reach the listener through an operator's browser. On a loopback address, `Host` and
//! `Origin` must therefore be loopback names: DNS rebinding results in another `Host`, and a page of another site in
//! another `Origin`. A browser also reaches a Unix socket, through a port that ssh forwards to it.
//!
//! If the listener needs tokens, a browser shows its dialog for a name and a password, and the token is the password.
//! The browser then sends it with all requests to the listener, including those that pages of other sites cause. A
//! token as a password therefore permits only safe methods, which change nothing.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{AppendHeaders, IntoResponse as _, Response};
use futures_util::StreamExt as _;
use mesh_config::IngressAuth;
use mesh_io::http::web;
use mesh_link::revocation;
use mesh_proxy::{Caller, LoginLog, RefusedLogin, Secret};

use super::clients::LocalClient;
use super::rebind::AdminAuth;

/// The name of a caller without a token.
const ANONYMOUS: &str = "admin listener";

/// The checks of a listener.
#[derive(Debug, Clone)]
pub(super) struct Guard {
    address: SocketAddr,
    auth: AdminAuth,
    refused_logins: Arc<LoginLog>,
}

impl Guard {
    pub(super) fn new(address: SocketAddr, auth: AdminAuth) -> Self {
        Self {
            address,
            auth,
            refused_logins: Arc::new(LoginLog::new("admin")),
        }
    }

    /// Adds the checks to `routes`.
    pub(super) fn protect(self, routes: Router) -> Router {
        routes.layer(middleware::from_fn_with_state(self, Self::check))
    }

    async fn check(
        State(guard): State<Self>,
        ConnectInfo(client): ConnectInfo<LocalClient>,
        mut request: Request,
        next: Next,
    ) -> Response {
        let caller = match guard.authenticate(request.method(), request.headers()) {
            Ok(caller) => caller,
            Err(response) => {
                if response.status() == StatusCode::UNAUTHORIZED {
                    guard.log_refusal(&request, &client);
                }
                return *response;
            }
        };
        if matches!(&caller, Caller::Operator(name) if name == ANONYMOUS) {
            request.extensions_mut().insert(client);
        }
        request.extensions_mut().insert(caller.clone());
        let (method, headers) = (request.method().clone(), request.headers().clone());
        let mut response = next.run(request).await;
        // A cache in front must not answer a client that has not passed these checks.
        response
            .headers_mut()
            .entry(header::CACHE_CONTROL)
            .or_insert(header::HeaderValue::from_static("private"));
        let content_type = response.headers().get(header::CONTENT_TYPE);
        if content_type.is_none_or(|it| it != "text/event-stream") {
            return response;
        }
        // A viewer of events sends no further request that could be rejected.
        let rejected = async move {
            let check = || guard.authenticate(&method, &headers).map(drop);
            guard.auth.first_error(check).await;
            revocation::log(
                &caller,
                None,
                "admin.auth no longer admits this viewer of events",
            );
        };
        response.map(|body| Body::from_stream(body.into_data_stream().take_until(rejected)))
    }

    fn log_refusal(&self, request: &Request, client: &LocalClient) {
        let (method, headers) = (request.method(), request.headers());
        let has_secret =
            web::presented_token(headers).is_some() || password(method, headers).is_some();
        self.refused_logins.record(&RefusedLogin {
            secret: Secret::wrong_if(has_secret),
            client: client.address().map(|address| address.ip()),
            listen: &self.address,
            site: None,
            trace: None,
        });
    }

    /// Returns the caller, or the response that rejects the request.
    fn authenticate(&self, method: &Method, headers: &HeaderMap) -> Result<Caller, Box<Response>> {
        if self.address.ip().is_loopback() {
            check_site(headers)?;
        }
        let auth = self.auth.now();
        let IngressAuth::Tokens(tokens) = &*auth else {
            return Ok(Caller::Operator(ANONYMOUS.to_owned()));
        };
        let presented = web::presented_token(headers);
        let name = presented.and_then(|token| tokens.matches(token));
        let name = name.or_else(|| tokens.matches(&password(method, headers)?));
        if let Some(name) = name {
            return Ok(Caller::Operator(format!("token:{name}")));
        }
        let message = "this listener needs a token of admin.auth.tokens_file: send it as `Authorization: Bearer`\n";
        // The second challenge makes a browser show its dialog.
        let challenges = AppendHeaders([
            (
                header::WWW_AUTHENTICATE,
                web::bearer_challenge(presented.is_some()),
            ),
            (header::WWW_AUTHENTICATE, web::BASIC_CHALLENGE),
        ]);
        Err(Box::new(
            (StatusCode::UNAUTHORIZED, challenges, message).into_response(),
        ))
    }
}

/// Adds the checks of a Unix socket to `routes`. Every client that may open its file is an operator.
pub(super) fn protect_socket(routes: Router) -> Router {
    let check =
        async |ConnectInfo(client): ConnectInfo<LocalClient>, mut request: Request, next: Next| {
            // Other programs name any host for a socket.
            if is_of_browser(request.headers())
                && let Err(response) = check_site(request.headers())
            {
                return *response;
            }
            let extensions = request.extensions_mut();
            extensions.insert(Caller::Operator("admin socket".to_owned()));
            extensions.insert(client);
            next.run(request).await
        };
    routes.layer(middleware::from_fn(check))
}

/// A page can change `User-Agent` in some browsers, but cannot remove the other fields.
fn is_of_browser(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    agent.is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"))
        || headers.contains_key(header::ORIGIN)
        || headers.contains_key(header::ACCEPT_LANGUAGE)
}

/// Rejects a request that a page of another site may have caused.
fn check_site(headers: &HeaderMap) -> Result<(), Box<Response>> {
    if web::is_same_site(headers, web::is_loopback_name) {
        return Ok(());
    }
    let message = "the Host and Origin of a request to this listener must be loopback names, such as localhost\n";
    Err(Box::new((StatusCode::FORBIDDEN, message).into_response()))
}

/// Returns the password of a browser, if it counts for `method`.
fn password(method: &Method, headers: &HeaderMap) -> Option<Vec<u8>> {
    web::browser_password(headers).filter(|_| method.is_safe())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use data_encoding::BASE64;
    use mesh_config::TokenTable;
    use mesh_io::live::Live;

    use super::*;

    #[test]
    fn pages_from_elsewhere_are_refused() {
        let guard = Guard::new(
            "127.0.0.1:7480".parse().unwrap(),
            Arc::new(Live::new(IngressAuth::Open)),
        );
        for (host, origin, status) in [
            ("localhost:7480", None, None),
            ("127.0.0.1:7480", Some("http://localhost:7480"), None),
            ("[::1]:7480", None, None),
            ("rebound.example.com", None, Some(403)),
            (
                "localhost:7480",
                Some("https://evil.example.com"),
                Some(403),
            ),
            ("localhost:7480", Some("null"), Some(403)),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, host.parse().unwrap());
            if let Some(origin) = origin {
                headers.insert(header::ORIGIN, origin.parse().unwrap());
            }
            let rejected = guard
                .authenticate(&Method::GET, &headers)
                .err()
                .map(|response| response.status().as_u16());
            assert_eq!(rejected, status, "{host} {origin:?}");
        }
    }

    #[test]
    fn tokens_are_asked_for() {
        let tokens = TokenTable::from_text("ci:0123456789abcdef0123\n").unwrap();
        let guard = Guard::new(
            "192.0.2.1:7480".parse().unwrap(),
            Arc::new(Live::new(IngressAuth::Tokens(Arc::new(tokens)))),
        );
        let password = |text: &str| format!("Basic {}", BASE64.encode(text.as_bytes()));
        let valid = password("anybody:0123456789abcdef0123");
        let as_name = password("0123456789abcdef0123:");
        let alone = password("0123456789abcdef0123");
        for (method, header, allowed) in [
            (Method::GET, None, false),
            (Method::PUT, Some("Bearer 0123456789abcdef0123"), true),
            (Method::GET, Some("Bearer 0123456789abcdef0124"), false),
            (Method::GET, Some(valid.as_str()), true),
            // A page of another site could make the browser send this.
            (Method::POST, Some(valid.as_str()), false),
            (Method::GET, Some(as_name.as_str()), false),
            (Method::GET, Some(alone.as_str()), false),
            (Method::GET, Some("Basic ?"), false),
            (Method::GET, Some("Basic"), false),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(header) = header {
                headers.insert(header::AUTHORIZATION, header.parse().unwrap());
            }
            let caller = guard
                .authenticate(&method, &headers)
                .map(|caller| caller.to_string())
                .ok();
            assert_eq!(caller, allowed.then(|| "token:ci".to_owned()), "{header:?}");
        }
    }
}
