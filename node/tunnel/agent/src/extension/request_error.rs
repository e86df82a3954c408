//! The error response of a service that speaks HTTP.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use mesh_api::admin_api::ApiError;

/// A status, and the message that the response carries as JSON.
pub struct RequestError(pub StatusCode, pub String);

impl IntoResponse for RequestError {
    fn into_response(self) -> Response {
        (self.0, Json(ApiError { error: self.1 })).into_response()
    }
}

impl From<QueryRejection> for RequestError {
    fn from(rejection: QueryRejection) -> Self {
        Self(StatusCode::BAD_REQUEST, rejection.body_text())
    }
}
