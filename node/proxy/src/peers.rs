//! Connections between the proxies of a cluster: one per pair. They carry gossip, routes and dials.
//!
//! | file | contents |
//! |---|---|
//! | `maintain.rs` | dials the configured peers and the members of the mesh |
//! | `source_dial.rs` | dials the source of a follower, and the followers of a source |
//! | `dial.rs` | connects to an address, exchanges hellos, and replaces the connection |
//! | `hello.rs` | the hellos at the start of a connection |
//! | `connection.rs` | the control stream, gossip and streams of an open connection |
//! | `updates.rs` | sends the changes of this proxy to a peer, and applies those of the peer |
//! | `reporters.rs` | what a peer must learn about the agents here |
//! | `lists.rs` | sends and receives deny lists and summaries of access rules |
//! | `comparison.rs` | detects peers that admit other clients |
//! | `adopter.rs` | decides which entries of the peers' deny lists this proxy enforces |
//! | `history.rs` | records the peers and the entrances that this proxy has had |
//! | `snapshots.rs` | the config that a source shares with its followers |
//! | `join.rs` | delays readiness until this proxy knows the agents of its peers |
//! | `streams.rs` | the requests of a peer, one per stream |
//! | `reads.rs` | reads reports from all peers, and serves such reads |
//! | `routes.rs` | sends and receives routes |
//! | `epoch.rs` | handles reports of another start of this proxy |
//!
//! The proxy with the lower name dials, and the other one only if no connection arrives within a second. If both have
//! dialled, the connection of the lower name is kept; the other one gets no new streams, and is closed when it is idle.
//! The dialer of a connection replaces it in the same way: to return to UDP, and when either proxy has a new certificate.
//!
//! Gossip is sent in datagrams, which can be lost. A proxy therefore also sends changes of its own profile on the control
//! stream, and the end of a connection starts a suspicion at once.

mod adopter;
pub(crate) mod comparison;
mod connection;
mod dial;
mod epoch;
mod hello;
pub(crate) mod history;
pub(crate) mod join;
mod lists;
mod maintain;
pub(crate) mod reads;
mod reporters;
mod routes;
pub(crate) mod snapshots;
mod source_dial;
mod streams;
mod updates;

use std::sync::Arc;

use mesh_link::connect::Transports;
use mesh_link::quic::Connection;
use mesh_proto::close::CloseCode;

use self::hello::PeerError;
use self::history::History;
pub(super) use self::maintain::peer_addresses;
use self::reads::ReadServer;
use self::snapshots::Snapshots;
use crate::acme::Acme;
use crate::clients::check;
use crate::clients::users::UserServer;
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;
use crate::router::Router;

const LOG_TARGET: &str = "node::proxy::peers";

/// Opens and serves the connections to peers.
#[derive(Debug)]
pub(super) struct Peers {
    pub(super) env: Arc<Environment>,
    pub(super) settings: Arc<ProxySettings>,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) directory: Arc<AgentDirectory>,
    pub(super) membership: Arc<SharedMembership>,
    pub(super) links: Arc<PeerLinks>,
    pub(super) history: Arc<History>,
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) acme: Arc<Acme>,
    pub(super) router: Arc<Router>,
    pub(super) transports: Arc<Transports>,
    pub(super) users: Arc<UserServer>,
    pub(super) reads: ReadServer,
}

impl Peers {
    /// Serves a connection that a peer has dialled.
    pub(super) async fn serve(self: &Arc<Self>, connection: Connection) {
        let timeout = self.settings.handshake_timeout();
        let hellos = tokio::time::timeout(timeout, self.answer(&connection))
            .await
            .unwrap_or(Err(PeerError::Timeout(timeout)));
        let error = match hellos {
            Ok(hellos) => self.serve_link(hellos, None).await,
            Err(PeerError::CheckOnly) => return check::keep_open(&connection).await,
            Err(error) => error.or_close_reason(&connection),
        };
        let remote = connection.remote_address();
        if error.is_normal_close() {
            tracing::debug!(target: LOG_TARGET, %remote, %error, "a peer disconnected");
        } else {
            tracing::warn!(target: LOG_TARGET, %remote, %error, "a peer's connection ended");
        }
        self.close(&connection, &error);
    }

    /// Closes the connection and sends the peer the reason. Does nothing if it is already closed.
    fn close(&self, connection: &Connection, error: &PeerError) {
        let code = if matches!(
            error,
            PeerError::Itself
                | PeerError::Superfluous
                | PeerError::Superseded
                | PeerError::OldEpoch
                | PeerError::Older { .. }
        ) {
            CloseCode::Superseded
        } else if matches!(error, PeerError::Denied(_)) {
            CloseCode::Untrusted
        } else if matches!(error, PeerError::Left) || self.lifecycle.cut.is_cancelled() {
            CloseCode::Draining
        } else {
            CloseCode::ProtocolError
        };
        connection.close(code.code().into(), error.to_string().as_bytes());
    }
}
