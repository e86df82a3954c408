//! Checks after a reload that open streams and flows are still allowed.
//!
//! A dial is authorized once, but its stream or UDP flow can outlive the permission. This module repeats the checks of
//! the dial: the deny list, trust, grants and this proxy's own allow lists. If one fails, the stream or flow ends.
//!
//! The authorizer of an embedding application is not called here. Its last answer applies, which changes when the
//! application requests a round (`clients/reauthorize.rs`).
//!
//! | what is open | checked by |
//! |---|---|
//! | a stream of a user, an agent or another proxy | [`Revoker::stream_revoked`], which its task awaits |
//! | a stream that the embedding application holds | `dialer.rs` |
//! | a UDP flow | [`Revoker::flow_revoked`], likewise |
//! | a connection or request at an ingress | [`Revoker::check_readmitted`], which the ingress calls |
//!
//! An *ingress* is a listener for clients without a certificate of the mesh. It serves *sites*, which are host names,
//! or forwards TCP or UDP *ports*. The *backend* of either is a target and the agents that lead to it: the *main*
//! agents, given as one name or as a pattern, and optionally *standby* agents.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_config::{AgentSelector, AliasRule, Backend, IngressConfig, ListenRange};
use mesh_link::flow::FlowAddresses;
use mesh_link::revocation;
use mesh_proto::actor::Actor;
use mesh_proto::grant::Permission;
use mesh_proto::principal::Principal;

use super::access::AccessControl;
use super::balance::Balancer;
use super::direct::DirectConnector;
use super::stream::Stream;
use super::stream::open::{OpenStream, StreamPath};
use super::{Destination, DialEntry, DialRequest};
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;

/// The identity and destination that an ingress would give a client if it connected again, under the current config.
pub struct Readmission {
    pub actor: Actor,
    /// The agents and target of the client's site or port. `None` if the client chooses its target.
    pub backend: Option<Backend>,
    /// Whether a new dial of the client could use an alias, a second name of a service. A wildcard site forbids that:
    /// its visitors choose the target by the host name, and could reach a service that another site protects.
    pub aliases: AliasRule,
}

/// Decides whether an open stream or flow must end because it is no longer allowed. The caller ends it.
///
/// The checks build on each other. [`Self::check_rights`] checks the principal and its grants, with the function that
/// has admitted the dial. [`DirectConnector::check`] checks a target of this proxy against its allow list.
/// [`Self::check_open`] does both.
#[derive(Debug)]
pub(crate) struct Revoker {
    settings: Arc<ProxySettings>,
    directory: Arc<AgentDirectory>,
    access: Arc<AccessControl>,
    direct: Arc<DirectConnector>,
    balancer: Arc<Balancer>,
}

impl Revoker {
    pub(super) fn new(
        settings: Arc<ProxySettings>,
        directory: Arc<AgentDirectory>,
        access: Arc<AccessControl>,
        direct: Arc<DirectConnector>,
        balancer: Arc<Balancer>,
    ) -> Self {
        Self {
            settings,
            directory,
            access,
            direct,
            balancer,
        }
    }

    /// Checks that `request` is still allowed. `direct_peer` is the address of the target if this proxy has connected
    /// to it itself ([`Stream::direct_peer`]).
    pub(super) fn check_open(
        &self,
        request: &DialRequest,
        direct_peer: Option<SocketAddr>,
    ) -> Result<(), String> {
        self.access.check_reauthorized(request)?;
        match self.check_rights(request)? {
            Destination::Here => self.direct.check(&request.principal, |targets| {
                targets.check_open(&request.target, direct_peer)
            }),
            // The agent or the other cluster checks the target against its own allow list.
            Destination::Agent(_) | Destination::Cluster(_) => Ok(()),
        }
    }

