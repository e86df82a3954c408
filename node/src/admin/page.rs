//! The page of the admin listener. Its files, in `page/`, are compiled into the program.

use axum::http::header;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Router, middleware};
use mesh_proto::grant::Permission;
use tokio_util::sync::CancellationToken;

use super::events::{self, EventSource};
use super::rights;
use super::state::Node;

/// Allows only scripts and styles that the listener serves as files. A script in a name or in an error text
/// therefore never runs. Other sites cannot embed the page in a frame.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The path, content type and content of each file.
const FILES: [(&str, &str, &str); 11] = [
    ("/", HTML, include_str!("page/index.html")),
    (
        "/page/style.css",
        CSS,
        concat!(
            include_str!("page/base.css"),
            include_str!("page/style.css")
        ),
    ),
    ("/page/icon.svg", SVG, include_str!("page/icon.svg")),
    ("/page/main.js", JS, include_str!("page/main.js")),
    ("/page/live.js", JS, include_str!("page/live.js")),
    ("/page/summary.js", JS, include_str!("page/summary.js")),
    ("/page/agents.js", JS, include_str!("page/agents.js")),
    (
        "/page/proxy-role.js",
        JS,
        include_str!("page/proxy-role.js"),
    ),
    (
        "/page/agent-role.js",
        JS,
        include_str!("page/agent-role.js"),
    ),
    ("/page/dom.js", JS, include_str!("page/dom.js")),
    ("/page/format.js", JS, include_str!("page/format.js")),
];

pub(crate) const HTML: &str = "text/html; charset=utf-8";
pub(crate) const CSS: &str = "text/css; charset=utf-8";
pub(crate) const SVG: &str = "image/svg+xml";
pub(crate) const JS: &str = "text/javascript; charset=utf-8";

/// Returns the routes of the page and of its events, which end when `stop` is cancelled. Only the admin listener
/// serves them, because browsers cannot use the API over QUIC.
pub(crate) fn routes(node: Node, stop: CancellationToken) -> Router {
    let needs_read =
        middleware::from_fn_with_state((node.clone(), Permission::Read), rights::check);
    let files = FILES.into_iter().fold(Router::new(), |routes, file| {
        routes.route(file.0, get(async move || file_response(file)))
    });
    files
        .route("/api/v1/events", get(events::events))
        .route_layer(needs_read)
        .with_state(EventSource::new(node, stop))
}

pub(crate) fn file_response(
    (_, content_type, content): (&str, &'static str, &'static str),
) -> impl IntoResponse {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "no-referrer"),
        // After an upgrade, the browser must load the new files.
        (header::CACHE_CONTROL, "no-cache"),
    ];
    (headers, content)
}
