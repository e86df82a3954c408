//! The handler of `/api/v1/acme/retry`.

use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_api::admin_api::{AcmeRetry, AcmeRetryRequest};
use mesh_proxy::Caller;
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse};
use super::rights::Access;
use super::state::{Api, Endpoints};

pub(super) fn endpoints() -> Endpoints {
    vec![(Access::Admin, routes!(retry))]
}

/// Retries failed ACME orders now, and waits up to 20 s for their results.
#[utoipa::path(
    post, path = "/api/v1/acme/retry", tag = "acme", operation_id = "retry_acme_orders",
    request_body = AcmeRetryRequest,
    responses((status = 200, description = "The state of each order", body = AcmeRetry))
)]
async fn retry(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<AcmeRetryRequest>, JsonRejection>,
) -> ApiResult<Json<AcmeRetry>> {
    let sites = request?.0.sites;
    let results = api.proxy()?.retry_orders(&sites);
    let results = results.map_err(|reason| ErrorResponse(StatusCode::CONFLICT, reason))?;
    tracing::info!(target: "audit", who = %caller, action = "acme_retry", sites = sites.join(","), "a retry of ACME orders was requested");
    Ok(Json(results.await))
}
