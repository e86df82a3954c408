//! Sends one request to a session or to the original. Agents and taps share it.

use std::io;

use http::header::{CONTENT_TYPE, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use mesh_io::escape;
use mesh_io::http::transparent::{Handler, RelayBody, Upstream, full, send_once};
use mesh_io::net::Socket;
use mesh_proto::intercept::SERVED_BY_HEADER;
use mesh_proto::name::NodeName;

use super::Copies;
use crate::intercepts::ConnectError;

/// The way to the session of an intercept.
pub(crate) trait Session: Send + Sync + 'static {
    fn user(&self) -> &NodeName;

    fn is_copy(&self) -> bool;

    /// Connects to the developer's program.
    fn connect(&self) -> impl Future<Output = Result<Box<dyn Socket>, ConnectError>> + Send;
}

/// `selected` is the intercept that matches the request. A copy ends with the future of `leaving`.
pub(crate) async fn exchange<F: Future<Output = ()> + Send + 'static>(
    mut request: Request<RelayBody>,
    selected: Option<impl Session>,
    (original, handler): (&Upstream, &dyn Handler),
    (copies, leaving): (&Copies, impl FnOnce() -> F),
) -> io::Result<Response<RelayBody>> {
    // A tunnel would give the developer all later requests of a connection that callers share.
    let Some(session) = selected.filter(|_| request.method() != Method::CONNECT) else {
        return send_to_original(request, original, handler).await;
    };
    if session.is_copy() {
        let session = async move { session.connect().await.ok() };
        let request = copies.copy(request, session, leaving());
        return send_to_original(request, original, handler).await;
    }
    let user = session.user();
    let mut response = match session.connect().await {
        Err(ConnectError::Unanswered) => return send_to_original(request, original, handler).await,
        Err(ConnectError::Refused(why)) => bad_gateway(&why),
        Ok(stream) => {
            // So would an upgrade that a proxy in front of the agent does not know.
            if !request
                .headers()
                .get_all(UPGRADE)
                .iter()
                .all(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"))
            {
                request.headers_mut().remove(UPGRADE);
            }
            let asks_upgrade = request.headers().contains_key(UPGRADE);
            let is_http2 = request.version() == Version::HTTP_2;
            match send_once(stream, request, original.executor()).await {
                Ok(response)
                    if response.status() == StatusCode::SWITCHING_PROTOCOLS && !asks_upgrade =>
                {
                    bad_gateway(&format!(
                        "{user}'s program switched protocols without a request for it"
                    ))
                }
                Ok(response) => response,
                Err(error) if is_http2 => bad_gateway(&format!(
                    "{user}'s program sent no response: {error}; ensure that it accepts cleartext HTTP/2, which the caller uses"
                )),
                Err(error) => bad_gateway(&format!("{user}'s program sent no response: {error}")),
            }
        }
    };
    let user = HeaderValue::from_str(user.as_str()).map_err(io::Error::other)?;
    response.headers_mut().insert(SERVED_BY_HEADER, user);
    Ok(response)
}

async fn send_to_original(
    request: Request<RelayBody>,
    original: &Upstream,
    handler: &dyn Handler,
) -> io::Result<Response<RelayBody>> {
    match original.send(request, handler).await {
        Err(error) if error.kind() == io::ErrorKind::NotConnected => {
            Ok(bad_gateway(&error.to_string()))
        }
        result => result,
    }
}

fn bad_gateway(why: &str) -> Response<RelayBody> {
    let mut response = Response::new(full(format!("{}\n", escape::line(why))));
    *response.status_mut() = StatusCode::BAD_GATEWAY;
    response.headers_mut().insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}
