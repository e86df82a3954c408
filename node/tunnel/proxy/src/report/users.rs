//! Finds the groups of a connected user, which only the user's certificate has.

use mesh_link::quic::identity;
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use serde::{Deserialize, Serialize};

use super::whole_mesh::{Query, Reader};
use super::{ProxyReporter, View};
use crate::clients::administer::Caller;

/// The certificate of a user's connection. The newest one is the greatest.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct ConnectedUser {
    /// In Unix seconds.
    not_before: i64,
    /// As [`Actor::to_list`] writes it.
    actor: String,
}

impl ProxyReporter {
    /// Gives a user without groups those of the newest certificate with which that user is connected to any proxy.
    /// `caller` must have the right `read`.
    pub async fn add_connected_groups(&self, caller: &Caller, actor: &mut Actor) {
        let Principal::User(name) = &actor.principal else {
            return;
        };
        if actor.attributes != *UserAttributes::NONE {
            return;
        }
        let mut newest = self.connected_user(name);
        let reader = Reader {
            caller,
            view: &View::Everything,
        };
        let merge = |_: &str, found: Option<ConnectedUser>| newest = newest.take().max(found);
        Box::pin(self.gather(reader, Query::User(name.clone()), merge)).await;
        if let Some(found) = newest.and_then(|it| Actor::from_list(&it.actor).ok()) {
            actor.attributes = found.attributes;
        }
    }

    pub(super) fn connected_user(&self, name: &NodeName) -> Option<ConnectedUser> {
        let connections = self.users.lock().get(name).to_vec();
        let now = self.env.clock.unix_time();
        let found = connections.iter().filter_map(|connection| {
            let leaf = identity::inspect(connection).filter(|it| it.not_after >= now)?;
            Some(ConnectedUser {
                not_before: leaf.not_before,
                actor: identity::user(name.clone(), &identity::certificate(connection)?).to_list(),
            })
        });
        found.max()
    }
}
