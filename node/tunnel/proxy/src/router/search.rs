//! Tries one hop after the other, until one leads to the agent or the deadline has passed.
//!
//! The list of hops can be outdated, and a connection can be [silent](mesh_proto::silence): still open, but not
//! answering. One failed hop therefore need not fail the dial. The order is:
//!
//! 1. the agent's live connections at this proxy, newest first. An older process comes first if it passes the health
//!    check of the dialled service, and the newest one does not;
//! 2. each peer that claims the agent, once;
//! 3. the connections here of processes that are about to leave;
//! 4. if none of these has the agent, the peers that report it in answer to a query.
//!
//! If a hop was silent, the search waits for one that is not, and starts again.
//!
//! - [`rounds`] holds the state of one search, and builds its error.
//! - [`successor`] finds out whether the process that held a resumable stream has ended.

mod rounds;
mod successor;

use std::sync::Arc;

use mesh_link::dial::EarlyBytes;
use mesh_proto::name::AgentName;
use tokio::time::Instant;

use self::rounds::Search;
use super::hop::find::HopFinder;
use super::hop::open::HopOpener;
use super::joining::JoinWait;
use super::stream::Stream;
use super::{DialRequest, JournalEntry, Refusal, SearchScope};
use crate::context::metrics::Path;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::log_target;

/// Connects a dial to its agent, through the first hop that leads there.
///
/// [`HopFinder`] lists the hops, and [`HopOpener`] tries one. The state of a single dial is in its [`Search`]. The
/// caller must have admitted the dial, because no permission is checked here.
#[derive(Debug)]
pub(super) struct Searcher {
    settings: Arc<ProxySettings>,
    directory: Arc<AgentDirectory>,
    join_wait: JoinWait,
    finder: Arc<HopFinder>,
    opener: Arc<HopOpener>,
}

impl Searcher {
    pub(super) fn new(
        settings: Arc<ProxySettings>,
        directory: Arc<AgentDirectory>,
        join_wait: JoinWait,
        finder: Arc<HopFinder>,
        opener: Arc<HopOpener>,
    ) -> Self {
        Self {
            settings,
            directory,
            join_wait,
            finder,
            opener,
        }
    }

    /// Tries the hops towards the agent or cluster `name`, in several rounds if necessary. It checks no permission.
    pub(super) async fn search(
        &self,
        name: &AgentName,
        request: &DialRequest,
        scope: SearchScope,
        early: &mut EarlyBytes<'_>,
    ) -> (Path, Result<Stream, Refusal>) {
        let mut search = Search::new(self, name, request, scope, early);
        // A proxy that has just started does not know the agents of its peers yet, and would report them as missing.
        if scope == SearchScope::Mesh && !request.extensions.is_probe && self.join_wait.is_joining()
        {
            tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), agent = %name, "still joining; waiting until the agent is known");
            let is_known = || self.directory.is_connected(name);
            Box::pin(self.join_wait.until_known(request.deadline, is_known)).await;
        }
        loop {
            match scope {
                SearchScope::Here => {
                    let hops = self.finder.hops(name, scope, Some(&request.target));
                    search.try_hops(hops).await;
                }
                SearchScope::Mesh => self.search_mesh(&mut search, name, request).await,
            }
            if !search.next_round().await {
                return search.end();
            }
        }
    }

    /// Tries the known hops, and then the peers that answer that they hold the agent.
    async fn search_mesh(
        &self,
        search: &mut Search<'_, '_>,
        name: &AgentName,
        request: &DialRequest,
    ) {
        let hops = self
            .finder
            .hops(name, SearchScope::Mesh, Some(&request.target));
        search.try_hops(hops).await;

        // A peer does not claim an agent that has just connected or is about to leave.
        while search.is_missing() {
            let started = Instant::now();
            let peers = self.finder.links.all().len();
            let found = self
                .finder
                .query_peers(name, &search.tried, search.until)
                .await;
            tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), agent = %name, holder = found.as_ref().map(|link| link.name.as_str()), "looked for a peer that holds the agent");
            if let Some(journal) = &request.journal {
                journal.record(JournalEntry::QueriedPeers {
                    peers: peers.saturating_sub(search.tried.len()),
                    took: started.elapsed(),
                    found: found.is_some(),
                });
            }
            let Some(found) = found else {
                break;
            };
            search.try_found_peer(found).await;
        }
    }
}
