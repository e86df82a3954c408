//! Closes connections that are no longer trusted: those of a removed cluster, or of an identity that is denied
//! now.

use std::sync::Arc;

use mesh_link::quic::Connection;
use mesh_link::trust::Side;
use mesh_proto::close::CloseCode;
use mesh_proto::name::AgentName;
use mesh_proto::wire::Profile;

use crate::context::lifecycle::Lifecycle;
use crate::context::settings::ProxySettings;
use crate::directory::agent_connection::{AgentConnection, AgentConnections};
use crate::directory::peer_links::{PeerLink, PeerLinks};
use crate::log_target;

/// Closes the connections of other clusters that are no longer trusted, after each change of trust.
pub(crate) async fn enforce_trust(
    settings: Arc<ProxySettings>,
    connections: Arc<AgentConnections>,
) {
    let mut changes = settings.trust.changes();
    loop {
        changes.changed().await;
        for connection in connections.all() {
            let Some(cluster) = connection.agent.cluster() else {
                continue;
            };
            let verified = settings
                .trust
                .verify(&cluster, &connection.quic, Side::Client);
            if let Err(why) = verified {
                connection.distrust(&why);
            }
        }
    }
}

/// Closes the connections of denied agents and peers after each change of the config. The
/// tasks of users' connections do the same for users.
pub(crate) async fn enforce_denials(
    settings: Arc<ProxySettings>,
    connections: Arc<AgentConnections>,
    links: Arc<PeerLinks>,
) {
    let mut changes = settings.changes();
    loop {
        changes.changed().await;
        for connection in connections.all() {
            // Each check may parse a certificate.
            tokio::task::coop::consume_budget().await;
            check_connection(&settings, &connection);
        }
        // Oldest first, because the end of a connection puts the previous one back into use.
        for link in links.including_superfluous() {
            check_link(&settings, &link);
        }
    }
}

/// Records a new connection of an agent's process on its earlier ones. Ends them if its certificate is denied.
pub(crate) fn record_agent_successor(
    settings: &ProxySettings,
    connections: &AgentConnections,
    agent: &AgentName,
    instance: [u8; 16],
    successor: &Connection,
) {
    for connection in connections.of(agent) {
        if connection.instance == instance {
            connection.quic.record_successor(successor);
            check_connection(settings, &connection);
        }
    }
}

/// Like [`record_agent_successor`], for the peer that has sent `profile` in its hello.
pub(crate) fn record_peer_successor(
    settings: &ProxySettings,
    links: &PeerLinks,
    profile: &Profile,
    successor: &Connection,
) {
    for link in links.of(&profile.name) {
        if link.epoch == profile.epoch {
            link.connection.record_successor(successor);
            check_link(settings, &link);
        }
    }
}

fn check_connection(settings: &ProxySettings, connection: &AgentConnection) {
    if let Err(why) = settings.check_with_successor(&connection.quic) {
        connection.distrust(&why);
    }
}

fn check_link(settings: &ProxySettings, link: &PeerLink) {
    if let Err(why) = settings.check_with_successor(&link.connection) {
        close_denied(&link.connection, &why);
    }
}

/// Closes a connection to a node or user of this cluster if its identity or certificate is denied.
pub(crate) fn enforce_denial(settings: &ProxySettings, connection: &Connection) {
    if let Err(why) = settings.check_connection(connection) {
        close_denied(connection, &why);
    }
}

/// Waits until a starting proxy has the deny lists and the shared config of its peers. Closes the connection if they
/// deny it, or if the proxy admits no one.
pub(crate) async fn await_admission(
    settings: &ProxySettings,
    lifecycle: &Lifecycle,
    connection: &Connection,
) {
    let started = async {
        settings.has_peer_denials.cancelled().await;
        lifecycle.started_up().await;
    };
    tokio::select! {
        biased;
        _ = connection.closed() => return,
        () = started => {}
    }
    match lifecycle.closure() {
        Some(why) => connection.close(
            CloseCode::Overloaded.code().into(),
            why.to_string().as_bytes(),
        ),
        None => enforce_denial(settings, connection),
    }
}

fn close_denied(connection: &Connection, why: &str) {
    tracing::warn!(target: log_target::PROXY, remote = %connection.remote_address(), why, "closed the connection of a denied identity");
    connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
}
