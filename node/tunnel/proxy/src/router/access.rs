//! Resolves the agent name of a dial, and checks that its principal may dial there.
//!
//! The router calls [`AccessControl::check_access`] before it looks for any connection, and again for open streams
//! after a reload. Only the settings decide here, so the answer does not reveal which agents are connected.
//!
//! At a proxy of the cluster `eu.example` that trusts the cluster `us.example`, names resolve like this:
//!
//! | name | [`Destination`] |
//! |---|---|
//! | `a1`, `a1.eu.example` | the agent `a1` |
//! | `eu.example` | this proxy itself |
//! | `us.example`, `a1.us.example` | the cluster `us.example`, which resolves the name again |

mod renewal;

use std::sync::Arc;

use mesh_link::hooks::{DialInfo, OpenDial};
use mesh_link::renewal as link_renewal;
use mesh_proto::denials::Scope;
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::grant::{DialScope, MissingGrant, Policy};
use mesh_proto::name::{AgentName, AgentRef, Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;

use super::{DialEntry, DialRequest, Refusal, SearchScope};
use crate::context::environment::Environment;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;

/// The most grants for other sites and ports that a refusal suggests.
const SUGGESTED_GRANTS_MAX: usize = 3;

/// The destination of a dial.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Destination {
    /// An agent of this cluster.
    Agent(NodeName),
    /// Another cluster: its proxies, or agents behind them.
    Cluster(Cluster),
    /// A target to which this proxy connects itself.
    Here,
}

/// The rule that allows a dial.
#[derive(Debug)]
pub(crate) enum AllowedBy {
    /// The default of ingresses.
    Default,
    /// The grant at this index of the policy.
    Grant(Arc<Policy>, usize),
    /// The `[[trust]]` of the cluster that dials.
    Trust,
    /// The dial renews a certificate at the signer, which needs no grant.
    Renewal,
}

impl Destination {
    /// Returns what the grants must cover for this dial. `written` is the agent's name as the client wrote it.
    pub(crate) fn scope<'a>(&'a self, written: &'a AgentRef) -> DialScope<'a> {
        match self {
            Self::Agent(name) => DialScope::Agent(name),
            Self::Cluster(_) | Self::Here => DialScope::Cluster(written),
        }
    }

    /// The name under which the connections for this destination are registered in the directory. `None` for this proxy
    /// itself, which needs no connection.
    pub(crate) fn name(&self) -> Option<AgentName> {
        match self {
            Self::Agent(name) => Some(name.into()),
            Self::Cluster(cluster) => Some(cluster.into()),
            Self::Here => None,
        }
    }

    /// Returns the same name for `a1` and `a1.<own cluster>`.
    pub(crate) fn canonical(&self, written: AgentRef) -> AgentRef {
        match self {
            Self::Agent(name) => name.clone().into(),
            Self::Cluster(_) | Self::Here => written,
        }
    }
}

/// Decides whether a dial is allowed, and where its name leads.
///
/// It stores no decisions: each call reads the current settings, so the same checks serve new dials, open streams after
/// a reload, and the reports that explain a refusal. [`Self::admit`] is the whole check of a new dial. It tests the
/// phase of the proxy, then [the principal and its grants](Self::check_access), and last
/// [the hooks](Self::authorize) of an embedding application.
#[derive(Debug)]
pub(crate) struct AccessControl {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    directory: Arc<AgentDirectory>,
    membership: Arc<SharedMembership>,
}

