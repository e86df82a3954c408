//! The page of the admin listener. Its files, in `page/`, are compiled into the program.

use axum::routing::get;
use axum::{Router, middleware};
use mesh_io::http::page::{CSS, DOM, HTML, ICON, JS, PageFile, file_response};
use tokio_util::sync::CancellationToken;

use super::Node;
use super::events::{self, EventSource};
use super::rights;
use super::rights::Access;

const FILES: [PageFile; 17] = [
    ("/", HTML, include_str!("page/index.html")),
    ("/page/style.css", CSS, include_str!("page/style.css")),
    ICON,
    ("/page/main.js", JS, include_str!("page/main.js")),
    ("/page/live.js", JS, include_str!("page/live.js")),
    ("/page/refresh.js", JS, include_str!("page/refresh.js")),
    ("/page/summary.js", JS, include_str!("page/summary.js")),
    ("/page/chart.js", JS, include_str!("page/chart.js")),
    ("/page/rates.js", JS, include_str!("page/rates.js")),
    ("/page/traffic.js", JS, include_str!("page/traffic.js")),
    ("/page/sites.js", JS, include_str!("page/sites.js")),
    ("/page/access.js", JS, include_str!("page/access.js")),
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
    DOM,
    ("/page/format.js", JS, include_str!("page/format.js")),
];

/// Returns the routes of the page and of its events, which end when `stop` is cancelled. Only the admin listener
/// serves them, because browsers cannot use the API over QUIC.
pub(crate) fn routes(node: Node, stop: CancellationToken) -> Router {
    let needs_read = middleware::from_fn_with_state((node.clone(), Access::Read), rights::check);
    let files = FILES.into_iter().fold(Router::new(), |routes, file| {
        routes.route(file.0, get(async move || file_response(file)))
    });
    files
        .route("/api/v1/events", get(events::events))
        .route_layer(needs_read)
        .with_state(EventSource::new(node, stop))
}
