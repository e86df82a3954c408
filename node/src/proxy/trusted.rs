//! Closes connections that are no longer trusted: those of a removed cluster, or of an identity that is denied
//! now.

use std::sync::Arc;

use mesh_proto::close::CloseCode;

use super::links::PeerLinks;
use super::session::Sessions;
use super::settings::ProxySettings;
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
        for session in sessions.all() {
            // Each check may parse a certificate.
            tokio::task::coop::consume_budget().await;
            if let Err(why) = settings.check_connection(&session.connection) {
                session.distrust(&why);
            }
        }
        for link in links.including_superfluous() {
            enforce_denial(&settings, &link.connection);
        }
    }
}

/// Closes a connection to a node or user of this cluster if its identity or certificate is denied.
pub(super) fn enforce_denial(settings: &ProxySettings, connection: &Connection) {
    if let Err(why) = settings.check_connection(connection) {
        tracing::warn!(remote = %connection.remote_address(), why, "closed the connection of a denied identity");
        connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
    }
}
