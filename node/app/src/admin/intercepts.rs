//! The handler of `/api/v1/intercepts`.

use axum::Extension;
use axum::extract::Path;
use axum::http::StatusCode;
use mesh_proxy::Caller;
use utoipa_axum::routes;

use super::Node;
use super::error::{ApiResult, not_found};
use super::rights::Access;
use super::state::{Api, Endpoints};

pub(super) fn endpoints() -> Endpoints {
    vec![(Access::Admin, routes!(end))]
}

/// Ends an intercept of a developer session at an agent, and cuts its connections.
#[utoipa::path(
    delete, path = "/api/v1/intercepts/{id}", tag = "node", operation_id = "end_intercept",
    params(("id" = u64, Path, description = "The id in the agent's status")),
    responses((status = 204, description = "The intercept has ended"))
)]
async fn end(
    api: Api,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> ApiResult<StatusCode> {
    let Node::Agent(agent) = &api.node else {
        return Err(not_found(
            "this node is a proxy: send the request to the agent",
        ));
    };
    if !id.parse().is_ok_and(|id| agent.end_intercept(id)) {
        return Err(not_found(format!(
            "there is no intercept {id:?}: `mesh status` lists their ids"
        )));
    }
    tracing::info!(target: "audit", who = %caller, action = %"intercept-end", %id, "an intercept was ended");
    Ok(StatusCode::NO_CONTENT)
}
