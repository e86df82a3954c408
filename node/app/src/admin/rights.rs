//! Checks the rights of callers.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use mesh_proto::actor::Actor;
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::grant::{Grant, Permission, PrincipalPattern};
use mesh_proto::principal::Principal;
use mesh_proxy::{Caller, View};

use super::error::{ApiResult, ErrorResponse};
use super::state::Node;

/// The routes of the right `read` that also serve users without it. Their handlers apply the request's [`View`], or
/// reveal nothing about other users and agents.
const OWN_VIEW_ROUTES: [&str; 12] = [
    "/api/v1/access",
    "/api/v1/agents",
    "/api/v1/explain",
    "/api/v1/mesh/access",
    "/api/v1/mesh/agents",
    "/api/v1/mesh/explain",
    "/api/v1/mesh/streams",
    "/api/v1/openapi.json",
    "/api/v1/routes/{agent}",
    "/api/v1/services",
    "/api/v1/streams",
    "/api/v1/user-ingresses",
];

/// Who may use a route.
#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    permission: Permission,
    has_own_view: bool,
}

impl Access {
    pub(super) fn new(permission: Permission, route: &str) -> Self {
        Self {
            permission,
            has_own_view: permission == Permission::Read && OWN_VIEW_ROUTES.contains(&route),
        }
    }

    /// Returns the text for the API's document.
    pub(super) fn describe(self) -> String {
        let mut text = format!("Needs the right `{}`.", self.permission);
        if self.has_own_view {
            text += " A user without it gets an answer too, limited to their own streams and the agents that they may dial.";
        }
        text
    }
}

/// Rejects a request whose caller does not have `access`, and adds the caller's [`View`] to the others.
pub(super) async fn check(
    State((node, access)): State<(Node, Access)>,
    mut request: Request,
    next: Next,
) -> ApiResult<Response> {
    let permission = access.permission;
    let view = match (request.extensions().get::<Caller>(), &node) {
        (Some(Caller::Operator(_)), _) => View::Everything,
        (Some(Caller::Remote(actor)), Node::Proxy(proxy)) if proxy.may(actor, permission) => {
            View::Everything
        }
        (Some(Caller::Remote(user)), Node::Proxy(_))
            if access.has_own_view && matches!(user.principal, Principal::User(_)) =>
        {
            View::Own(user.clone())
        }
        (Some(Caller::Remote(actor)), _) => {
            let action = match permission {
                Permission::Read => "read the state of this proxy",
                Permission::Tunnel => "change tunnels",
                Permission::Admin => "operate this proxy",
                Permission::Dial => "dial",
            };
            tracing::info!(target: "audit", who = %actor, right = %permission, path = request.uri().path(), groups = actor.attributes.log_field(), "refused");
            return Err(refusal(actor, action, permission));
        }
        // Each listener adds the caller to its requests.
        (None, _) => {
            return Err(ErrorResponse(
                StatusCode::FORBIDDEN,
                "the caller is unknown".into(),
            ));
        }
    };
    request.extensions_mut().insert(view);
    Ok(next.run(request).await)
}

/// Returns the response to a principal that lacks `permission` for `action`.
pub(super) fn refusal(actor: &Actor, action: &str, permission: Permission) -> ErrorResponse {
    let who = actor.describe();
    let cause = format!("{who} may not {action}: that requires the right `{permission}`");
    let grant = Grant {
        who: vec![PrincipalPattern::exactly(&actor.principal)],
        may: [permission].into(),
        agents: None,
        targets: None,
    };
    let diagnosis = Diagnosis::new(cause, grant.to_remedy());
    ErrorResponse(StatusCode::FORBIDDEN, diagnosis.to_string())
}
