//! CORS preflights, which browsers send without credentials (Fetch Standard, section 3.3.2).
//!
//! Any client can send one to a site with `open_preflight`, and some applications ignore the method. Only the headers of
//! CORS therefore pass, and no body.

use http::header::{ACCEPT, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, USER_AGENT, VARY};
use http::{HeaderMap, HeaderName, Method, Request};
use http_body::Body;

pub(super) fn is_preflight(request: &Request<impl Body>) -> bool {
    request.method() == Method::OPTIONS
        && request.headers().contains_key(ORIGIN)
        && request
            .headers()
            .contains_key(ACCESS_CONTROL_REQUEST_METHOD)
        && request.body().is_end_stream()
}

/// The forwarded headers stay, because the ingress checks them itself.
pub(super) fn reduce_request(headers: &mut HeaderMap) {
    retain(headers, |name| {
        [ORIGIN, ACCEPT, USER_AGENT].contains(name)
            || ["access-control-request-", "x-forwarded-"]
                .iter()
                .any(|prefix| name.as_str().starts_with(prefix))
    });
}

pub(super) fn reduce_response(headers: &mut HeaderMap) {
    retain(headers, |name| {
        name == VARY || name.as_str().starts_with("access-control-")
    });
}

fn retain(headers: &mut HeaderMap, is_kept: impl Fn(&HeaderName) -> bool) {
    let kept = headers.iter().filter(|(name, _)| is_kept(name));
    *headers = kept
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect();
}
