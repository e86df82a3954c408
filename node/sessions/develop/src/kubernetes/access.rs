//! `service:kube`: forwards the requests of a user to the API server, with the agent's token and the user's name.
//!
//! A stream has one principal and its own connection to the API server. It ends when a reload removes a right of that
//! principal, because the API server authorizes a watch or an upgrade only once.

mod impersonation;

use std::io;
use std::sync::Arc;

use http::header::UPGRADE;
use http::{Method, Request, Response, StatusCode, Version};
use mesh_api::kube;
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::http::hop_by_hop;
use mesh_io::http::transparent::{self, Handler, RelayBody, Upstream};
use mesh_io::net::{BoxFuture, Socket, pipe};
use mesh_io::slots::ApplicationId;
use mesh_link::denied;
use mesh_link::quic::TunnelStream;
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use mesh_proto::target::Target;
use tokio::time::timeout;

use self::impersonation::{Impersonation, Refusal};
use super::client::HANDSHAKE_TIMEOUT;
use super::server;
use crate::DevelopContext;

/// Returns whether `target` is the Kubernetes API, and this agent offers it.
pub(crate) fn is_target(agent: &DevelopContext, target: &Target) -> bool {
    cfg!(feature = "kubernetes")
        && kube::is_target(target)
        && !agent.config().sessions.kubernetes.access.is_empty()
}

/// Serves a stream that a proxy has dialled on behalf of `user`. After `leaving`, it ends as soon as it is idle.
pub(crate) async fn serve(
    agent: Arc<DevelopContext>,
    user: Actor,
    stream: TunnelStream,
    leaving: impl Future<Output = ()> + Send + 'static,
) {
    let (socket, forwarding) = pipe::from_tunnel(stream);
    let relay = ApiRelay { agent, user };
    let relayed = transparent::serve(socket, None, Box::new(relay.clone()), Box::pin(leaving));
    tokio::select! {
        // First, so that it sees each config with which a request is forwarded.
        biased;
        why = relay.revoked() => tracing::info!(target: "audit", who = %relay.user, action = %"kube", why, "ended"),
        _ = futures_util::future::join(relayed, forwarding) => {}
    }
}

#[derive(Clone)]
struct ApiRelay {
    agent: Arc<DevelopContext>,
    user: Actor,
}

impl ApiRelay {
    /// Returns the user's identity in Kubernetes according to the current config.
    fn impersonation(&self) -> Result<Impersonation, Refusal> {
        let config = self.agent.config();
        denied::check_principal(&config, &self.user.principal).map_err(Refusal::forbidden)?;
        let rules = &config.sessions.kubernetes.access;
        Impersonation::of(&self.user, rules, &self.agent.name)
    }

    /// Completes with the reason when the user loses the access, or a group.
    async fn revoked(&self) -> String {
        let mut before: Option<Impersonation> = None;
        let check = || match (before.take(), self.impersonation()) {
            (Some(_), Err(refusal)) => Err(refusal.message),
            (Some(before), Ok(now)) if !now.has_groups_of(&before) => {
                Err("a group was removed from kubernetes.access".to_owned())
            }
            (_, now) => {
                before = now.ok();
                Ok(())
            }
        };
        self.agent.config.first_error(check).await
    }

    async fn forward(
        &self,
        request: Request<RelayBody>,
        target: &Upstream,
    ) -> Result<Response<RelayBody>, Refusal> {
        let version = request.version();
        let mut request = self.impersonation()?.apply(request)?;
        server::authorize(request.headers_mut())
            .map_err(|error| self.unavailable(&format!("{error:#}")))?;
        let wants_upgrade = request.headers().contains_key(UPGRADE);
        let response = target.send(request, self).await;
        let mut response = response.map_err(|error| self.unavailable(&error.to_string()))?;
        let status = response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS && !wants_upgrade {
            return Err(self.unavailable("it answered with an upgrade that was not requested"));
        }
        hop_by_hop::to_user(response.headers_mut(), status, version);
        *response.version_mut() = Version::HTTP_11;
        Ok(response)
    }

    fn unavailable(&self, why: &str) -> Refusal {
        let agent = &self.agent.name;
        Refusal {
            status: StatusCode::BAD_GATEWAY,
            message: format!("the agent {agent} cannot use the Kubernetes API: {why}"),
        }
    }
}

impl Handler for ApiRelay {
    fn is_http1_only(&self) -> bool {
        true
    }

    fn connect(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            match timeout(
                HANDSHAKE_TIMEOUT,
                Box::pin(self.agent.kubernetes.server.connector.connect()),
            )
            .await
            {
                Ok(connected) => connected.map_err(|error| io::Error::other(format!("{error:#}"))),
                Err(_) => Err(io::Error::other(format!(
                    "no connection to the API server within {HANDSHAKE_TIMEOUT:?}"
                ))),
            }
        })
    }

    fn half_closed_clients(&self) -> Option<(&HalfClosedClients, ApplicationId)> {
        Some((&self.agent.half_closed, ApplicationId::of("service:kube")))
    }

    fn exchange<'a>(
        &'a self,
        request: Request<RelayBody>,
        target: &'a Upstream,
    ) -> BoxFuture<'a, io::Result<Response<RelayBody>>> {
        Box::pin(async move {
            let mut audit = AuditEntry {
                who: &self.user.principal,
                method: request.method().clone(),
                path: request.uri().path().to_owned(),
                status: None,
                why: None,
            };
            let forwarded = self.forward(request, target).await;
            let response = forwarded.unwrap_or_else(|Refusal { status, message }| {
                let response = kube::refusal(status, &message);
                audit.why = Some(message);
                response
            });
            audit.status = Some(response.status().as_u16());
            Ok(response)
        })
    }
}

/// Logs a request when it is dropped, and so also one that is cancelled before its response.
struct AuditEntry<'a> {
    who: &'a Principal,
    method: Method,
    /// Without the query, which has the command of an `exec`, and possibly secrets.
    path: String,
    status: Option<u16>,
    /// The agent's own refusal.
    why: Option<String>,
}

impl Drop for AuditEntry<'_> {
    fn drop(&mut self) {
        tracing::info!(
            target: "audit",
            who = %self.who,
            action = %"kube",
            method = %self.method,
            path = self.path,
            status = self.status,
            why = self.why,
            "a request to Kubernetes"
        );
    }
}
