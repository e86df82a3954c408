//! The handlers of `/api/v1/agents` and `/api/v1/services`.

use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_api::admin_api::{
    Agents, AgentsQuery, CheckedServices, KickRequest, Kicked, ServicesQuery,
};
use mesh_proto::name::NodeName;
use mesh_proxy::{Caller, View};
use utoipa_axum::routes;

use super::error::{ApiResult, bad_request, not_found};
use super::rights::Access;
use super::state::{Api, Endpoints};

/// The maximum length of the reason for a kick, in bytes. The reason is sent in the packet that closes the connection.
const REASON_BYTES_MAX: usize = 200;

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::OwnView, routes!(list)),
        (Access::OwnView, routes!(services)),
        (Access::Admin, routes!(kick)),
        (Access::Admin, routes!(forget)),
    ]
}

/// Lists the agents of the cluster: connected, gone, missing.
#[utoipa::path(
    get, path = "/api/v1/agents", tag = "agents", operation_id = "agents",
    params(AgentsQuery),
    responses((status = 200, description = "The agents, sorted by name", body = Agents))
)]
async fn list(
    api: Api,
    Extension(view): Extension<View>,
    query: Result<Query<AgentsQuery>, QueryRejection>,
) -> ApiResult<Json<Agents>> {
    Ok(Json(
        api.proxy()?.agents(&view, &query?.0).map_err(bad_request)?,
    ))
}

/// Lists the services of the agents that are connected to this proxy.
#[utoipa::path(
    get, path = "/api/v1/services", tag = "agents", operation_id = "services",
    params(ServicesQuery),
    responses((status = 200, description = "The services, sorted by name", body = CheckedServices))
)]
async fn services(
    api: Api,
    Extension(view): Extension<View>,
    query: Result<Query<ServicesQuery>, QueryRejection>,
) -> ApiResult<Json<CheckedServices>> {
    Ok(Json(
        api.proxy()?
            .services(&view, &query?.0)
            .map_err(bad_request)?,
    ))
}

/// Closes the connections of an agent to this proxy. The agent may connect again.
#[utoipa::path(
    post, path = "/api/v1/agents/{agent}/kick", tag = "agents", operation_id = "kick_agent",
    params(("agent" = String, Path, description = "The name of the agent")),
    request_body = KickRequest,
    responses((status = 200, description = "The number of closed connections", body = Kicked))
)]
async fn kick(
    api: Api,
    Extension(caller): Extension<Caller>,
    Path(agent): Path<String>,
    request: Result<Json<KickRequest>, JsonRejection>,
) -> ApiResult<Json<Kicked>> {
    let proxy = api.proxy()?;
    let agent: NodeName = agent.parse().map_err(bad_request)?;
    let reason = request?.0.reason.unwrap_or_default();
    if reason.len() > REASON_BYTES_MAX || reason.chars().any(char::is_control) {
        let message = format!("reason must be one line of at most {REASON_BYTES_MAX} bytes");
        return Err(bad_request(message));
    }
    let message = if reason.is_empty() {
        "closed by an operator"
    } else {
        &reason
    };
    let sessions = proxy.kick(&agent, message);
    tracing::info!(target: "audit", who = %caller, action = "kick", %agent, reason, sessions, "sessions of an agent were closed");
    if sessions == 0 {
        let message = format!(
            "{agent} has no connection to {}: `mesh routes {agent}` shows where it is connected",
            proxy.name()
        );
        return Err(not_found(message));
    }
    Ok(Json(Kicked {
        agent: agent.to_string(),
        proxy: proxy.name().to_string(),
        sessions,
    }))
}

/// Removes an agent that is gone from the list.
#[utoipa::path(
    delete, path = "/api/v1/agents/{agent}", tag = "agents", operation_id = "forget_agent",
    params(("agent" = String, Path, description = "The name of the agent")),
    responses((status = 204, description = "The agent was removed"))
)]
async fn forget(
    api: Api,
    Extension(caller): Extension<Caller>,
    Path(agent): Path<String>,
) -> ApiResult<StatusCode> {
    let proxy = api.proxy()?;
    let agent: NodeName = agent.parse().map_err(bad_request)?;
    if !proxy.forget(&agent) {
        let message = format!("{} has no agent {agent} in the state `gone`", proxy.name());
        return Err(not_found(message));
    }
    tracing::info!(target: "audit", who = %caller, action = "forget", %agent, "a disconnected agent was removed from the list");
    Ok(StatusCode::NO_CONTENT)
}
