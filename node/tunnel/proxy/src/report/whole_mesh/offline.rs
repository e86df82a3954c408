//! Copies the offline agents from each peer, once after the start. A proxy thus learns what happened while it was
//! stopped, and the list outlasts the replacement of all proxies, one after the other.
//!
//! Later, a proxy notices only that an agent has left a peer. It requests the reasons for its page, and for the
//! status of the mesh.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;

use super::{Query, Reader};
use crate::clients::administer::Caller;
use crate::directory::absent::{DISCONNECTS_MAX, Disconnects};
use crate::directory::peer_links::PeerLink;
use crate::peers::reads::ReadError;
use crate::report::{ProxyReporter, View};

/// The records in one answer. A shorter one is the last.
const PAGE_RECORDS: usize = 1_000;

/// The agents in one request for reasons. Their names fit into the opening of a stream.
const REASONS_MAX: usize = 500;

/// How long a report waits for the reasons. Shorter than a round of the page.
const REASONS_DEADLINE: Duration = Duration::from_secs(2);

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3600));

impl ProxyReporter {
    pub(super) fn offline_part(&self, after: Option<&NodeName>) -> Disconnects {
        self.directory.absent.export(after, PAGE_RECORDS)
    }

    pub(super) fn disconnects_part(&self, agents: Vec<NodeName>) -> Disconnects {
        let record = |agent: NodeName| {
            let end = self.directory.absent.last_disconnect(&agent)?;
            Some((agent, end))
        };
        agents.into_iter().filter_map(record).collect()
    }

    /// Requests from each peer why agents have left it. The next call repeats the requests that have failed.
    pub(in crate::report) async fn learn_reasons(&self) {
        let reader = Reader {
            caller: &Caller::Operator(String::new()),
            view: &View::Everything,
        };
        let learn = |(peer, agents): (NodeName, Vec<NodeName>)| async move {
            let link = self.links.best(&peer)?;
            let read = Query::Disconnects(agents).to_read(reader);
            let body = self.peer_reader.read_one(&link, read).await.ok()?;
            let records = serde_json::from_slice(&body).ok()?;
            self.directory.absent.explain(&peer, records);
            Some(())
        };
        let unexplained = self.directory.absent.unexplained(REASONS_MAX);
        let requests = join_all(unexplained.into_iter().map(learn));
        let _ = tokio::time::timeout(REASONS_DEADLINE, requests).await;
    }

    /// Never completes.
    pub(crate) async fn learn_offline_agents(self) {
        let mut changes = self.links.changes();
        let mut copied = BTreeSet::new();
        let mut backoff = RETRY_BACKOFF;
        loop {
            copied.retain(|peer| self.membership.state(peer).is_some());
            let mut has_failed = false;
            for link in self.links.all() {
                if copied.contains(&link.name) {
                    continue;
                }
                match self.copy_offline_agents(&link).await {
                    Ok(()) => {
                        copied.insert(link.name.clone());
                    }
                    Err(_) => has_failed = true,
                }
            }
            if has_failed {
                let _ = tokio::time::timeout(backoff.next_delay(), changes.changed()).await;
            } else {
                backoff.reset();
                changes.changed().await;
            }
        }
    }

    pub(super) async fn copy_offline_agents(&self, link: &PeerLink) -> Result<(), ReadError> {
        let (caller, view) = (&Caller::Operator(String::new()), &View::Everything);
        let mut after = None;
        for _ in 0..DISCONNECTS_MAX.div_ceil(PAGE_RECORDS) {
            let read = Query::Offline(after).to_read(Reader { caller, view });
            let body = self.peer_reader.read_one(link, read).await?;
            let mut page: Disconnects =
                serde_json::from_slice(&body).map_err(|_| ReadError::Invalid)?;
            after = page.keys().nth(PAGE_RECORDS - 1).cloned();
            page.retain(|agent, _| !self.directory.is_connected(&agent.into()));
            self.directory.absent.import(page);
            if after.is_none() {
                break;
            }
        }
        Ok(())
    }
}
