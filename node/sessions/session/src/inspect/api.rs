//! The routes of the inspector. The listener has already rejected other users.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{Path, Query, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use http::{HeaderValue, StatusCode, header};
use mesh_io::http::page::{CSS, DOM, HTML, ICON, JS, PageFile, file_response};
use mesh_io::http::web;
use mesh_quic::random::Random;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::replay::Replay;
use super::store::Entry;
use super::{Recorder, export, view};

/// The most replays that are open at one time.
const REPLAYS_MAX: usize = 64;

const FILES: [PageFile; 8] = [
    ("/", HTML, include_str!("page/index.html")),
    ("/page/style.css", CSS, include_str!("page/style.css")),
    ("/page/main.js", JS, include_str!("page/main.js")),
    ("/page/detail.js", JS, include_str!("page/detail.js")),
    ("/page/editor.js", JS, include_str!("page/editor.js")),
    ("/page/format.js", JS, include_str!("page/format.js")),
    DOM,
    ICON,
];

pub(super) fn routes(recorder: Recorder, workload: &str) -> Router {
    let files = FILES.into_iter().fold(Router::new(), |routes, file| {
        routes.route(file.0, get(async move || file_response(file)))
    });
    files
        .route("/api/requests/http", get(list).post(replay).delete(clear))
        .route("/api/requests/http/{id}", get(detail))
        .route("/api/requests/http/{id}/curl", get(curl))
        .route("/api/requests/har", get(har))
        .layer(middleware::from_fn(guard))
        .with_state(InspectorApi {
            recorder,
            instance: u64::from_le_bytes(Random::system().bytes()),
            workload: workload.into(),
            replays: Arc::new(Semaphore::new(REPLAYS_MAX)),
        })
}

#[derive(Clone)]
struct InspectorApi {
    recorder: Recorder,
    /// Begins each revision, because the next session gets the same port.
    instance: u64,
    workload: Arc<str>,
    replays: Arc<Semaphore>,
}

impl InspectorApi {
    fn entry(&self, id: &str) -> Result<Arc<Entry>, InspectorError> {
        let entry = id.parse().ok().and_then(|id| self.recorder.store.get(id));
        entry.ok_or_else(|| {
            InspectorError(
                StatusCode::NOT_FOUND,
                format!("request {id:?} is not stored: choose one from the list"),
            )
        })
    }
}

struct InspectorError(StatusCode, String);

impl InspectorError {
    fn invalid(error: impl std::fmt::Display) -> Self {
        Self(StatusCode::BAD_REQUEST, error.to_string())
    }
}

impl IntoResponse for InspectorError {
    fn into_response(self) -> Response {
        (self.0, Json(json!({"error": self.1}))).into_response()
    }
}

/// Rejects all other origins, also other ports of this host, because those serve the pages of remote services.
async fn guard(request: Request, next: Next) -> Response {
    let headers = request.headers();
    let host = headers.get(header::HOST).map(HeaderValue::as_bytes);
    let is_own_origin = headers
        .get_all(header::ORIGIN)
        .iter()
        .all(|origin| origin.as_bytes().strip_prefix(b"http://") == host);
    let is_own_fetch = headers
        .get("sec-fetch-site")
        .is_none_or(|site| site == "same-origin" || site == "none");
    // Other pages may link to this one.
    let is_page = request.uri().path() == "/";
    if !(web::is_same_site(headers, web::is_loopback_name)
        && (is_own_origin || web::is_same_origin(headers))
        && (is_own_fetch || is_page))
    {
        let error = "the inspector rejects other sites: open the address that the session printed";
        return InspectorError(StatusCode::FORBIDDEN, error.to_owned()).into_response();
    }
    let headers = [
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, next.run(request).await).into_response()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListQuery {
    limit: Option<usize>,
    service: Option<String>,
    /// The `revision` of the list that the client has.
    unless: Option<String>,
}

async fn list(
    State(api): State<InspectorApi>,
    query: Result<Query<ListQuery>, QueryRejection>,
) -> Result<Response, InspectorError> {
    let query = query.map_err(InspectorError::invalid)?;
    let (list, flag) = (api.recorder.store.list(), &api.recorder.flag);
    let revision = format!("{:x}.{}", api.instance, list.revision);
    if query.unless.as_ref() == Some(&revision) {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    let mut view = json!({"workload": &*api.workload, "flag": flag, "revision": revision, "evicted": list.evicted});
    view["requests"] = list
        .entries
        .iter()
        .rev()
        .filter(|entry| {
            query
                .service
                .as_ref()
                .is_none_or(|service| *service == entry.route.service)
        })
        .take(query.limit.unwrap_or(usize::MAX))
        .map(|entry| view::summary(entry, true))
        .collect();
    Ok(Json(view).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MaskQuery {
    mask: Option<bool>,
}

async fn detail(
    State(api): State<InspectorApi>,
    Path(id): Path<String>,
    query: Result<Query<MaskQuery>, QueryRejection>,
) -> Result<Json<Value>, InspectorError> {
    let mask = query
        .map_err(InspectorError::invalid)?
        .mask
        .unwrap_or(false);
    Ok(Json(view::detail(&*api.entry(&id)?, mask)))
}

async fn curl(
    State(api): State<InspectorApi>,
    Path(id): Path<String>,
    query: Result<Query<MaskQuery>, QueryRejection>,
) -> Result<String, InspectorError> {
    let mask = query.map_err(InspectorError::invalid)?.mask.unwrap_or(true);
    export::curl(&*api.entry(&id)?, mask).map_err(InspectorError::invalid)
}

async fn har(State(api): State<InspectorApi>) -> Response {
    let parts = export::har(api.recorder.store.list().entries).map(Ok::<_, Infallible>);
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (
            header::CONTENT_DISPOSITION,
            "attachment; filename=\"session.har\"",
        ),
    ];
    (
        headers,
        Body::from_stream(futures_util::stream::iter(parts)),
    )
        .into_response()
}

async fn replay(
    State(api): State<InspectorApi>,
    replay: Result<Json<Replay>, JsonRejection>,
) -> Result<Response, InspectorError> {
    let Json(replay) = replay.map_err(|error| InspectorError(error.status(), error.body_text()))?;
    let original = api.entry(&replay.id)?;
    let permit = api.replays.try_acquire_owned().map_err(|_| {
        InspectorError(
            StatusCode::TOO_MANY_REQUESTS,
            format!("{REPLAYS_MAX} replays are open: wait for their responses"),
        )
    })?;
    let id = replay
        .start(&api.recorder, &original, permit)
        .map_err(InspectorError::invalid)?;
    Ok((
        StatusCode::NO_CONTENT,
        [(header::LOCATION, format!("/api/requests/http/{id}"))],
    )
        .into_response())
}

async fn clear(State(api): State<InspectorApi>) -> StatusCode {
    api.recorder.store.clear();
    StatusCode::NO_CONTENT
}
