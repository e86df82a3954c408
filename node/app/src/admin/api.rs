//! Builds the router of the admin API, `/api/v1`, and its OpenAPI document. Both are generated from the same
//! handlers, so that they cannot differ. [`mesh_api::admin_api`] has the types of requests and responses.

use std::sync::Arc;

use axum::extract::DefaultBodyLimit;
use axum::http::header;
use axum::response::IntoResponse;
use axum::{Extension, Router, middleware};
use bytes::Bytes;
use mesh_api::admin_api::{AgentState, ApiError, StreamOrder};
use utoipa::OpenApi as _;
use utoipa::openapi::{Content, Paths, Ref, ResponseBuilder};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::rights::Access;
use super::state::ApiState;
use super::{
    acme, agents, bundle, deny, intercepts, log, mesh, node, rights, shared_config, tunnels,
    whole_mesh,
};
use crate::log_target;

/// The maximum size of a request body, in bytes: somewhat more than the largest tunnel.
const BODY_BYTES_MAX: usize = 256 << 10;

/// Returns the routes of the API. Each checks the permission of its caller.
pub(crate) fn routes(state: ApiState) -> Router {
    let endpoints = [
        node::endpoints(),
        mesh::endpoints(),
        whole_mesh::endpoints(),
        agents::endpoints(),
        tunnels::endpoints(),
        intercepts::endpoints(),
        deny::endpoints(),
        acme::endpoints(),
        log::endpoints(),
        shared_config::endpoints(),
        bundle::endpoints(),
        vec![(Access::OwnView, routes!(document))],
    ];
    let mut api = OpenApiRouter::with_openapi(Document::openapi());
    for (access, (schemas, mut paths, router)) in endpoints.into_iter().flatten() {
        describe(&mut paths, access);
        let check = middleware::from_fn_with_state((state.node.clone(), access), rights::check);
        api = api.routes((schemas, paths, router.route_layer(check)));
    }
    let (router, document) = api.split_for_parts();
    let document = document.to_json().unwrap_or_else(|error| {
        tracing::error!(target: log_target::ADMIN, %error, "cannot generate the document of the admin API: this is a defect of the program");
        String::new()
    });
    router
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(Extension(Document(document.into())))
        .with_state(Arc::new(state))
}

/// The OpenAPI document in JSON. The attribute has the parts that belong to no handler.
#[derive(Clone, utoipa::OpenApi)]
#[openapi(
    info(
        title = "Admin API of a mesh node",
        description = "The admin listener serves this API, and proxies serve it to users over QUIC. Later versions \
            may add fields, but rename none. Durations are in seconds, with fractions.",
        license(name = "Apache-2.0", identifier = "Apache-2.0"),
    ),
    // `Problem.kind` is any string, because later versions add kinds. `ProblemKind` lists those of this one.
    components(schemas(ApiError, AgentState, StreamOrder, mesh_api::admin_api::ProblemKind))
)]
struct Document(Bytes);

/// Returns this document.
#[utoipa::path(
    get, path = "/api/v1/openapi.json", tag = "node", operation_id = "openapi",
    responses((status = 200, description = "An OpenAPI 3.1 document", body = serde_json::Value))
)]
async fn document(Extension(Document(json)): Extension<Document>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], json)
}

/// Adds the common parts of all operations: the permission that they need, and their error response.
fn describe(paths: &mut Paths, access: Access) {
    let error = ResponseBuilder::new()
        .description("What failed, and what to do")
        .content(
            "application/json",
            Content::new(Some(Ref::from_schema_name("ApiError"))),
        )
        .build();
    let operations = paths.paths.values_mut().flat_map(|item| {
        [
            &mut item.get,
            &mut item.put,
            &mut item.post,
            &mut item.delete,
        ]
    });
    for operation in operations.flatten() {
        operation.description = Some(access.describe());
        let responses = &mut operation.responses.responses;
        responses.insert("default".into(), error.clone().into());
    }
}
