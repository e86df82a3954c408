//! Closes connections that are no longer trusted: those of a removed cluster, or of an identity that is denied
//! now.

use std::sync::Arc;

use certs::{Identity, Kind};
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;

use super::links::PeerLinks;
use super::session::Sessions;
use super::settings::ProxySettings;
use crate::denied;
use crate::quic::Connection;
use crate::trust::Side;

/// Closes the sessions of other clusters that are no longer trusted, after each change of trust.
pub(super) async fn enforce_trust(settings: Arc<ProxySettings>, sessions: Arc<Sessions>) {
    let mut changes = settings.trust.changes();
    loop {
        changes.changed().await;
        for session in sessions.all() {
            let Some(cluster) = session.agent.cluster() else {
                continue;
            };
            let verified = settings
                .trust
                .verify(&cluster, &session.connection, Side::Client);
            if let Err(why) = verified {
                session.distrust(&why);
            }
        }
    }
}

/// Closes the connections of denied agents and peers after each change of the config. The
/// tasks of users' connections do the same for users.
pub(super) async fn enforce_denials(
    settings: Arc<ProxySettings>,
    sessions: Arc<Sessions>,
    links: Arc<PeerLinks>,
) {
    let mut changes = settings.changes();
    loop {
        changes.changed().await;
        let config = settings.config();
        for session in sessions.all() {
            if let Err(why) = denied::check(&config.common, &session.identity) {
                session.distrust(&why);
            }
        }
        for link in links.including_superfluous() {
            enforce_denial(&settings, Kind::Proxy, &link.name, &link.connection);
        }
    }
}

/// Closes a connection to a node or user of this cluster if that identity is denied.
pub(super) fn enforce_denial(
    settings: &ProxySettings,
    kind: Kind,
    name: &NodeName,
    connection: &Connection,
) {
    let who = Identity {
        cluster: settings.cluster.clone(),
        kind,
        name: name.clone(),
    };
    if let Err(why) = denied::check(&settings.config().common, &who) {
        tracing::warn!(remote = %connection.remote_address(), why, "closed the connection of a denied identity");
        connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
    }
}
