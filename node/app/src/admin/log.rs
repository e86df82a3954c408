//! The handlers of `/api/v1/log-level`.

use std::time::Duration;

use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_api::admin_api::{LogLevel, LogLevelRequest};
use mesh_log::{Log, LogError};
use mesh_proxy::Caller;
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse, bad_request, not_found};
use super::rights::Access;
use super::state::{Api, Endpoints};

/// The maximum time for which another filter than the configured one can apply.
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::Read, routes!(show)),
        (Access::Admin, routes!(set, reset)),
    ]
}

/// Returns the current log filter.
#[utoipa::path(
    get, path = "/api/v1/log-level", tag = "node", operation_id = "log_level",
    responses((status = 200, description = "The current filter", body = LogLevel))
)]
async fn show(api: Api) -> ApiResult<Json<LogLevel>> {
    Ok(Json(log(&api)?.level()))
}

/// Changes the log filter, for some time or until the node exits.
#[utoipa::path(
    put, path = "/api/v1/log-level", tag = "node", operation_id = "set_log_level",
    request_body = LogLevelRequest,
    responses((status = 200, description = "The new filter", body = LogLevel))
)]
async fn set(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<LogLevelRequest>, JsonRejection>,
) -> ApiResult<Json<LogLevel>> {
    let log = log(&api)?;
    let Json(request) = request?;
    let lasting = match request.for_seconds.map(Duration::try_from_secs_f64) {
        None => None,
        Some(Ok(lasting)) if !lasting.is_zero() && lasting <= DURATION_MAX => Some(lasting),
        Some(_) => {
            let message = "for_seconds must be above 0 and at most 604800, which is a week";
            return Err(bad_request(message));
        }
    };
    let before = log.level().level;
    log.set(&request.level, lasting)?;
    let level = log.level();
    tracing::info!(target: "audit", who = %caller, action = "log-level", before, after = level.level, ?lasting, "the log level was changed");
    Ok(Json(level))
}

/// Restores the log filter of the config.
#[utoipa::path(
    delete, path = "/api/v1/log-level", tag = "node", operation_id = "reset_log_level",
    responses((status = 200, description = "The configured filter", body = LogLevel))
)]
async fn reset(api: Api, Extension(caller): Extension<Caller>) -> ApiResult<Json<LogLevel>> {
    let log = log(&api)?;
    let before = log.level().level;
    log.reset()?;
    let level = log.level();
    tracing::info!(target: "audit", who = %caller, action = "log-level", before, after = level.level, "the log level was reset");
    Ok(Json(level))
}

fn log(api: &Api) -> ApiResult<&Log> {
    let message = "this node is part of an application, which controls the log itself";
    api.log.as_ref().ok_or_else(|| not_found(message))
}

impl From<LogError> for ErrorResponse {
    fn from(error: LogError) -> Self {
        let status = match error {
            LogError::Filter(_) => StatusCode::BAD_REQUEST,
            LogError::Started(_) | LogError::Reload(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self(status, error.to_string())
    }
}
