//! Detects peers whose deny lists differ from that of this proxy for longer than a change needs to reach all proxies.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::admin_api::{DENY_LISTS_DIFFER, Problem};
use mesh_core::observe::problems::listed;
use mesh_proto::name::NodeName;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::links::PeerLinks;
use super::settings::ProxySettings;

/// How long lists may differ before that is a problem.
const TOLERANCE: Duration = Duration::from_secs(60);

/// The connected peers with another deny list.
#[derive(Debug, Default)]
pub(super) struct DenyComparison {
    /// By name, so that the replacement of a connection does not restart the time.
    differs_since: Mutex<BTreeMap<NodeName, Instant>>,
}

impl DenyComparison {
    /// Compares the digests after each change on either side. Never completes.
    pub(super) async fn run(self: Arc<Self>, settings: Arc<ProxySettings>, links: Arc<PeerLinks>) {
        let (mut own_changes, mut peer_changes) = (settings.changes(), links.changes());
        loop {
            self.compare(&settings, &links);
            tokio::select! {
                biased;
                () = own_changes.changed() => {}
                () = peer_changes.changed() => {}
            }
        }
    }

    pub(super) fn problem(&self) -> Option<Problem> {
        let differs_since = self.differs_since.lock();
        let lasting = differs_since
            .iter()
            .filter(|(_, since)| since.elapsed() >= TOLERANCE);
        let peers = listed(&lasting.map(|(peer, _)| peer).collect::<Vec<_>>())?;
        Some(Problem::named(
            DENY_LISTS_DIFFER,
            format!(
                "the deny list of this proxy has differed for over a minute from that of {peers}"
            ),
            "put the same entries into the file that tls.deny names at every proxy, \
             because one proxy without an entry admits that certificate to the whole cluster; \
             `mesh status` at each proxy shows whether it has rejected its file"
                .into(),
        ))
    }

    fn compare(&self, settings: &ProxySettings, links: &PeerLinks) {
        let (own, mut peers) = (settings.deny_digest(), links.all());
        peers.retain(|link| link.deny_digest().is_some_and(|digest| digest != own));
        let mut differs_since = self.differs_since.lock();
        let before = std::mem::take(&mut *differs_since);
        for link in peers {
            let since = before.get(&link.name).copied();
            differs_since.insert(link.name.clone(), since.unwrap_or_else(Instant::now));
        }
    }
}
