//! The handlers for the path of dials: `/api/v1/peers`, `routes`, `sites`, `streams`, `traffic`, `explain`, `access` and `user-ingresses`.

use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_api::admin_api::{
    AccessDecision, AccessRequest, DetailedExplanation, ExplainRequest, Peer, Route, SiteList,
    SitesQuery, Streams, StreamsQuery, TrafficQuery, TrafficTable, UserIngress,
};
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::grant::Permission;
use mesh_proto::name::{AgentName, AgentRef, NodeName};
use mesh_proxy::{AccessQuery, Caller, ExplainQuery, ProxyReporter, View};
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse, bad_request, not_found};
use super::rights;
use super::rights::Access;
use super::state::{Api, Endpoints};

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::Read, routes!(peers)),
        (Access::Admin, routes!(forget_peer)),
        (Access::Read, routes!(peers_without_sso)),
        (Access::OwnView, routes!(route)),
        (Access::Read, routes!(sites)),
        (Access::OwnView, routes!(streams)),
        (Access::Read, routes!(traffic)),
        (Access::OwnView, routes!(explain)),
        (Access::OwnView, routes!(access)),
        (Access::OwnView, routes!(user_ingresses)),
    ]
}

/// Stops expecting the return of a stopped proxy.
#[utoipa::path(
    delete, path = "/api/v1/absent-peers/{proxy}", tag = "mesh", operation_id = "forget_peer",
    params(("proxy" = String, Path, description = "The name of the proxy")),
    responses((status = 204, description = "The proxy was forgotten"))
)]
async fn forget_peer(
    api: Api,
    Extension(caller): Extension<Caller>,
    Path(peer): Path<String>,
) -> ApiResult<StatusCode> {
    let proxy = api.proxy()?;
    let peer: NodeName = peer.parse().map_err(bad_request)?;
    if !proxy.forget_peer(&peer) {
        return Err(not_found(format!(
            "{} knows no stopped proxy {peer}",
            proxy.name()
        )));
    }
    tracing::info!(target: "audit", who = %caller, action = "forget-peer", %peer, "a stopped proxy was forgotten");
    Ok(StatusCode::NO_CONTENT)
}

/// Lists the other proxies of the cluster.
#[utoipa::path(
    get, path = "/api/v1/peers", tag = "mesh", operation_id = "peers",
    responses((status = 200, description = "The proxies, sorted by name", body = Vec<Peer>))
)]
async fn peers(api: Api) -> ApiResult<Json<Vec<Peer>>> {
    Ok(Json(api.proxy()?.peers()))
}

/// Returns an empty list, because every peer supports single sign-on. `mesh setup sso` of version 0.6.0 needs it.
#[utoipa::path(
    get, path = "/api/v1/peers/without-sso", tag = "mesh", operation_id = "peers_without_sso",
    responses((status = 200, description = "No names", body = Vec<String>))
)]
async fn peers_without_sso(api: Api) -> ApiResult<Json<Vec<String>>> {
    api.proxy()?;
    Ok(Json(Vec::new()))
}

/// Lists the proxies that an agent is connected to.
#[utoipa::path(
    get, path = "/api/v1/routes/{agent}", tag = "mesh", operation_id = "route",
    params(("agent" = String, Path, description = "The agent, or a connected cluster")),
    responses((status = 200, description = "The proxies; none if the agent is not connected", body = Route))
)]
async fn route(
    api: Api,
    Extension(view): Extension<View>,
    Path(agent): Path<String>,
) -> ApiResult<Json<Route>> {
    let proxy = api.proxy()?;
    let agent: AgentName = agent.parse().map_err(bad_request)?;
    if let View::Own(user) = &view
        && !proxy.shows(&view, &agent)
    {
        let action = format!("see {agent} without a grant to dial it");
        return Err(rights::refusal(user, &action, Permission::Read));
    }
    let mut route = proxy.route(&agent);
    proxy.limit_counts(&view, &mut route.holders);
    Ok(Json(route))
}

/// Lists the sites and the `tcp` and `udp` ports of this proxy, with their state, certificate and protection.
#[utoipa::path(
    get, path = "/api/v1/sites", tag = "mesh", operation_id = "sites",
    params(SitesQuery),
    responses((status = 200, description = "The selected sites and ports", body = SiteList))
)]
async fn sites(
    api: Api,
    query: Result<Query<SitesQuery>, QueryRejection>,
) -> ApiResult<Json<SiteList>> {
    let (proxy, Query(query)) = (api.proxy()?, query?);
    Ok(Json(proxy.site_list(&query).await))
}

/// Lists the ingresses that admit only users, which kubectl can use.
#[utoipa::path(
    get, path = "/api/v1/user-ingresses", tag = "mesh", operation_id = "user_ingresses",
    responses((status = 200, description = "The ingresses, in the order of the config", body = Vec<UserIngress>))
)]
async fn user_ingresses(api: Api) -> ApiResult<Json<Vec<UserIngress>>> {
    Ok(Json(api.proxy()?.user_ingresses()))
}

