//! The head of a response with which the mesh itself refuses a request.

use http::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use http::{HeaderMap, Response, StatusCode};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::TraceId;

/// The reason of a refusal.
pub(crate) const X_MESH_ERROR: HeaderName = HeaderName::from_static("x-mesh-error");

/// The trace id of a refused request, as it appears in the logs.
pub(crate) const X_MESH_TRACE: HeaderName = HeaderName::from_static("x-mesh-trace");

pub fn status_of(reason: Reason) -> StatusCode {
    StatusCode::from_u16(reason.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Returns a response whose `body` is plain text.
pub fn response<B>(
    status: StatusCode,
    reason: Option<Reason>,
    trace: Option<TraceId>,
    body: B,
) -> Response<B> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if let Some(reason) = reason {
        headers.insert(X_MESH_ERROR, HeaderValue::from_static(reason.as_str()));
    }
    // Always valid, because the id consists of hex digits.
    if let Some(Ok(trace)) = trace.map(|trace| HeaderValue::try_from(trace.to_string())) {
        headers.insert(X_MESH_TRACE, trace);
    }
    if status == StatusCode::SERVICE_UNAVAILABLE {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Returns what an anonymous client of another host reads instead of a text with agents and internal addresses.
pub fn text_for_visitors(trace: TraceId) -> String {
    format!(
        "the request could not be served; the operator finds the cause in the proxy's log under the trace id {trace}"
    )
}

/// Removes the headers with which the response of a target could pass for a refusal of the mesh.
pub fn remove_own_fields(headers: &mut HeaderMap) {
    headers.remove(X_MESH_ERROR);
    headers.remove(X_MESH_TRACE);
}