    /// Like [`Self::check_open`], for the client of an ingress.
    ///
    /// The stream stays open if the client may dial either its old destination, or the one that the site or port has
    /// now. For example, a reload *moves* a site from the agent `a` to `b`, and changes its grant from `a` to `b` too.
    /// The open connections through `a` then continue.
    pub(crate) fn check_readmitted(
        &self,
        mut request: DialRequest,
        direct_peer: Option<SocketAddr>,
        client: Readmission,
    ) -> Result<(), String> {
        // A move of the site or port does not undo a denial of the authorizer.
        self.access.check_reauthorized(&request)?;
        // `client` has the rule of the current config, and `request` has the one under which the stream was dialled.
        if client.aliases == AliasRule::Forbid {
            self.check_alias(&request)?;
        }
        request.principal = client.actor.principal;
        request.attributes = client.actor.attributes;
        let old_result = self.check_open(&request, direct_peer);
        let Some(backend) = client.backend.filter(|_| old_result.is_err()) else {
            return old_result;
        };

        // The old destination is no longer allowed, so check the new one. Any one agent of the new backend will do,
        // because a new connection would need only one. `agent` is `None` if there is nothing new to check.
        let choice = backend.choice();
        let agent = if choice.includes(&request.agent, &self.settings.cluster) {
            // The backend still has the stream's agent, so it has moved only if its target is another one.
            (backend.target != request.target).then(|| request.agent.clone())
        } else if let AgentSelector::Pattern(pattern) = choice.agents
            && let [main_agents, _standby] = self.balancer.connected_agents(choice)
            && main_agents.is_empty()
        {
            // No main agent of the new pattern is connected, so the grants are checked against the pattern itself. Only
            // this branch does not end in `check_open`, so it must check the deny list itself.
            self.settings.check_principal(&request.principal)?;
            let policy = self.settings.policy();
            let rights = policy.of(&request.principal, &request.attributes);
            let may_dial =
                rights.may_dial_among(Some(pattern), request.protocol, Some(&backend.target));
            return if may_dial { Ok(()) } else { old_result };
        } else if let AgentSelector::One(agent) = choice.agents {
            // The backend names one other agent, which need not be connected.
            Some(agent.clone())
        } else {
            // The backend has a pattern with connected agents. `allowed` lists those that the client's grants cover.
            let target = request.protocol.to(&backend.target);
            let candidates = self.balancer.matching(choice, &target, &request.actor());
            candidates.allowed.first().cloned().map(Into::into)
        };
        let Some(agent) = agent else {
            return old_result;
        };

        request.agent = agent;
        request.target = backend.target;
        self.check_open(&request, None)
    }

    /// Checks that the target of an open stream is not an alias (see [`Readmission::aliases`]).
    ///
    /// This proxy knows only the aliases of agents that are connected to it. For any other agent, the stream passes
    /// only if its dial forbade aliases, because the agent has then checked the target.
    fn check_alias(&self, request: &DialRequest) -> Result<(), String> {
        let target = request.protocol.to(&request.target);
        // `known` is `None` if this proxy cannot know the aliases: the agent is at a peer or in another cluster.
        let known = match self.access.resolve(&request.agent) {
            Some(Destination::Agent(agent)) => self.directory.connections.aliased_services(&agent),
            Some(Destination::Cluster(_)) => None,
            Some(Destination::Here) | None => return Ok(()),
        };
        let what = match known {
            Some(services) => match services.iter().find(|service| service.alias == target) {
                Some(service) => format!("is an alias of {}", service.name),
                None => return Ok(()),
            },
            None if request.extensions.aliases == AliasRule::Forbid => return Ok(()),
            None => "may be an alias of a service".to_owned(),
        };
        Err(format!(
            "{target} {what}, and another site may protect that"
        ))
    }

