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
///
/// The connections that a denied one has replaced are closed too: they belong to the same process, with its earlier
/// certificates.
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
                for other in sessions.of(&session.agent) {
                    if other.id < session.id && other.instance == session.instance {
                        other.distrust(&why);
                    }
                }
            }
        }
        for link in links.including_superfluous() {
            if let Err(why) = settings.check_connection(&link.connection) {
                // Oldest first, because the end of a connection puts the previous one back into use.
                for other in links.of(&link.name) {
                    if other.epoch == link.epoch && other.since <= link.since {
                        close_denied(&other.connection, &why);
                    }
                }
            }
        }
    }
}

/// Closes a connection to a node or user of this cluster if its identity or certificate is denied.
pub(super) fn enforce_denial(settings: &ProxySettings, connection: &Connection) {
    if let Err(why) = settings.check_connection(connection) {
        close_denied(connection, &why);
    }
}

fn close_denied(connection: &Connection, why: &str) {
    tracing::warn!(remote = %connection.remote_address(), why, "closed the connection of a denied identity");
    connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
}
