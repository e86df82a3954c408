//! A user's connection to a proxy.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use certs::Credentials;
use mesh_link::connect::{self, OutgoingConnection, Remote};
use mesh_link::connections::TrackedConnection;
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Answer, Refused};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::event::MoveReason;
use super::resume::LastTickets;

/// A connection counts as alive if the proxy has answered within this time.
const FRESH_FOR: Duration = Duration::from_secs(2);

/// Whether a proxy reaches other nodes, as it has announced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProxyReach {
    /// It has not announced isolation.
    Connected,
    /// None of its peers and agents responds.
    Isolated,
    /// It is isolated, and a round of attempts has found no better proxy.
    WithoutAlternative,
}

impl ProxyReach {
    pub(super) fn is_isolated(self) -> bool {
        self != Self::Connected
    }
}

/// A connection whose handshake is complete. It has its own endpoint.
#[derive(Debug)]
pub(super) struct UserConnection {
    pub(super) quic: TrackedConnection,
    pub(super) proxy: NodeName,
    pub(super) remote: SocketAddr,
    /// Whether the proxy will announce on the control stream that it is about to leave. One that is leaving already
    /// refuses that stream. It is set when the proxy has accepted the user.
    announces_leaving: OnceLock<bool>,
    pub(super) outgoing: OutgoingConnection,
    pub(super) candidate: Remote,
    /// It was selected for its round trip, so that a replacement must not be far.
    pub(super) is_selected_as_near: bool,
    /// The credentials of the handshake.
    pub(super) credentials: Arc<Credentials>,
    reach: watch::Sender<ProxyReach>,
    leave: watch::Sender<Option<MoveReason>>,
    answered_at: Mutex<Instant>,
    /// The proxies through which a stream could not resume, while it wants to try another one.
    pub(super) unable_to_resume: watch::Sender<Vec<NodeName>>,
    pub(super) last_tickets: LastTickets,
}

impl UserConnection {
    pub(super) fn new(
        outgoing: OutgoingConnection,
        candidate: Remote,
        proxy: NodeName,
        credentials: Arc<Credentials>,
        is_selected_as_near: bool,
    ) -> Self {
        Self {
            remote: outgoing.connection.remote_address(),
            quic: TrackedConnection::new(outgoing.connection.clone()),
            proxy,
            announces_leaving: OnceLock::new(),
            credentials,
            reach: watch::Sender::new(ProxyReach::Connected),
            outgoing,
            candidate,
            is_selected_as_near,
            leave: watch::Sender::new(None),
            answered_at: Mutex::new(Instant::now()),
            unable_to_resume: watch::Sender::default(),
            last_tickets: LastTickets::default(),
        }
    }

    /// Records the answer on the control stream.
    pub(super) fn mark_accepted(&self, answer: &Answer) {
        let _ = self
            .announces_leaving
            .set(matches!(answer, Answer::Opened(_)));
        self.set_isolated(
            matches!(answer, Answer::Opened(opened) if opened.is_by_isolated_proxy()),
        );
        self.mark_answered();
    }

    pub(super) fn is_accepted(&self) -> bool {
        self.announces_leaving.get().is_some()
    }

    /// Records that the proxy has answered.
    pub(super) fn mark_answered(&self) {
        *self.answered_at.lock() = Instant::now();
    }

    pub(super) fn since_answer(&self) -> Duration {
        self.answered_at.lock().elapsed()
    }

    /// Records a refusal, and leaves the proxy if it is about to leave. Returns whether it is.
    pub(super) fn handle_refusal(&self, refused: &Refused) -> bool {
        self.mark_answered();
        // If the agent is about to leave, another proxy cannot help.
        let proxy_leaves = refused.reason == Reason::Draining
            && (refused.is_by_leaving_proxy() || self.announces_leaving.get() == Some(&false));
        if proxy_leaves {
            self.leave(MoveReason::Draining);
        }
        proxy_leaves
    }

    /// Returns whether the proxy has answered recently and the connection is not to be replaced. A draining proxy
    /// closes the connection as soon as it has no streams.
    pub(super) fn is_fresh(&self) -> bool {
        self.leave.borrow().is_none()
            && !self.is_isolated()
            && !self.quic.is_silent()
            && self.since_answer() < FRESH_FOR
    }

    pub(super) fn is_isolated(&self) -> bool {
        self.reach.borrow().is_isolated()
    }

    /// Records an announcement of the proxy.
    pub(super) fn set_isolated(&self, is_isolated: bool) {
        self.reach.send_replace(if is_isolated {
            ProxyReach::Isolated
        } else {
            ProxyReach::Connected
        });
    }

    /// Records that no proxy is better than this isolated one.
    pub(super) fn mark_without_alternative(&self) {
        self.reach.send_modify(|reach| {
            if reach.is_isolated() {
                *reach = ProxyReach::WithoutAlternative;
            }
        });
    }

    /// Completes when the proxy's reach satisfies `condition`.
    pub(super) async fn wait_for_reach(&self, condition: impl Fn(ProxyReach) -> bool) {
        // Cannot fail: `self` owns the sender.
        let _ = self
            .reach
            .subscribe()
            .wait_for(|reach| condition(*reach))
            .await;
    }

    /// Requests that the connection is replaced for new streams. Only the first reason counts.
    pub(super) fn leave(&self, why: MoveReason) {
        self.leave.send_if_modified(|requested| {
            let first = requested.is_none();
            requested.get_or_insert(why);
            first
        });
    }

    /// Completes when the replacement of the connection was requested.
    pub(super) async fn leave_requested(&self) -> MoveReason {
        let mut requested = self.leave.subscribe();
        loop {
            if let Some(why) = *requested.borrow_and_update() {
                return why;
            }
            // `self` keeps the sender alive.
            let _ = requested.changed().await;
        }
    }

    /// Closes the connection, and waits until the proxy is notified. If the client `exits`, agents keep none of its streams.
    pub(super) async fn close(&self, exits: bool) {
        if exits {
            self.quic
                .close(CloseCode::Exited.code().into(), b"the client has ended");
        }
        connect::close(&self.outgoing.endpoint, CloseCode::Done, "no longer needed").await;
    }
}
