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

use super::Node;
use super::clients::LocalClient;
use super::error::{ApiResult, ErrorResponse};

/// Who may use a route. The table of routes in each file states it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Like `Read`, but users without that right get an answer too. The handler must apply the request's [`View`], or
    /// reveal nothing about other users and agents.
    OwnView,
    Read,
    Tunnel,
    Admin,
}

impl Access {
    const fn permission(self) -> Permission {
        match self {
            Self::OwnView | Self::Read => Permission::Read,
            Self::Tunnel => Permission::Tunnel,
            Self::Admin => Permission::Admin,
        }
    }

    /// Returns the text for the API's document.
    pub(super) fn describe(self) -> String {
        let mut text = format!("Needs the right `{}`.", self.permission());
        if self == Self::OwnView {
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
    let permission = access.permission();
    if let Some(client) = request.extensions().get::<LocalClient>().cloned() {
        // Some queries are POST requests.
        let is_change = permission != Permission::Read && !request.method().is_safe();
        if let Err(refusal) = client.check(is_change).await {
            tracing::info!(target: "audit", who = refusal.client(), right = %permission, path = request.uri().path(), "refused");
            return Err(ErrorResponse(StatusCode::FORBIDDEN, refusal.to_string()));
        }
    }
    let view = match (request.extensions().get::<Caller>(), &node) {
        (Some(Caller::Operator(_)), _) => View::Everything,
        (Some(Caller::Remote(actor)), Node::Proxy(proxy)) if proxy.may(actor, permission) => {
            View::Everything
        }
        (Some(Caller::Remote(user)), Node::Proxy(_))
            if access == Access::OwnView && matches!(user.principal, Principal::User(_)) =>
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
    ErrorResponse(StatusCode::FORBIDDEN, diagnosis.to_lines())
}
