//! A request to dial, and its errors.
//!
//! Each source of dials builds a [`DialRequest`], and passes it to the router. A failure has three forms on its way
//! back:
//!
//! | type | describes | used by |
//! |---|---|---|
//! | [`Refusal`] | why one check or one hop has failed | the steps inside the router |
//! | [`FailedDial`] | the whole dial, with its agent, target and trace | the rest of the proxy |
//! | [`DialError`] | the same, with the message as one text | embedding programs |

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{AliasRule, ListenRange};
use mesh_link::dial::Resumption;
use mesh_link::program::DialError;
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{DialTarget, IpProtocol, Target};
use mesh_proto::wire::{Resume, ResumeRequest, TraceContext};

use super::extensions::DialExtensions;
use super::{Journal, LoadGuard};

/// Through which connections a dial may go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchScope {
    /// Connections of agents here, and peers.
    Mesh,
    /// Connections of agents here only, because a peer has forwarded the dial.
    Here,
}

/// Where a dial has entered this cluster.
#[derive(Debug, Clone)]
pub enum DialEntry {
    /// At this proxy, which dials for itself or for an embedding program.
    Process,
    /// At a peer, which has forwarded the dial. Only that peer knows the ingress or the client's connection.
    Peer,
    /// Over the connection of a user, an agent or another cluster at this address.
    Node(IpAddr),
    /// At an ingress of this proxy, a listener for clients without a certificate of the mesh.
    Ingress {
        listen: ListenRange,
        site: Option<Arc<str>>,
        /// The stream carries the HTTP requests of several clients, which have their own lines in the log.
        is_pooled: bool,
        /// A site or a port has chosen the target, and not the client.
        is_published: bool,
    },
}

/// A request to dial a target through this proxy.
///
/// It names the destination, the identity whose permissions apply, and the time limit. The proxy keeps a copy for the
/// life of the stream, to log it and to check the permissions again after a reload.
#[derive(Debug, Clone)]
pub struct DialRequest {
    /// The agent whose target is dialled.
    pub agent: AgentRef,
    /// The target to connect to.
    pub target: Target,
    /// The principal that dials.
    pub principal: Principal,
    /// The limit for the whole dial.
    pub deadline: Duration,
    /// The trace of the dial: all nodes on the path log its id.
    pub trace: TraceContext,
    /// For a dial from another cluster: the principal there, as that cluster claims. Only for the log. It is boxed
    /// because it is rare, and each stream holds several copies of its request.
    pub claimed: Option<Box<Principal>>,
    /// What the certificate of a user of this cluster states.
    pub(crate) attributes: UserAttributes,
    /// For UDP, dial with `Router::dial_flow`.
    pub(crate) protocol: IpProtocol,
    pub(crate) entry: DialEntry,
    /// The optional fields that travel to the next node.
    pub(crate) extensions: DialExtensions,
    /// Records the hops that the dial tries, if the caller needs them.
    pub(crate) journal: Option<Arc<Journal>>,
    /// Set for a resumable stream, which survives the loss of its path: the client's offer to make the new stream
    /// resumable, or its request to resume an open one.
    pub(crate) resumption: Option<Arc<Resumption>>,
    /// Whether another agent is tried if this dial fails. The search then fails at once, instead of waiting for a
    /// connection that does not answer.
    #[doc(hidden)]
    pub has_alternatives: bool,
    /// Makes the stream count as load of its agent, in the choice among several agents. Held for the life of the
    /// stream.
    pub(super) load: Option<LoadGuard>,
}

impl DialRequest {
    /// Creates a request to dial `target` through `agent`.
    #[must_use]
    pub fn new(
        agent: AgentRef,
        target: Target,
        principal: Principal,
        deadline: Duration,
        trace: TraceContext,
    ) -> Self {
        Self::of_actor(
            agent,
            target,
            AliasRule::Allow,
            principal.into(),
            deadline,
            trace,
        )
    }

    /// Creates a request for an actor, that is, a principal with its attributes. This is the only place that builds a
    /// request.
    ///
    /// Dials of sites and ports come from [`Attempts`](super::balance::attempts::Attempts), which takes `target` and
    /// `aliases` from their backend.
    #[doc(hidden)]
    pub fn of_actor(
        agent: AgentRef,
        target: Target,
        aliases: AliasRule,
        actor: Actor,
        deadline: Duration,
        trace: TraceContext,
    ) -> Self {
        Self {
            agent,
            target,
            principal: actor.principal,
            attributes: actor.attributes,
            deadline,
            trace,
            claimed: None,
            protocol: IpProtocol::Tcp,
            entry: DialEntry::Process,
            extensions: DialExtensions::new(aliases),
            journal: None,
            resumption: None,
            has_alternatives: false,
            load: None,
        }
    }

