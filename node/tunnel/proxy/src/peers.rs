//! The connections between the proxies of a cluster, which are each other's *peers*.
//!
//! A user may reach one proxy while the agent is connected to another. Each pair of proxies therefore keeps one QUIC
//! connection. It carries gossip about which proxies are alive, the routes that show which proxy holds which agent, and
//! forwarded dials. `start/tasks.rs` spawns [`Peers::run`], which connects to peers, and `listen/accept.rs` passes the
//! connections that peers have opened to [`Peers::serve`].
//!
//! # Terms
//!
//! | term | meaning |
//! |---|---|
//! | *member* | a proxy that gossip knows, whether or not it is connected to this one |
//! | *link* | a connection to a peer after both hellos: [`PeerLink`](crate::directory::peer_links::PeerLink) |
//! | *best* link | the one of several links to a peer that gets new streams |
//! | *superfluous* link | any other link to that peer |
//! | *start* | one lifetime of a proxy's process, identified by its epoch |
//!
//! [`mesh_proto::membership`] defines *profile*, *epoch*, *revision* and *superseded*, [`mesh_proto::silence`] defines
//! *silent*, and [`snapshots`] defines *source* and *follower*.
//!
//! # Files
//!
//! | file | contents |
//! |---|---|
//! | `maintain.rs` | connects to the configured peers and the members of the mesh |
//! | `source_connect.rs` | connects to the source of a follower, and to the followers of a source |
//! | `connect.rs` | connects to an address, exchanges hellos, and replaces the connection |
//! | `hello.rs` | the hellos at the start of a connection |
//! | `connection.rs` | the control stream, gossip and streams of an open connection |
//! | `updates.rs` | sends the changes of this proxy to a peer, and applies those of the peer |
//! | `reporters.rs` | reports the silence, health, distance and clones of this proxy's agents |
//! | `lists.rs` | sends and receives summaries of access rules, and the denied lines of version 0.6.0 |
//! | `comparison.rs` | detects peers with other access rules |
//! | `denials.rs` | merges the deny lists |
//! | `history.rs` | records the peers, host names and ports that this proxy has had |
//! | `snapshots.rs` | the config that a source shares with its followers |
//! | `join.rs` | delays readiness until this proxy knows the agents of its peers |
//! | `streams.rs` | the requests of a peer, one per stream |
//! | `reads.rs` | reads reports from all peers, and serves such reads |
//! | `commands.rs` | carries out the commands of an embedding program at all proxies |
//! | `routes.rs` | sends and receives routes |
//! | `epoch.rs` | handles reports of another start of this proxy |
//!
//! # One connection per pair
//!
//! The proxy with the lower name connects, and the other one only if no connection arrives within a second. If there
//! are two links, both proxies choose the best one without further messages. They prefer, in this order: the later
//! start of the peer, a link that is not silent, UDP over WebSocket, the link that the lower name has opened, and the
//! newer link. The superfluous link gets no new streams, and is closed when it is idle.
//!
//! The proxy that has opened a connection replaces it by opening a second one: to return from WebSocket to UDP, when
//! either proxy has a new certificate, and when the connection is silent.
//!
//! Gossip is sent in datagrams, which can be lost. A proxy therefore also sends changes of its own profile on the control
//! stream, and the end of a connection starts a suspicion at once.

pub(crate) mod commands;
pub(crate) mod comparison;
mod connect;
mod connection;
pub(crate) mod denials;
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
mod source_connect;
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
use crate::clients::check;
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;
use crate::log_target;
use crate::router::Router;
use crate::site_certificates::SiteCertificates;

/// Opens and serves the connections to peers.
///
/// All tasks of this module share one instance, and most files add methods to it. It only holds handles to parts of the
/// proxy; the open connections are registered in `links`.
///
/// A connection begins with the hellos: [`Self::greet`] on the side that has opened it, and [`Self::answer`] on the
/// other. Both sides then run [`Self::serve_link`] until the connection ends, and [`Self::close`] sends the reason.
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
    pub(super) certificates: Arc<dyn SiteCertificates>,
    pub(super) router: Arc<Router>,
    pub(super) transports: Arc<Transports>,
    pub(crate) commands: Arc<commands::Commands>,
    pub(super) reads: ReadServer,
}

impl Peers {
    /// Serves a connection that a peer has opened, from the hellos until its end.
    pub(super) async fn serve(self: &Arc<Self>, connection: Connection) {
        let timeout = self.settings.handshake_timeout();
        let hellos = tokio::time::timeout(timeout, self.answer(&connection))
            .await
            .unwrap_or(Err(PeerError::Timeout(timeout)));
        let error = match hellos {
            // `None` means that the peer has opened the connection, so this proxy never replaces it.
            Ok(hellos) => self.serve_link(hellos, None).await,
            // The other side only tests its path to this proxy. It has its answer, and closes the connection itself.
            Err(PeerError::CheckOnly) => return check::keep_open(&connection).await,
            Err(PeerError::DenialsOnly) => return check::keep_open_quietly(&connection).await,
            Err(error) => error.or_close_reason(&connection),
        };

        let remote = connection.remote_address();
        if error.is_normal_close() {
            tracing::debug!(target: log_target::PEERS, %remote, %error, "a peer disconnected");
        } else {
            tracing::warn!(target: log_target::PEERS, %remote, %error, "a peer's connection ended");
        }
        self.close(&connection, &error);
    }

    /// Closes the connection and sends the peer the reason. Does nothing if it is already closed.
    fn close(&self, connection: &Connection, error: &PeerError) {
        // `CloseCode::Superseded` means that this connection is not needed, which the peer does not log as a failure.
        // `lifecycle.cut` is cancelled when this proxy ends, and any remaining error is then reported as a drain.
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
