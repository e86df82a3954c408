//! The handlers of `/api/v1/tunnels`.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::JsonRejection;
use axum::extract::{Path, RawQuery};
use axum::http::StatusCode;
use axum::{Extension, Json};
use mesh_api::admin_api::{StoredTunnel, TunnelChange, TunnelRequest, Tunnels};
use mesh_proto::tunnel::Tunnel;
use mesh_proxy::Caller;
use mesh_proxy::tunnels::{ChangeError, Changed, Resources, TunnelSpec};
use mesh_store::StoreError;
use utoipa_axum::routes;

use super::error::{ApiResult, ErrorResponse, bad_request, not_found};
use super::rights::Access;
use super::state::{Api, Endpoints};

const NO_STORE: &str = "this proxy has no tunnels, because its config has no store: \
    add a section [store] with url = \"redb:store.redb\" (for one proxy, which also needs proxy.state_dir) \
    or url = \"etcd://host:2379/mesh\" (for several proxies), and restart it";

pub(super) fn endpoints() -> Endpoints {
    vec![
        (Access::Read, routes!(list)),
        (Access::Tunnel, routes!(upsert, delete)),
    ]
}

/// Lists the tunnels to other clusters.
#[utoipa::path(
    get, path = "/api/v1/tunnels", tag = "tunnels", operation_id = "tunnels",
    responses((status = 200, description = "The tunnels, sorted by the name of the cluster", body = Tunnels))
)]
async fn list(api: Api) -> ApiResult<Json<Tunnels>> {
    let tunnels = tunnels(&api)?;
    tunnels.first_response().await;
    Ok(Json(tunnels.report()))
}

/// Creates a tunnel, or replaces the existing one.
#[utoipa::path(
    put, path = "/api/v1/tunnels/{cluster}", tag = "tunnels", operation_id = "upsert_tunnel",
    params(("cluster" = String, Path, description = "The cluster at the other end")),
    request_body = TunnelRequest,
    responses((status = 200, description = "The previous and the new tunnel", body = TunnelChange))
)]
async fn upsert(
    api: Api,
    Extension(caller): Extension<Caller>,
    Path(cluster): Path<String>,
    request: Result<Json<TunnelRequest>, JsonRejection>,
) -> ApiResult<Json<TunnelChange>> {
    let tunnels = tunnels(&api)?;
    let Json(request) = request?;
    let ttl = request.ttl_seconds.map(Duration::try_from_secs_f64);
    let ttl = ttl
        .transpose()
        .map_err(|error| bad_request(format!("ttl_seconds: {error}")))?;
    let spec = TunnelSpec {
        cluster: cluster.clone(),
        addresses: request.addresses,
        connections: request.connections,
        labels: request.labels,
        ttl,
        expected: request.revision,
    };
    let changed = tunnels.upsert(&spec, &caller.to_string()).await?;
    Ok(change_response(cluster, &changed))
}

/// Deletes a tunnel.
#[utoipa::path(
    delete, path = "/api/v1/tunnels/{cluster}", tag = "tunnels", operation_id = "delete_tunnel",
    params(("cluster" = String, Path, description = "The cluster at the other end"),
        ("revision" = Option<u64>, Query, description = "Delete the tunnel only if this is its revision")),
    responses((status = 200, description = "The deleted tunnel", body = TunnelChange))
)]
async fn delete(
    api: Api,
    Extension(caller): Extension<Caller>,
    Path(cluster): Path<String>,
    RawQuery(query): RawQuery,
) -> ApiResult<Json<TunnelChange>> {
    let tunnels = tunnels(&api)?;
    let revision = match query.as_deref().filter(|query| !query.is_empty()) {
        None => None,
        Some(query) => match query.strip_prefix("revision=").map(str::parse) {
            Some(Ok(revision)) => Some(revision),
            _ => return Err(bad_request("the query must be empty or ?revision=NUMBER")),
        },
    };
    let caller = caller.to_string();
    let changed = tunnels.delete(&cluster, revision, &caller).await?;
    Ok(change_response(cluster, &changed))
}

fn tunnels(api: &Api) -> ApiResult<&Arc<Resources>> {
    api.proxy()?.tunnels().ok_or_else(|| not_found(NO_STORE))
}

fn change_response(cluster: String, changed: &Changed) -> Json<TunnelChange> {
    let what = match (&changed.before, &changed.after) {
        (_, None) => "deleted",
        (None, Some(_)) => "created",
        (Some(before), Some(after)) if before.has_same_spec(after) => "renewed",
        (Some(_), Some(_)) => "changed",
    };
    Json(TunnelChange {
        cluster,
        what: what.to_owned(),
        before: changed.before.as_ref().map(stored),
        after: changed.after.as_ref().map(stored),
    })
}

fn stored(tunnel: &Tunnel) -> StoredTunnel {
    StoredTunnel {
        addresses: tunnel.addresses().iter().map(ToString::to_string).collect(),
        connections: tunnel.connections(),
        labels: tunnel.labels().clone(),
        created_ms: tunnel.created_ms(),
        expires_ms: tunnel.expires_ms(),
        revision: tunnel.revision(),
    }
}

impl From<ChangeError> for ErrorResponse {
    fn from(error: ChangeError) -> Self {
        let status = match &error {
            ChangeError::Invalid(_) | ChangeError::Own(_) => StatusCode::BAD_REQUEST,
            ChangeError::Absent(_) => StatusCode::NOT_FOUND,
            ChangeError::Conflict { .. } => StatusCode::CONFLICT,
            ChangeError::Store(StoreError::TooLarge { .. } | StoreError::BadKey { .. }) => {
                StatusCode::BAD_REQUEST
            }
            ChangeError::Store(
                StoreError::Unreachable { .. }
                | StoreError::Conflict { .. }
                | StoreError::Compacted
                | StoreError::Corrupt { .. }
                | StoreError::Foreign { .. }
                | StoreError::InUse { .. }
                | StoreError::Denied { .. }
                | StoreError::Credentials { .. }
                | StoreError::Unsupported,
            ) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, error.to_string())
    }
}
