//! The handlers of `/api/v1/mesh/`, which answer for all proxies of the cluster.

use axum::extract::Query;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::{Extension, Json};
use mesh_api::admin_api::{
    AccessList, AccessListQuery, AccessRequest, AgentsQuery, ExplainRequest, MeshAccessDecision,
    MeshAgents, MeshExplanation, MeshSites, MeshStatus, MeshStreams, MeshTraffic, SitesQuery,
    StreamsQuery, TrafficQuery,
};
use mesh_proxy::{Caller, Reader, View};
use utoipa_axum::routes;

use super::error::{ApiResult, bad_request};
use super::mesh::{authorize_access, authorize_dial};
use super::rights::Access;
use super::state::{Api, Endpoints};

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::Read, routes!(status)),
        (Access::OwnView, routes!(agents)),
        (Access::OwnView, routes!(streams)),
        (Access::Read, routes!(traffic)),
        (Access::Read, routes!(sites)),
        (Access::OwnView, routes!(explain)),
        (Access::OwnView, routes!(access)),
        (Access::Read, routes!(access_list)),
    ]
}

fn reader<'a>(caller: &'a Caller, view: &'a View) -> Reader<'a> {
    Reader { caller, view }
}

/// Returns the problems and the main figures of all proxies.
#[utoipa::path(
    get, path = "/api/v1/mesh/status", tag = "whole mesh", operation_id = "mesh_status",
    responses((status = 200, description = "The state of the proxies that have answered", body = MeshStatus))
)]
async fn status(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
) -> ApiResult<Json<MeshStatus>> {
    Ok(Json(api.proxy()?.mesh_status(reader(&caller, &view)).await))
}

/// Lists the agents of the cluster, with their connections to all proxies.
#[utoipa::path(
    get, path = "/api/v1/mesh/agents", tag = "whole mesh", operation_id = "mesh_agents",
    params(AgentsQuery),
    responses((status = 200, description = "The agents, sorted by name", body = MeshAgents))
)]
async fn agents(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    query: Result<Query<AgentsQuery>, QueryRejection>,
) -> ApiResult<Json<MeshAgents>> {
    let (proxy, Query(query)) = (api.proxy()?, query?);
    let agents = proxy.mesh_agents(reader(&caller, &view), &query).await;
    Ok(Json(agents.map_err(bad_request)?))
}

/// Lists the open streams of all proxies.
#[utoipa::path(
    get, path = "/api/v1/mesh/streams", tag = "whole mesh", operation_id = "mesh_streams",
    params(StreamsQuery),
    responses((status = 200, description = "The streams, in the requested order", body = MeshStreams))
)]
async fn streams(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    query: Result<Query<StreamsQuery>, QueryRejection>,
) -> ApiResult<Json<MeshStreams>> {
    let (proxy, Query(query)) = (api.proxy()?, query?);
    let streams = proxy.mesh_streams(reader(&caller, &view), &query).await;
    Ok(Json(streams.map_err(bad_request)?))
}

/// Adds up the traffic of all proxies, by agent, site, ingress or principal.
#[utoipa::path(
    get, path = "/api/v1/mesh/traffic", tag = "whole mesh", operation_id = "mesh_traffic",
    params(TrafficQuery),
    responses((status = 200, description = "The totals, the busiest first", body = MeshTraffic))
)]
async fn traffic(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    query: Result<Query<TrafficQuery>, QueryRejection>,
) -> ApiResult<Json<MeshTraffic>> {
    let (proxy, Query(query)) = (api.proxy()?, query?);
    Ok(Json(
        proxy.mesh_traffic(reader(&caller, &view), &query).await,
    ))
}

/// Lists the sites and the `tcp` and `udp` ports of all proxies.
#[utoipa::path(
    get, path = "/api/v1/mesh/sites", tag = "whole mesh", operation_id = "mesh_sites",
    params(SitesQuery),
    responses((status = 200, description = "The selected sites and ports", body = MeshSites))
)]
async fn sites(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    query: Result<Query<SitesQuery>, QueryRejection>,
) -> ApiResult<Json<MeshSites>> {
    let (proxy, Query(query)) = (api.proxy()?, query?);
    Ok(Json(proxy.mesh_sites(reader(&caller, &view), query).await))
}

/// Lists who can reach what, with the rule of each row and the proxies that differ.
#[utoipa::path(
    get, path = "/api/v1/mesh/access-list", tag = "whole mesh", operation_id = "mesh_access_list",
    params(AccessListQuery),
    responses((status = 200, description = "The selected rows", body = AccessList))
)]
async fn access_list(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    query: Result<Query<AccessListQuery>, QueryRejection>,
) -> ApiResult<Json<AccessList>> {
    let (proxy, Query(query)) = (api.proxy()?, query?);
    let list = proxy.mesh_access_list(reader(&caller, &view), query).await;
    Ok(Json(list.map_err(bad_request)?))
}

/// Dials a target from this proxy, and adds the faults, refusals and request times of the others.
#[utoipa::path(
    post, path = "/api/v1/mesh/explain", tag = "whole mesh", operation_id = "mesh_explain",
    request_body = ExplainRequest,
    responses((status = 200, description = "The result of each step", body = MeshExplanation))
)]
async fn explain(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    request: Result<Json<ExplainRequest>, JsonRejection>,
) -> ApiResult<Json<MeshExplanation>> {
    let (proxy, Json(request)) = (api.proxy()?, request?);
    let dial = authorize_dial(proxy, &caller, &view, &request).await?;
    let explanation = proxy.mesh_explain(reader(&caller, &view), request, dial);
    Ok(Json(explanation.await))
}

/// Reports whether the config allows a dial, and at which other proxies it does not. Dials nothing.
#[utoipa::path(
    post, path = "/api/v1/mesh/access", tag = "whole mesh", operation_id = "mesh_access",
    request_body = AccessRequest,
    responses((status = 200, description = "The decision and its reasons", body = MeshAccessDecision))
)]
async fn access(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    request: Result<Json<AccessRequest>, JsonRejection>,
) -> ApiResult<Json<MeshAccessDecision>> {
    let (proxy, Json(request)) = (api.proxy()?, request?);
    let query = authorize_access(proxy, &caller, &request).await?;
    Ok(Json(proxy.mesh_access(reader(&caller, &view), query).await))
}
