//! Recognizes the dials that renew a certificate, which need no grant.
//!
//! The *signer* is the agent that `tls.renew` names. It renews certificates, and offers an HTTP API as its target
//! `service:renew`. Every identity with a certificate must be able to renew it, so the access check exempts the dials
//! for which [`AccessControl::is_renewal`] is true.

use mesh_config::DEFAULT_SIGNER;
use mesh_link::renewal;
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};

use super::{AccessControl, Destination};
use crate::router::DialRequest;

impl AccessControl {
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

    /// Whether this dials the signer, and the embedding program runs that in this process.
    pub(in crate::router) fn is_for_own_signer(&self, request: &DialRequest) -> bool {
        request.protocol == IpProtocol::Tcp
            && self.is_signer(&request.agent, &request.target)
            && self.settings.config().renewal.serves.is_some()
    }

    /// Whether a refusal means only that the cluster has no signer, which is optional. The router neither counts nor
    /// logs such a refusal.
    pub(in crate::router) fn lacks_signer(&self, request: &DialRequest, reason: Reason) -> bool {
        self.requested_signer(request)
            .is_some_and(|name| match self.signer() {
                Some(signer) => name == signer && reason == Reason::NoAgent,
                // Renewal is off at this proxy, but nodes with the default setting still dial the default name.
                None => name.as_str() == DEFAULT_SIGNER,
            })
    }

    /// The agent in `tls.renew`, or `None` if renewal is off.
    pub(in crate::router) fn signer(&self) -> Option<NodeName> {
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
