//! During the notice of a drain, clients must leave their connections. The proxy closes idle ones after it, and a
//! client cannot know whether a request that crossed the close was processed.

use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use mesh_io::http::hop_by_hop;
use mesh_proxy::edge::Lifecycle;

use super::exchange::UserConnection;

/// Counts a connection for the drain when the next notice begins. For HTTP/2, it then completes, and the client must get
/// GOAWAY. A current notice does not count: a client that receives GOAWAY before its first request would connect again
/// and again without being served.
pub(super) async fn begins(lifecycle: &Lifecycle, user: &UserConnection) {
    // An idle HTTP/1 connection cannot be closed safely, because a request may be on its way.
    if user.state.is_http1() {
        match lifecycle.count_responses(&user.state).await {}
    }
    lifecycle.next_notice().await;
    // Fails if a request has just entered.
    let _ = user.work.set(lifecycle.gate.continued());
}

/// During a notice, a connection passes the drain's gate with its first request, and counts until its client has read the
/// last response. Its dials are not held, because the drain waits for them.
pub(super) async fn enter(lifecycle: &Lifecycle, user: &UserConnection) {
    if lifecycle.phase().is_leaving() {
        Box::pin(user.work.get_or_init(|| lifecycle.gate.enter())).await;
    }
}

/// The properties of a request that decide how its connection can end.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastRequest {
    version: Version,
    authenticates_connection: bool,
}

impl LastRequest {
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        Self {
            version: request.version(),
            authenticates_connection: hop_by_hop::authenticates_connection(request.headers()),
        }
    }

    /// Notifies the client that the connection takes no further request, with `Connection: close` or GOAWAY.
    pub(super) fn close_after<B>(self, response: &mut Response<B>, user: &UserConnection) {
        if self.version == Version::HTTP_2 {
            user.closing.cancel();
        } else {
            self.close_http1(response);
        }
    }

    fn close_http1<B>(self, response: &mut Response<B>) {
        let status = response.status();
        // The client must answer a challenge of NTLM or Negotiate on the same connection.
        let is_challenge = self.authenticates_connection && status == StatusCode::UNAUTHORIZED;
        if is_challenge || status == StatusCode::SWITCHING_PROTOCOLS {
            return;
        }
        // hyper would replace the header with `keep-alive` in an HTTP/1.1 response to an HTTP/1.0 client.
        *response.version_mut() = self.version;
        let (headers, close) = (response.headers_mut(), HeaderValue::from_static("close"));
        if headers.get(CONNECTION) != Some(&close) {
            headers.append(CONNECTION, close);
        }
    }
}
