//! The handlers of `/api/v1/deny` and `/api/v1/person`.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::http::StatusCode;
use axum::{Extension, Json};
use data_encoding::BASE64;
use mesh_api::admin_api::{
    DenyChanges, DenyListQuery, DenyMatches, DenyQuery, DenyRequest, DenyScope, ListedDenials,
    Person, PersonQuery,
};
use mesh_link::denied::{AddEntryError, Denials};
use mesh_proto::denials::Scope;
use mesh_proxy::Caller;
use utoipa_axum::routes;

use super::Node;
use super::error::{ApiResult, ErrorResponse, bad_request};
use super::rights::Access;
use super::state::{Api, Endpoints};

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::Admin, routes!(scope, add)),
        (Access::Read, routes!(list)),
        (Access::Admin, routes!(change)),
        (Access::Admin, routes!(matches)),
        (Access::Admin, routes!(person)),
    ]
}

/// Lists the proxies, and whether each has this node's deny list.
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
            delivery: BTreeMap::new(),
        },
    })
}

/// Reports what an entry of the deny list matches at this node, without adding it.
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
        api.proxy()?
            .add_peers_matches(&caller, entry, &mut found)
            .await;
    }
    Ok(Json(found))
}

/// Adds one entry to the cluster's deny list.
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
    let entry = request?.0.entry;
    // A client of this route would take the success for the denial of a proxy's serial number.
    if let Node::Proxy(proxy) = &api.node
        && let Ok(found) = proxy.deny_matches(&entry).await
        && found.connected.iter().any(|who| who.starts_with("proxy:"))
    {
        return Err(bad_request(AddEntryError::NeedsSignature));
    }
    apply(&api.node, &[entry], Vec::new(), &caller).await
}

/// Lists the denials of the cluster. An agent has only the signed ones.
#[utoipa::path(
    get, path = "/api/v1/deny/list", tag = "node", operation_id = "deny_list",
    params(DenyListQuery),
    responses((status = 200, description = "The denials", body = ListedDenials))
)]
async fn list(
    api: Api,
    query: Result<Query<DenyListQuery>, QueryRejection>,
) -> ApiResult<Json<ListedDenials>> {
    let scope = if query?.signed {
        Scope::Signed
    } else {
        Scope::All
    };
    Ok(Json(denials(&api.node).listed(scope)))
}

/// Adds entries and signed records to the cluster's deny list.
#[utoipa::path(
    post, path = "/api/v1/deny/list", tag = "node", operation_id = "change_deny_list",
    request_body = DenyChanges,
    responses((status = 204, description = "The changes are stored and in force at this node"))
)]
async fn change(
    api: Api,
    Extension(caller): Extension<Caller>,
    request: Result<Json<DenyChanges>, JsonRejection>,
) -> ApiResult<StatusCode> {
    let DenyChanges { entries, signed } = request?.0;
    let signed = signed.iter().map(|text| BASE64.decode(text.as_bytes()));
    let signed = signed.collect::<Result<_, _>>();
    let signed = signed.map_err(|error| bad_request(format!("signed is not Base64: {error}")))?;
    apply(&api.node, &entries, signed, &caller).await
}

async fn apply(
    node: &Node,
    entries: &[String],
    signed: Vec<Vec<u8>>,
    caller: &Caller,
) -> ApiResult<StatusCode> {
    let who = caller.to_string();
    let added = match node {
        Node::Proxy(proxy) => proxy.deny(entries, signed, &who).await,
        // An agent takes only signed records, which have their own origins and nonces.
        Node::Agent(agent) => agent.denials().add(entries, signed, &who, "", 0).await,
    };
    added.map_err(|error| ErrorResponse(error.status(), error.to_string()))?;
    Ok(StatusCode::NO_CONTENT)
}

fn denials(node: &Node) -> &Denials {
    match node {
        Node::Proxy(proxy) => proxy.denials(),
        Node::Agent(agent) => agent.denials(),
    }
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
