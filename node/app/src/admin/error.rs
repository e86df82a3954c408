//! The error responses of the admin API.

use std::fmt::Display;

use axum::Json;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use mesh_api::admin_api::ApiError;

/// The result of a handler.
pub(super) type ApiResult<T> = Result<T, ErrorResponse>;

/// A status and a message, which is sent as an [`ApiError`].
#[derive(Debug)]
pub(super) struct ErrorResponse(pub(super) StatusCode, pub(super) String);

pub(super) fn bad_request(message: impl Display) -> ErrorResponse {
    ErrorResponse(StatusCode::BAD_REQUEST, message.to_string())
}

pub(super) fn not_found(message: impl Display) -> ErrorResponse {
    ErrorResponse(StatusCode::NOT_FOUND, message.to_string())
}

impl From<JsonRejection> for ErrorResponse {
    fn from(rejection: JsonRejection) -> Self {
        bad_request(rejection.body_text())
    }
}

impl From<QueryRejection> for ErrorResponse {
    fn from(rejection: QueryRejection) -> Self {
        bad_request(rejection.body_text())
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        (self.0, Json(ApiError { error: self.1 })).into_response()
    }
}
