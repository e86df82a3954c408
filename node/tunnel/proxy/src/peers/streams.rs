//! Serves the requests of a peer, one per stream.
//!
//! [`super::connection`] accepts each stream, and runs [`Peers::serve_stream`] in a task. The first frame selects the
//! request:
//!
//! | request | answer |
//! |---|---|
//! | `Dial` | the router connects it here, and never forwards it to another peer |
//! | `Routes`, `ClusterRoutes` | the agents or other clusters that are connected here: see [`super::routes`] |
//! | `Control` for denials | an exchange of deny lists |
//! | `Find` | whether an agent is connected here |
//! | `Acme` | this proxy's report about the certificates of sites, which can include private keys |
//! | `Read` | a report for the admin API ([`super::reads`]), the shared config ([`super::snapshots`]), or a [command](super::commands) |
//!
//! The peer forwards a dial for one of its clients. Dials and reads hold a token of the connection (`_in_use`), which
//! keeps a replaced connection open until they end.

use std::sync::Arc;

use mesh_link::quic::{RecvStream, SendStream, frames};
use mesh_proto::denials::Scope;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::acme::{AcmeQuery, PeerOpening};
use mesh_proto::wire::{Open, Opened};

use super::commands::Command;
use super::{Peers, snapshots};
use crate::directory::peer_links::PeerLink;
use crate::directory::route_tables::RouteKind;
use crate::router::{InboundStream, SearchScope};

impl Peers {
    /// Serves one stream of a peer.
    pub(super) async fn serve_stream(
        self: Arc<Self>,
        link: Arc<PeerLink>,
        send: SendStream,
        recv: RecvStream,
    ) {
        let who = format!("proxy:{}", link.name);
        // `inbound` is the stream, which still has to be accepted (`opened`) or refused.
        let Some((mut inbound, opening)) =
            InboundStream::accept_frame::<PeerOpening>(&self.router, who, send, recv).await
        else {
            return;
        };

        let open = match opening {
            PeerOpening::Common(open) => open,
            PeerOpening::Acme(query) => {
                return Box::pin(self.serve_acme(&link, inbound, &query)).await;
            }
            PeerOpening::Read(read) => {
                let _in_use = link.connection.streams.token();
                // `wants_keys` returns `None` unless the read requests the shared config.
                if let Some(wants_keys) = snapshots::wants_keys(&read) {
                    return Box::pin(self.snapshots.serve(&link.name, inbound, wants_keys)).await;
                }
                if let Some(command) = Command::of(&read) {
                    return Box::pin(self.commands.serve(inbound, &command)).await;
                }
                return Box::pin(self.serve_read(inbound, &read)).await;
            }
        };

        inbound.kind = open.dial_kind();
        match open {
            Open::Dial(dial) | Open::Flow(dial) | Open::Resume(_, dial) | Open::WithId(dial) => {
                let _in_use = link.connection.streams.token();
                // The peer has verified the principal's certificate or token. This proxy trusts the proxies of its
                // cluster for the identity and its groups, but checks the permission itself.
                let actor = dial.actor();
                inbound.dial(dial, actor, SearchScope::Here).await;
            }
            Open::Routes(routes) => {
                if let Some(halves) = inbound.opened().await {
                    self.serve_routes(&link, RouteKind::Agents, routes, halves)
                        .await;
                }
            }
            Open::ClusterRoutes(routes) => {
                if let Some(halves) = inbound.opened().await {
                    self.serve_routes(&link, RouteKind::Clusters, routes, halves)
                        .await;
                }
            }
            Open::Find(find) => {
                // The connections are in the order in which a dial tries them. An *instance* is one process of the
                // agent.
                let mut connections = self.directory.connections.reachable(&find.agent);
                connections.retain(|connection| {
                    find.instance()
                        .is_none_or(|wanted| connection.instance == wanted)
                });
                let mut opened = Opened::default();
                if find.checks_path() {
                    // Version 0.6.0 counts an answer as a check only with this flag.
                    opened = opened.with_checked_path();
                }

                // If the peer requests a check of the path, the agent counts only if its connection answers.
                let is_held = match connections.first() {
                    Some(connection) => !find.checks_path() || connection.quic.answers().await,
                    None => false,
                };
                if !is_held {
                    let message = format!(
                        "no agent `{0}` is connected to the proxy {1}",
                        find.agent, self.settings.name
                    );
                    inbound.refuse(Reason::NoAgent, &message).await;
                } else if let Some((mut send, _)) = inbound.opened_with(opened).await {
                    let _ = send.finish();
                }
            }
            Open::Admin(_) => {
                let what = "only users can send requests to the admin API, and not other proxies";
                inbound.refuse(Reason::Unsupported, what).await;
            }
            Open::Control(open) if open.is_for_denials() => {
                let _in_use = link.connection.streams.token();
                inbound.exchange_denials(Scope::All).await;
            }
            Open::Control(_) => {
                let what = "this connection has a control stream already";
                inbound.refuse(Reason::Unsupported, what).await;
            }
        }
    }

    /// Answers a peer's query about the certificates that this proxy orders by ACME.
    async fn serve_acme(&self, link: &PeerLink, inbound: InboundStream<'_>, query: &AcmeQuery) {
        let now = || self.env.clock.unix_time();
        let Some(report) = self.certificates.answer_peer(&link.name, query, &now).await else {
            let what = "this proxy does not set proxy.share_acme_keys";
            return inbound.refuse(Reason::NotAllowed, what).await;
        };

        // Encode without `env.hooks`, because the hook `on_frame` must not see private keys.
        let Ok(bytes) = frames::encode(&report) else {
            return inbound
                .refuse(Reason::Internal, "the report is too large")
                .await;
        };
        if let Some((mut send, _recv)) = inbound.opened().await
            && send.write_all(&bytes).await.is_ok()
        {
            let _ = send.finish();
        }
    }
}
