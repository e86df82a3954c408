//! The error response of the agent's own HTTP services.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use mesh_api::admin_api::ApiError;

pub struct RequestError(pub StatusCode, pub String);

impl IntoResponse for RequestError {
    fn into_response(self) -> Response {
        (self.0, Json(ApiError { error: self.1 })).into_response()
    }
}
