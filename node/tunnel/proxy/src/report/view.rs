//! Limits the reports for a user without the right `read`.

use std::collections::BTreeMap;

use mesh_api::admin_api::RouteEntry;
use mesh_proto::actor::Actor;
use mesh_proto::grant::{DialScope, Permission};
use mesh_proto::name::{AgentName, AgentRef, NodeName};
use mesh_proto::principal::Principal;

use super::ProxyReporter;
use crate::router::stream::open::StreamPath;

/// The part of the proxy's state that a caller may see.
#[derive(Debug, Clone)]
pub enum View {
    Everything,
    /// The streams of this user, and the agents that the user may dial.
    Own(Actor),
}

impl View {
    pub(super) fn has_streams_of(&self, principal: &Principal) -> bool {
        match self {
            Self::Everything => true,
            Self::Own(user) => user.principal == *principal,
        }
    }
}

impl ProxyReporter {
    /// Returns the view of a principal. Only users query a proxy themselves; operators do so for the other kinds.
    pub(super) fn view_of(&self, actor: Actor) -> View {
        if matches!(actor.principal, Principal::User(_)) && !self.may(&actor, Permission::Read) {
            return View::Own(actor);
        }
        View::Everything
    }

    /// Whether the view includes an agent or a cluster. The answer does not depend on whether the agent exists.
    pub fn shows(&self, view: &View, agent: &AgentName) -> bool {
        let View::Own(user) = view else {
            return true;
        };
        let Ok(written) = agent.as_str().parse::<AgentRef>() else {
            return false;
        };
        let destination = self.router.access.resolve(&written);
        destination.is_some_and(|it| {
            self.settings
                .policy()
                .of(&user.principal, &user.attributes)
                .may_dial_any(it.scope(&written))
        })
    }

    /// Like [`Self::shows`], for an agent of this cluster.
    pub(super) fn shows_agent(&self, view: &View, agent: &NodeName) -> bool {
        match view {
            View::Everything => true,
            View::Own(user) => self
                .settings
                .policy()
                .of(&user.principal, &user.attributes)
                .may_dial_any(DialScope::Agent(agent)),
        }
    }

    /// Makes the connections of agents count only the streams in the view.
    pub fn limit_counts<'a>(
        &self,
        view: &View,
        holders: impl IntoIterator<Item = &'a mut RouteEntry>,
    ) {
        let View::Own(user) = view else { return };
        let mut own: BTreeMap<u64, usize> = BTreeMap::new();
        for (_, stream) in self.router.recorder.streams.pages().flatten() {
            if let StreamPath::Agent(connection) = &stream.path
                && stream.request.principal == user.principal
            {
                *own.entry(*connection).or_default() += 1;
            }
        }
        for connection in holders.into_iter().flat_map(|it| &mut it.sessions) {
            connection.streams = own.get(&connection.id).copied().unwrap_or_default();
        }
    }
}