/// Lists the open streams of this proxy, with their traffic.
#[utoipa::path(
    get, path = "/api/v1/streams", tag = "streams", operation_id = "streams",
    params(StreamsQuery),
    responses((status = 200, description = "The streams, in the requested order", body = Streams))
)]
async fn streams(
    api: Api,
    Extension(view): Extension<View>,
    query: Result<Query<StreamsQuery>, QueryRejection>,
) -> ApiResult<Json<Streams>> {
    Ok(Json(
        api.proxy()?
            .streams(&view, &query?.0)
            .map_err(bad_request)?,
    ))
}

/// Adds up the traffic of this proxy since its start, by agent, site, ingress or principal.
#[utoipa::path(
    get, path = "/api/v1/traffic", tag = "streams", operation_id = "traffic",
    params(TrafficQuery),
    responses((status = 200, description = "The totals, the busiest first", body = TrafficTable))
)]
async fn traffic(
    api: Api,
    query: Result<Query<TrafficQuery>, QueryRejection>,
) -> ApiResult<Json<TrafficTable>> {
    Ok(Json(api.proxy()?.traffic_table(&query?.0)))
}

/// Dials a target, and reports the result of each step.
#[utoipa::path(
    post, path = "/api/v1/explain", tag = "mesh", operation_id = "explain",
    request_body = ExplainRequest,
    responses((status = 200, description = "The result of each step", body = DetailedExplanation))
)]
async fn explain(
    api: Api,
    Extension(caller): Extension<Caller>,
    Extension(view): Extension<View>,
    request: Result<Json<ExplainRequest>, JsonRejection>,
) -> ApiResult<Json<DetailedExplanation>> {
    let proxy = api.proxy()?;
    let Json(request) = request?;
    let dial = authorize_dial(proxy, &caller, &view, &request).await?;
    Ok(Json(proxy.explain(dial, &caller).await))
}

/// Parses the request for a test dial, and checks that the caller may make it.
pub(super) async fn authorize_dial(
    proxy: &ProxyReporter,
    caller: &Caller,
    view: &View,
    request: &ExplainRequest,
) -> ApiResult<ExplainQuery> {
    let mut dial = ExplainQuery::try_from(request).map_err(bad_request)?;
    authorize_principal(proxy, caller, &mut dial.actor).await?;
    // The explanation of anything else describes sites and other agents. That of a forbidden agent ends at the grants.
    if let View::Own(user) = view
        && request.agent.parse::<AgentRef>().is_err()
    {
        let action = "check a URL, a service or a pattern instead of one agent";
        return Err(rights::refusal(user, action, Permission::Read));
    }
    if let Some(principal) = &request.principal {
        tracing::info!(
            target: "audit", who = %caller, principal, agent = dial.subject(), dialled = request.target,
            "a dial was checked on behalf of a principal"
        );
    }
    Ok(dial)
}

/// Reports whether the config allows a dial, and by which grant. Dials nothing.
#[utoipa::path(
    post, path = "/api/v1/access", tag = "mesh", operation_id = "access",
    request_body = AccessRequest,
    responses((status = 200, description = "The decision and its reasons", body = AccessDecision))
)]
async fn access(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<AccessRequest>, JsonRejection>,
) -> ApiResult<Json<AccessDecision>> {
    let proxy = api.proxy()?;
    let Json(request) = request?;
    let query = authorize_access(proxy, &caller, &request).await?;
    Ok(Json(proxy.explain_access(query)))
}

/// Parses the request for a decision, and checks that the caller may see it.
pub(super) async fn authorize_access(
    proxy: &ProxyReporter,
    caller: &Caller,
    request: &AccessRequest,
) -> ApiResult<AccessQuery> {
    let mut query = AccessQuery::try_from(request).map_err(bad_request)?;
    authorize_principal(proxy, caller, &mut query.actor).await?;
    if let Some(principal) = &request.principal {
        tracing::info!(target: "audit", who = %caller, principal, agent = request.agent, dialled = request.target, "the grants of a principal were checked");
    }
    Ok(query)
}

/// Makes a remote caller the default principal. Another one, or other groups, need the right `admin`, because the answer
/// reveals their deny entries, and a test dial uses their grants.
async fn authorize_principal(
    proxy: &ProxyReporter,
    caller: &Caller,
    checked: &mut Option<Actor>,
) -> ApiResult<()> {
    if let Caller::Remote(user) = caller {
        let checked = checked.get_or_insert_with(|| user.clone());
        if checked.principal == user.principal && checked.attributes == *UserAttributes::NONE {
            checked.clone_from(user);
        }
        if checked == user {
            return Ok(());
        }
        if !proxy.may(user, Permission::Admin) {
            let message = format!(
                "{user} may not check a dial as {}: that requires the right `admin`",
                checked.describe()
            );
            return Err(ErrorResponse(StatusCode::FORBIDDEN, message));
        }
    }
    if let Some(checked) = checked {
        proxy.add_connected_groups(caller, checked).await;
    }
    Ok(())
}
