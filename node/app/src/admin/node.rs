//! The handlers of `/api/v1/status`, `/api/v1/reload` and `/api/v1/drain`.

use std::path::Path;
use std::time::Duration;

use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_api::admin_api::{DrainRequest, ReloadState, Status};
use mesh_io::disk;
use mesh_proxy::Caller;
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse, bad_request, not_found};
use super::rights::Access;
use super::state::{Api, Endpoints};

/// The maximum deadline of a drain, as in the config.
const DRAIN_DEADLINE_MAX: Duration = Duration::from_secs(24 * 3600);

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::Read, routes!(status)),
        (Access::Read, routes!(reload_state)),
        (Access::Admin, routes!(begin_drain, cancel_drain)),
    ]
}

/// Returns the state of the node, with its problems.
#[utoipa::path(
    get, path = "/api/v1/status", tag = "node", operation_id = "status",
    responses((status = 200, description = "The state of the node", body = Status))
)]
async fn status(api: Api) -> Json<Status> {
    Json(api.node.status())
}

/// Compares the files of the config with those that the node has last read.
#[utoipa::path(
    get, path = "/api/v1/reload", tag = "node", operation_id = "reload_state",
    responses((status = 200, description = "The result of the comparison", body = ReloadState))
)]
async fn reload_state(api: Api) -> ApiResult<Json<ReloadState>> {
    let Some(check) = Option::clone(&api.change_check.now()) else {
        return Err(not_found("this node does not watch the files of a config"));
    };
    let compared = disk::run_blocking(Path::new("the config"), move || check.has_unread_changes());
    let has_unread_changes = compared.await.map_err(|error| {
        let message = format!("cannot examine the files of the config: {error}");
        ErrorResponse(StatusCode::INTERNAL_SERVER_ERROR, message)
    })?;
    Ok(Json(ReloadState { has_unread_changes }))
}

/// Starts to drain the node.
#[utoipa::path(
    post, path = "/api/v1/drain", tag = "node", operation_id = "begin_drain",
    request_body = DrainRequest,
    responses((status = 202, description = "The drain was requested"))
)]
async fn begin_drain(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<DrainRequest>, JsonRejection>,
) -> ApiResult<StatusCode> {
    let deadline = match request?.deadline_seconds.map(Duration::try_from_secs_f64) {
        None => None,
        Some(Ok(deadline)) if deadline <= DRAIN_DEADLINE_MAX => Some(deadline),
        Some(_) => return Err(bad_request("deadline_seconds must be between 0 and 86400")),
    };
    if api.drain.request(deadline).is_err() {
        let message = "the node is already draining";
        return Err(ErrorResponse(StatusCode::CONFLICT, message.into()));
    }
    tracing::info!(target: "audit", who = %caller, ?deadline, "a drain was requested");
    Ok(StatusCode::ACCEPTED)
}

/// Cancels a drain during its notice.
#[utoipa::path(
    delete, path = "/api/v1/drain", tag = "node", operation_id = "cancel_drain",
    responses((status = 204, description = "The drain was cancelled"))
)]
async fn cancel_drain(api: Api, Extension(caller): Extension<Caller>) -> ApiResult<StatusCode> {
    if api.drain.cancel().is_err() {
        let message = "there is no drain that can be cancelled: this is possible during proxy.drain_notice, if `mesh drain` started it";
        return Err(ErrorResponse(StatusCode::CONFLICT, message.into()));
    }
    tracing::info!(target: "audit", who = %caller, "a drain was cancelled");
    Ok(StatusCode::NO_CONTENT)
}
