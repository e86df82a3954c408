//! The handlers of `/api/v1/deny` and `/api/v1/person`.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_config::api::admin_api::{
    DenyMatches, DenyQuery, DenyRequest, DenyScope, Person, PersonQuery,
};
use mesh_proxy::Caller;
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse, bad_request};
use super::rights::Access;
use super::state::{Api, Endpoints, Node};

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::Admin, routes!(scope, add)),
        (Access::Admin, routes!(matches)),
        (Access::Admin, routes!(person)),
    ]
}

/// Lists the nodes that need a new entry of `tls.deny`.
#[utoipa::path(
    get, path = "/api/v1/deny", tag = "node", operation_id = "deny_scope",
    responses((status = 200, description = "The nodes", body = DenyScope))
)]
async fn scope(api: Api) -> Json<DenyScope> {
    Json(match &api.node {
        Node::Proxy(proxy) => proxy.deny_scope(),
        Node::Agent(agent) => DenyScope {
            node: agent.status().name,
            proxies: BTreeMap::new(),
            absent: BTreeMap::new(),
            signer: None,
        },
    })
}

/// Reports what an entry of `tls.deny` matches at this node, without adding it.
#[utoipa::path(
    get, path = "/api/v1/deny/matches", tag = "node", operation_id = "deny_matches",
    params(DenyQuery),
    responses((status = 200, description = "The matches", body = DenyMatches))
)]
async fn matches(
    api: Api,
    Extension(caller): Extension<Caller>,
    query: Result<Query<DenyQuery>, QueryRejection>,
) -> ApiResult<Json<DenyMatches>> {
    let DenyQuery { entry, peers } = query?.0;
    let found = match &api.node {
        Node::Proxy(proxy) => proxy.deny_matches(&entry).await,
        Node::Agent(agent) => agent.deny_matches(&entry).await,
    };
    let mut found = found.map_err(bad_request)?;
    if peers {
        found.listed_at = api.proxy()?.peers_with_denial(&caller, entry).await;
    }
    Ok(Json(found))
}

/// Adds an entry to the file of `tls.deny`, at this node or at the signer.
#[utoipa::path(
    post, path = "/api/v1/deny", tag = "node", operation_id = "deny",
    request_body = DenyRequest,
    responses((status = 204, description = "The entry is stored and in force"))
)]
async fn add(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<DenyRequest>, JsonRejection>,
) -> ApiResult<StatusCode> {
    let (Json(request), who) = (request?, caller.to_string());
    if request.signer {
        let sent = api.proxy()?.deny_at_signer(&request, &who).await;
        sent.map_err(|error| ErrorResponse(StatusCode::BAD_GATEWAY, error.to_string()))?;
        return Ok(StatusCode::NO_CONTENT);
    }
    let added = match &api.node {
        Node::Proxy(proxy) => proxy.deny(&request.entry, &who).await,
        Node::Agent(agent) => agent.deny(&request.entry, &who).await,
    };
    added.map_err(|error| ErrorResponse(error.status(), error.to_string()))?;
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the name that single sign-on gives the person with an email address.
#[utoipa::path(
    get, path = "/api/v1/person", tag = "mesh", operation_id = "person",
    params(PersonQuery),
    responses((status = 200, description = "The name, as the signer derives it", body = Person))
)]
async fn person(
    api: Api,
    query: Result<Query<PersonQuery>, QueryRejection>,
) -> ApiResult<Json<Person>> {
    let found = api.proxy()?.person(&query?.0).await;
    found
        .map(Json)
        .map_err(|error| ErrorResponse(StatusCode::BAD_GATEWAY, error.to_string()))
}
