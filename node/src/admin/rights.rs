//! Checks the rights of callers.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use mesh_proto::grant::Permission;

use super::error::{ApiResult, ErrorResponse};
use super::state::Node;
use crate::proxy::Caller;

/// Rejects a request whose caller does not have `permission`.
pub(super) async fn check(
    State((node, permission)): State<(Node, Permission)>,
    request: Request,
    next: Next,
) -> ApiResult<Response> {
    let forbidden = |message| Err(ErrorResponse(StatusCode::FORBIDDEN, message));
    match (request.extensions().get::<Caller>(), &node) {
        (Some(Caller::Operator(_)), _) => {}
        (Some(Caller::Remote(principal)), Node::Proxy(proxy))
            if proxy.may(principal, permission) => {}
        (Some(Caller::Remote(principal)), _) => {
            let action = match permission {
                Permission::Read => "read the state of this proxy",
                Permission::Tunnel => "change tunnels",
                Permission::Admin => "operate this proxy",
                Permission::Dial => "dial",
            };
            tracing::info!(target: "audit", who = %principal, right = %permission, path = request.uri().path(), "refused");
            return forbidden(format!(
                "{principal} may not {action}: that requires the right `{permission}`; \
                 to allow it, add to the config of every proxy: \
                 [[grant]] who = [\"{principal}\"], may = [\"{permission}\"]"
            ));
        }
        // Each listener adds the caller to its requests.
        (None, _) => return forbidden("the caller is unknown".into()),
    }
    Ok(next.run(request).await)
}