impl AccessControl {
    pub(super) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        lifecycle: Arc<Lifecycle>,
        directory: Arc<AgentDirectory>,
        membership: Arc<SharedMembership>,
    ) -> Self {
        Self {
            env,
            settings,
            lifecycle,
            directory,
            membership,
        }
    }

    /// Decides whether this proxy makes a dial, and returns its destination.
    pub(super) async fn admit(
        &self,
        request: &DialRequest,
        scope: SearchScope,
    ) -> Result<Destination, Refusal> {
        // A draining proxy refuses new dials. It still serves those that peers forward (`SearchScope::Here`), because
        // an agent may be connected only to this proxy.
        if scope == SearchScope::Mesh
            && self.lifecycle.phase() == Phase::Draining
            && !self.is_from_moving_agent(request)
        {
            let message = "this proxy is about to leave: try again, and the load balancer will choose another one";
            return Err(Refusal::new(Reason::Draining, message));
        }
        // `closure` is set while this proxy admits no clients, because its copy of the shared config may be outdated.
        // Two kinds of dials still pass: renewals of certificates, and dials from a peer, which has checked them
        // against its own config.
        if let Some(closure) = self.lifecycle.closure()
            && !matches!(request.entry, DialEntry::Peer)
            && !self.is_renewal(request)
        {
            return Err(Refusal::new(Reason::Draining, closure.to_string()));
        }

        let (destination, _) = self.check_access(request)?;
        self.authorize(request).await?;
        Ok(destination)
    }

    /// Whether a dial comes from an agent for whose move this draining proxy waits.
    ///
    /// In a large fleet, the agent may have no other connection until its turn comes. Without a substitute, the proxy
    /// waits for no agent, and new streams would only delay its restart.
    fn is_from_moving_agent(&self, request: &DialRequest) -> bool {
        matches!(request.entry, DialEntry::Node(_))
            && matches!(request.principal, Principal::Agent(_))
            && self.membership.has_substitute()
    }

    /// Lets the hooks of the embedding application authorize a dial.
    pub(super) async fn authorize(&self, request: &DialRequest) -> Result<(), Refusal> {
        if !self.is_for_authorizer(request) {
            return Ok(());
        }
        let authorizations = &self.env.authorizations;
        let info = || self.dial_info(request);
        let authorized = authorizations.authorize(request.protocol, request.deadline, info);
        authorized
            .await
            .map_err(|(reason, why)| Refusal::new(reason, why))
    }

    /// Lets the authorizer decide about this dial again, until the result is dropped.
    pub(super) fn hold(&self, request: &DialRequest) -> Option<Box<OpenDial>> {
        if !self.is_for_authorizer(request) {
            return None;
        }
        self.env.authorizations.hold(|| self.dial_info(request))
    }

    /// Returns the reason if the authorizer has denied an open stream since its dial.
    pub(super) fn check_reauthorized(&self, request: &DialRequest) -> Result<(), String> {
        let authorizations = &self.env.authorizations;
        authorizations.check_open(|| self.dial_info(request))
    }

    /// Whether there is an authorizer that decides about this dial.
    ///
    /// Nodes renew their certificates at the program's own signer without it. An authorizer that knows only the program's
    /// users would otherwise let all certificates expire, long after it was tested.
    pub(super) fn is_for_authorizer(&self, request: &DialRequest) -> bool {
        let is_node = || {
            matches!(request.principal, Principal::Agent(_))
                || link_renewal::is_proxy(&request.principal)
        };
        self.env.authorizations.has_authorizer() && !(self.is_for_own_signer(request) && is_node())
    }

    /// An agent has several names, and a rule of the program about one of them must cover all.
    fn dial_info(&self, request: &DialRequest) -> DialInfo {
        let written = request.agent.clone();
        DialInfo {
            agent: match self.resolve(&written) {
                Some(destination) => destination.canonical(written),
                None => written,
            },
            target: request.target.clone(),
            principal: request.principal.clone(),
        }
    }

    /// Returns the records of the deny list that an agent may read and add.
    pub(crate) fn denial_scope(&self, agent: &AgentName) -> Scope {
        self.settings.denial_scope(agent)
    }

    /// Resolves a name. Returns `None` if it belongs neither to this cluster nor to a trusted one.
    ///
    /// A trusted cluster `lab.eu.example` has the same name as an agent `lab` of `eu.example`. The name then means the
    /// cluster, because the agent can also be dialled as `lab`.
    pub(crate) fn resolve(&self, agent: &AgentRef) -> Option<Destination> {
        let own = &self.settings.cluster;
        if agent.is_cluster(own) {
            return Some(Destination::Here);
        }
        let cluster = agent.cluster_in(|cluster| self.settings.trust.contains(cluster));
        match (cluster, agent.local_name(own)) {
            (Some(cluster), Some(_)) if agent.is_cluster(&cluster) => {
                Some(Destination::Cluster(cluster))
            }
            (_, Some(name)) => Some(Destination::Agent(name)),
            (Some(cluster), None) => Some(Destination::Cluster(cluster)),
            (None, None) => None,
        }
    }

    /// Checks that a principal is neither denied nor an untrusted cluster.
    pub(crate) fn check_principal(&self, principal: &Principal) -> Result<(), String> {
        if let Principal::Cluster(cluster) = principal
            && !self.settings.trust.contains(cluster)
        {
            let own = &self.settings.cluster;
            return Err(format!(
                "the cluster {cluster} is not trusted by this one, {own}"
            ));
        }
        // The deny list is checked for each dial, and not only when a client connects, because a principal that is
        // denied here may have connected to another proxy.
        self.settings.check_principal(principal)
    }

    /// Resolves the destination of a dial, and checks that its principal may dial it. Also returns the rule that
    /// allows the dial.
    pub(crate) fn check_access(
        &self,
        request: &DialRequest,
    ) -> Result<(Destination, AllowedBy), Refusal> {
        let own = &self.settings.cluster;
        let not_allowed = |why: String| Refusal::new(Reason::NotAllowed, why);
        self.check_principal(&request.principal)
            .map_err(not_allowed)?;

        let destination = self.resolve(&request.agent);
        if let Principal::Cluster(cluster) = &request.principal {
            // Checked before an unknown name is reported, so that the answer does not reveal which other clusters are
            // connected.
            if !matches!(destination, Some(Destination::Agent(_) | Destination::Here)) {
                let why = format!(
                    "`{}` is not in the cluster {own}, which passes nothing on from {cluster} to a third one",
                    request.agent
                );
                return Err(not_allowed(why));
            }
        }
        let Some(destination) = destination else {
            let message = format!(
                "`{}` is neither an agent of the cluster {own} nor of one that is connected to it",
                request.agent
            );
            return Err(Refusal::new(Reason::NoAgent, message));
        };

        // For targets of this proxy itself, only `[[trust]]` decides what another cluster may reach.
        let by_trust = matches!(
            (&destination, &request.principal),
            (Destination::Here, Principal::Cluster(_))
        );
        if by_trust {
            return Ok((destination, AllowedBy::Trust));
        }
        // Every identity must be able to renew its certificate, whatever its grants are.
        if self.is_renewal(request) {
            self.check_agent(&destination)?;
            return Ok((destination, AllowedBy::Renewal));
        }

        let policy = self.settings.policy();
        let scope = destination.scope(&request.agent);
        let grant = policy
            .of(&request.principal, &request.attributes)
            .find_dial_grant(scope, &request.agent, request.protocol, &request.target)
            .map_err(|missing| {
                let ends_default = policy.has_default_dial() && request.attributes.chooses_target();
                Refusal::new(Reason::NotAllowed, self.diagnose(&missing, ends_default))
            })?;
        self.check_agent(&destination)?;
        let rule = grant.map_or(AllowedBy::Default, |grant| AllowedBy::Grant(policy, grant));
        Ok((destination, rule))
    }

    /// Refuses an agent that is denied by name, because a peer that lacks the entry may still hold it.
    fn check_agent(&self, destination: &Destination) -> Result<(), Refusal> {
        let Destination::Agent(name) = destination else {
            return Ok(());
        };
        let checked = self
            .settings
            .check_principal(&Principal::Agent(name.clone()));
        checked.map_err(|why| Refusal::new(Reason::NoAgent, why))
    }

    /// Whether the grants of an allowed dial also cover its target if that is only an alias. If not, the agent must
    /// refuse an alias.
    pub(super) fn grants_cover_alias(&self, request: &DialRequest, to: &Destination) -> bool {
        let policy = self.settings.policy();
        let rights = policy.of(&request.principal, &request.attributes);
        rights.covers_alias(to.scope(&request.agent), request.protocol, &request.target)
    }

    /// Like [`Self::check_access`], and predicts the answer to an alias if its agent is connected here.
    pub(crate) fn check_access_and_alias(
        &self,
        request: &DialRequest,
    ) -> Result<(Destination, AllowedBy), Refusal> {
        let (destination, rule) = self.check_access(request)?;
        if let Destination::Agent(agent) = &destination
            && !self.grants_cover_alias(request, &destination)
            && let Some(services) = self.directory.connections.aliased_services(agent)
            && let target = request.dial_target()
            && let Some(service) = services.iter().find(|service| service.alias == target)
            && service.alias_has_port()
        {
            let name = &service.name;
            let why = format!(
                "{target} is an alias of {name}, which only a pattern covers: name one of the two in the grant"
            );
            return Err(Refusal::new(Reason::NotAllowed, why));
        }
        Ok((destination, rule))
    }

    /// If the missing grant `ends_default`, it would close the other sites and ports, so their grants are suggested
    /// too.
    fn diagnose(&self, missing: &MissingGrant, ends_default: bool) -> Diagnosis {
        if !ends_default {
            return missing.diagnosis();
        }
        let others = self.settings.grants_replacing_default.now();
        if others.len() <= SUGGESTED_GRANTS_MAX {
            return missing.diagnosis_with(&others);
        }
        let mut diagnosis = missing.diagnosis();
        diagnosis.add_clause(
            "the other sites and ports then need grants too, which `mesh config check` prints",
        );
        diagnosis
    }
}
