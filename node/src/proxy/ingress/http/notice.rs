//! During the notice of a drain, clients must leave their connections. The proxy closes idle ones after it, and a
//! client cannot know whether a request that crossed the close was processed.

use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use mesh_io::http::hop_by_hop;

use super::exchange::UserConnection;
use crate::proxy::Phase;
use crate::proxy::lifecycle::Lifecycle;

/// Completes when the next notice begins. A current one does not count: a client that receives GOAWAY before its first
/// request would connect again and again without being served.
pub(super) async fn begins(lifecycle: &Lifecycle) {
    lifecycle.wait_for(|phase| !phase.is_leaving()).await;
    lifecycle.wait_for(Phase::is_leaving).await;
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
        // hyper would replace the field with `keep-alive` in an HTTP/1.1 response to an HTTP/1.0 client.
        *response.version_mut() = self.version;
        let (headers, close) = (response.headers_mut(), HeaderValue::from_static("close"));
        if headers.get(CONNECTION) != Some(&close) {
            headers.append(CONNECTION, close);
        }
    }
}
