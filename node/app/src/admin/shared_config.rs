//! The handlers of `/api/v1/shared-config`.

use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_api::admin_api::{FetchSharedConfig, KeepSharedConfig, SharedConfig};
use mesh_proxy::Caller;
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse};
use super::rights::Access;
use super::state::{Api, Endpoints};

pub(super) fn endpoints() -> Endpoints {
    vec![
        // With its digest, a reader could confirm guessed tokens.
        (Access::Admin, routes!(show)),
        (Access::Admin, routes!(fetch)),
        (Access::Admin, routes!(keep)),
    ]
}

/// Returns the last snapshot of a source or a follower, and the state of a source's followers.
#[utoipa::path(
    get, path = "/api/v1/shared-config", tag = "mesh", operation_id = "shared_config",
    responses((status = 200, description = "The state", body = SharedConfig))
)]
async fn show(api: Api) -> ApiResult<Json<SharedConfig>> {
    Ok(Json(api.proxy()?.shared_config()))
}

/// Makes a source save the copy of a follower as `snapshot-fetched.json` in its state directory.
#[utoipa::path(
    post, path = "/api/v1/shared-config/fetch", tag = "mesh", operation_id = "fetch_shared_config",
    request_body = FetchSharedConfig,
    responses((status = 200, description = "The state", body = SharedConfig))
)]
async fn fetch(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<FetchSharedConfig>, JsonRejection>,
) -> ApiResult<Json<SharedConfig>> {
    let (proxy, peer) = (api.proxy()?, request?.0.peer);
    proxy.fetch_shared_config(&peer).await.map_err(conflict)?;
    tracing::info!(target: "audit", who = %caller, action = "fetch-shared-config", peer, "fetched the copy of a follower");
    Ok(Json(proxy.shared_config()))
}

/// Makes the files of a source replace the newer copies of its followers.
#[utoipa::path(
    post, path = "/api/v1/shared-config/keep", tag = "mesh", operation_id = "keep_shared_config",
    request_body = KeepSharedConfig,
    responses((status = 200, description = "The state", body = SharedConfig))
)]
async fn keep(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<KeepSharedConfig>, JsonRejection>,
) -> ApiResult<Json<SharedConfig>> {
    let proxy = api.proxy()?;
    proxy
        .keep_shared_config(&request?.0.digest, &caller.to_string())
        .map_err(conflict)?;
    Ok(Json(proxy.shared_config()))
}

fn conflict(reason: String) -> ErrorResponse {
    ErrorResponse(StatusCode::CONFLICT, reason)
}