    pub(crate) fn actor(&self) -> Actor {
        Actor {
            principal: self.principal.clone(),
            attributes: self.attributes.clone(),
        }
    }

    /// The requester, if this dial is a probe: a dial that only tests the path, and that the metrics do not count.
    pub(crate) fn probe_by(&self) -> Option<&str> {
        let requester = self.extensions.requester.as_deref().unwrap_or_default();
        self.extensions.is_probe.then_some(requester)
    }

    /// The requester, if another cluster calls this dial a probe. Only for the log.
    pub(crate) fn claimed_probe_by(&self) -> Option<&str> {
        self.extensions
            .requester
            .as_deref()
            .filter(|_| !self.extensions.is_probe)
    }

    /// The address of the client that caused the dial.
    pub(crate) fn client_address(&self) -> Option<IpAddr> {
        match self.entry {
            DialEntry::Node(address) => Some(address),
            DialEntry::Process | DialEntry::Peer | DialEntry::Ingress { .. } => {
                self.extensions.client
            }
        }
    }

    /// The ingress and the site at which the client has arrived.
    pub(crate) fn ingress_and_site(&self) -> (Option<ListenRange>, Option<&str>) {
        match &self.entry {
            DialEntry::Ingress { listen, site, .. } => (Some(*listen), site.as_deref()),
            DialEntry::Process | DialEntry::Peer | DialEntry::Node(_) => (None, None),
        }
    }

    /// The site at which the client has arrived, if the dial is for a site of this proxy.
    #[doc(hidden)]
    pub fn site(&self) -> Option<&Arc<str>> {
        match &self.entry {
            DialEntry::Ingress { site, .. } => site.as_ref(),
            DialEntry::Process | DialEntry::Peer | DialEntry::Node(_) => None,
        }
    }

    /// The target with its protocol, as users write it.
    pub(crate) fn dial_target(&self) -> DialTarget {
        self.protocol.to(&self.target)
    }

    /// The request to resume, if this dial is for a new path of an open resumable stream.
    pub(crate) fn resume(&self) -> Option<&Resume> {
        match &self.resumption.as_ref()?.request {
            ResumeRequest::Resume(resume) => Some(resume),
            ResumeRequest::Offer(_) => None,
        }
    }

    /// Returns the error for a failure of this dial within this cluster.
    #[doc(hidden)]
    pub fn error(&self, reason: Reason, diagnosis: impl Into<Diagnosis>) -> FailedDial {
        FailedDial {
            agent: self.agent.clone(),
            target: self.target.clone(),
            reason,
            diagnosis: diagnosis.into(),
            by_other_cluster: false,
            is_for_everyone: false,
            trace: self.trace,
        }
    }
}

/// A failed dial, with the cause apart from the remedy. It has changed nothing at the target, unless the reason is `lost`.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot reach {target} through agent {agent}: {reason}: {diagnosis}")]
pub struct FailedDial {
    pub agent: AgentRef,
    pub(crate) target: Target,
    pub reason: Reason,
    pub(crate) diagnosis: Diagnosis,
    pub(crate) by_other_cluster: bool,
    /// The agent's `allow` forbids the target, so other principals would be refused too.
    pub(crate) is_for_everyone: bool,
    pub(crate) trace: TraceContext,
}

impl FailedDial {
    /// Returns the diagnosis for the client of an ingress, which names the destination.
    pub fn for_client(&self) -> Diagnosis {
        let operation = format!("cannot reach {} through agent {}", self.target, self.agent);
        self.diagnosis.clone().context(&operation)
    }
}

impl From<FailedDial> for DialError {
    fn from(failed: FailedDial) -> Self {
        let mut error = Self::new(failed.reason, failed.diagnosis);
        error.trace = Some(failed.trace.id().to_string());
        error.of(&failed.agent, &failed.target)
    }
}

/// Why a check of this proxy, or one hop towards the agent, did not connect the stream.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(super) reason: Reason,
    pub(crate) diagnosis: Diagnosis,
    /// The other cluster refused the dial, and not a node of this one.
    pub(super) by_other_cluster: bool,
    /// The agent's `allow` forbids the target, so other principals would be refused too.
    pub(super) is_for_everyone: bool,
    /// The node at the other end of the hop has sent this refusal. `false` if this proxy has refused the dial itself,
    /// or gave up without an answer.
    pub(super) by_other_side: bool,
}

impl Refusal {
    pub(super) fn new(reason: Reason, diagnosis: impl Into<Diagnosis>) -> Self {
        Self {
            reason,
            diagnosis: diagnosis.into(),
            by_other_cluster: false,
            is_for_everyone: false,
            by_other_side: false,
        }
    }
}