    /// Completes when the stream of a user, an agent or another proxy is no longer allowed.
    pub(super) fn stream_revoked<'a>(
        &'a self,
        request: &'a DialRequest,
        stream: &Stream,
    ) -> impl Future<Output = ()> + use<'a> {
        let meter = stream.meter().clone();
        let direct_peer = stream.direct_peer();
        self.settings.access_changes.first_error(move || {
            match self.check_open(request, direct_peer) {
                Err(why) if !self.is_kept_for_peer(request) => {
                    meter.note_cut(revocation::CUT);
                    revocation::log(&request.principal, Some(request.trace), &why);
                    Err(())
                }
                Ok(()) | Err(_) => Ok(()),
            }
        })
    }

    /// Whether a stream that a peer has forwarded for the client of an ingress continues, although its dial would now
    /// be refused.
    ///
    /// The site or port may have moved together with its grant. Only the peer knows that, and it ends the stream
    /// otherwise. This proxy therefore requires only that the client may still dial something. The ingress may also
    /// have another address now, which changes the principal of its anonymous clients.
    fn is_kept_for_peer(&self, request: &DialRequest) -> bool {
        if !matches!(request.entry, DialEntry::Peer)
            || self.settings.check_principal(&request.principal).is_err()
            || self.access.check_reauthorized(request).is_err()
        {
            return false;
        }
        // Without the extension, these are the principals that only an ingress has.
        let is_published = request.extensions.is_published.unwrap_or(matches!(
            request.principal,
            Principal::Ingress(_) | Principal::Token(_)
        ));
        let policy = self.settings.policy();
        let mut principals = self.successors_of(&request.principal);
        principals.push(request.principal.clone());
        principals.into_iter().any(|principal| {
            if is_published {
                let rights = policy.of(&principal, &request.attributes);
                return rights.may(Permission::Dial);
            }
            let mut request = request.clone();
            request.principal = principal;
            self.check_rights(&request).is_ok()
        })
    }

    /// Returns the principals of the TCP ingresses that have a port of the ingress `principal`, if this proxy has no
    /// such ingress itself.
    fn successors_of(&self, principal: &Principal) -> Vec<Principal> {
        let Principal::Ingress(name) = principal else {
            return Vec::new();
        };
        let Some(former) = ListenRange::parse_tcp(name) else {
            return Vec::new();
        };
        let config = self.settings.config();
        let ranges = config.ingresses.iter().map(IngressConfig::range);
        if ranges.clone().any(|range| range == former) {
            return Vec::new();
        }
        ranges
            .filter(|range| range.shares_a_port_with(former))
            .map(|range| Principal::Ingress(range.to_string()))
            .collect()
    }

    /// Completes when this proxy would refuse a flow, or `check_port` fails. `direct` has the addresses of the flow if
    /// this proxy sends to the target itself.
    ///
    /// With `check_port`, a UDP ingress checks that its port still admits the client, and still leads to the same agent
    /// and target. Flows from other nodes have no such check.
    pub(crate) async fn flow_revoked(
        &self,
        request: &DialRequest,
        direct: Option<FlowAddresses>,
        check_port: impl Fn() -> Result<(), String>,
    ) {
        let check = || {
            check_port()?;
            self.check_rights(request)?;
            direct.as_ref().map_or(Ok(()), |addresses| {
                self.direct.check(&request.principal, |targets| {
                    targets.check_flow(&request.target, addresses)
                })
            })
        };
        let why = self.settings.access_changes.first_error(check).await;
        revocation::log(&request.principal, Some(request.trace), &why);
    }

    /// Checks the deny list, trust and grants as for a new dial, and returns the destination or the text of the
    /// refusal.
    fn check_rights(&self, request: &DialRequest) -> Result<Destination, String> {
        match self.access.check_access_and_alias(request) {
            Ok((destination, _)) => Ok(destination),
            Err(refusal) => Err(refusal.diagnosis.to_string()),
        }
    }
}

impl OpenStream {
    /// See [`Stream::direct_peer`].
    pub(crate) fn direct_peer(&self) -> Option<SocketAddr> {
        match self.path {
            StreamPath::Direct(peer) => peer,
            StreamPath::Agent(_) | StreamPath::Peer(_) => None,
        }
    }

    /// Reports that this stream ends because it is no longer allowed: logs a warning, and notes the cause for the
    /// access log.
    pub(crate) fn report_revoked(&self, why: &str) {
        if let Some(meter) = self.meter.upgrade() {
            meter.note_cut(revocation::CUT);
        }
        revocation::log(&self.request.principal, Some(self.request.trace), why);
    }
}
