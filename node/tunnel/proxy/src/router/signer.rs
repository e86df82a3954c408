//! Requests to the agent that renews certificates. Opening a stream to it (a *dial*) needs no grant in the access
//! rules.
//!
//! The *signer* is the agent that `tls.renew` names. It renews certificates, and offers an HTTP API as its target
//! `service:renew`. Every identity with a certificate must be able to renew it, so the access check of a dial exempts
//! those for which [`Router::is_renewal`] is true.
//!
//! The proxy is also a client of the signer: for its own certificate ([`Router::dial_signer`]), and for the admin API
//! and single sign-on ([`Router::post_to_signer`]).

use bytes::Bytes;
use http::StatusCode;
use mesh_api::admin_api::ApiError;
use mesh_config::DEFAULT_SIGNER;
use mesh_link::renewal;
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use serde::Serialize;

use super::stream::Stream;
use super::{Destination, DialEntry, DialRequest, FailedDial, Router, SearchScope};

/// Why a request to the signer has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SignerError {
    /// No signer is configured, it was not reached, or its answer was not understood.
    #[error("{0}")]
    Unavailable(String),
    /// The signer's own answer.
    #[error("{1}")]
    Refused(StatusCode, String),
}

impl Router {
    /// Returns the name of the signer, or the error for a request that needs one.
    pub(crate) fn configured_signer(&self) -> Result<NodeName, SignerError> {
        let off = || SignerError::Unavailable("tls.renew is off at this proxy".into());
        self.signer().ok_or_else(off)
    }

    /// Sends an HTTP POST with `request` to `path` at the signer, on behalf of this proxy, and returns the body of the
    /// answer. `entry` is where the request has entered the cluster, for the access log.
    pub(crate) async fn post_to_signer(
        &self,
        path: &str,
        request: &impl Serialize,
        entry: DialEntry,
    ) -> Result<Bytes, SignerError> {
        let signer = self.configured_signer()?;
        let stream = self.dial_signer(&signer, entry).await;
        let stream = stream.map_err(|error| SignerError::Unavailable(error.to_string()))?;
        let response = renewal::post(stream, path, request).await;
        let (status, body) = response.map_err(SignerError::Unavailable)?;
        if status.is_success() {
            return Ok(body);
        }
        Err(match serde_json::from_slice(&body) {
            Ok(ApiError { error }) => {
                SignerError::Refused(status, error.replace(char::is_control, " "))
            }
            Err(_) => SignerError::Unavailable(format!("{signer} responded with {status}")),
        })
    }

    /// Dials the signer on behalf of this proxy.
    pub(crate) async fn dial_signer(
        &self,
        signer: &NodeName,
        entry: DialEntry,
    ) -> Result<Stream, FailedDial> {
        let principal = renewal::proxy_principal();
        let deadline = self.settings.config().dial_deadline;
        let mut request = DialRequest::new(
            signer.clone().into(),
            renewal::target(),
            principal,
            deadline,
            self.traces.begin(),
        );
        request.entry = entry;
        self.dial(&request, SearchScope::Mesh, None).await
    }

    /// Whether an identity of this cluster dials `service:renew` of the agent in `tls.renew`. A login by single sign-on
    /// cannot be renewed.
    pub(crate) fn is_renewal(&self, request: &DialRequest) -> bool {
        request.protocol == IpProtocol::Tcp
            && self.is_signer(&request.agent, &request.target)
            && renewal::has_certificate(&request.principal)
            && !request.attributes.is_sso()
    }

    /// Whether this is `service:renew` of the agent in `tls.renew`.
    pub(crate) fn is_signer(&self, agent: &AgentRef, target: &Target) -> bool {
        renewal::is_target(target)
            && matches!(self.resolve(agent), Some(Destination::Agent(name)) if self.signer().as_ref() == Some(&name))
    }

    /// Whether a refusal means only that the cluster has no signer, which is optional. The router neither counts nor
    /// logs such a refusal.
    pub(super) fn lacks_signer(&self, request: &DialRequest, reason: Reason) -> bool {
        self.requested_signer(request)
            .is_some_and(|name| match self.signer() {
                Some(signer) => name == signer && reason == Reason::NoAgent,
                // Renewal is off at this proxy, but nodes with the default setting still dial the default name.
                None => name.as_str() == DEFAULT_SIGNER,
            })
    }

    fn signer(&self) -> Option<NodeName> {
        self.settings.config().renewal.signer.clone()
    }

    /// Returns the agent that `request` dials, if it is a request for `service:renew` in this cluster from a principal
    /// with a certificate. That agent need not be the configured signer.
    fn requested_signer(&self, request: &DialRequest) -> Option<NodeName> {
        if !renewal::is_target(&request.target) || !renewal::has_certificate(&request.principal) {
            return None;
        }
        match self.resolve(&request.agent)? {
            Destination::Agent(name) => Some(name),
            Destination::Cluster(_) | Destination::Here => None,
        }
    }
}
