//! Follows the deny lists of the peers: adopts their entries, and reports lists that differ from that of this proxy.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::admin_api::{DENY_LISTS_DIFFER, Problem};
use mesh_core::config::{DenyEntry, ProxySpec};
use mesh_core::observe::problems::listed;
use mesh_io::changes::Changes;
use mesh_proto::name::NodeName;
use mesh_proto::sorted::SortedMap;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::context::settings::{PeerLists, ProxySettings};
use crate::directory::peer_links::{PeerDenyList, PeerLinks};

/// How long a change may take to reach all proxies before different lists are a problem.
const TOLERANCE: Duration = Duration::from_secs(60);

/// The result for one peer.
#[derive(Debug, Clone, Copy)]
struct Compared {
    differs_since: Option<Instant>,
    /// Since the peer has connected, it has had entries that this proxy does not enforce. This proxy has then missed a
    /// change, so that waiting does not help.
    has_missed_entries: bool,
}

/// Compares the deny lists of the connected peers.
#[derive(Debug, Default)]
pub(crate) struct DenyComparison {
    /// By name, so that the replacement of a connection does not restart the time.
    peers: Mutex<SortedMap<NodeName, Compared>>,
    /// Changes after each comparison.
    pub(crate) compared: Changes,
}

impl DenyComparison {
    /// Adopts and compares after each change on either side. Never completes.
    pub(crate) async fn run(self: Arc<Self>, settings: Arc<ProxySettings>, links: Arc<PeerLinks>) {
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

    /// Whether the list of this connected peer has arrived, and is in force if this proxy adopts it.
    pub(crate) fn has_compared(&self, peer: &NodeName) -> bool {
        self.peers.lock().contains_key(peer)
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let peers = self.peers.lock();
        let select = |is_selected: fn(&Compared) -> bool| {
            let selected = peers.iter().filter(|(_, it)| is_selected(it));
            listed(&selected.map(|(peer, _)| peer).collect::<Vec<_>>())
        };
        let lasting = select(|it| {
            it.differs_since
                .is_some_and(|since| since.elapsed() >= TOLERANCE)
        });
        let what = match lasting {
            Some(peers) => format!(
                "the deny list of this proxy has differed for over a minute from that of {peers}"
            ),
            None => {
                let peers = select(|it| it.has_missed_entries)?;
                format!("the deny list of this proxy lacks entries that are in that of {peers}")
            }
        };
        Some(Problem::named(
            DENY_LISTS_DIFFER,
            what,
            "put the same entries into the file that tls.deny names at every proxy, \
             because one proxy without an entry admits that certificate to the whole cluster; \
             `mesh status` at each proxy shows whether it has rejected its file"
                .into(),
        ))
    }

    fn compare(&self, settings: &ProxySettings, links: &PeerLinks) {
        let links = links.all();
        let lists: Vec<_> = links.iter().map(|link| link.deny_list()).collect();
        let complete: PeerLists = (links.iter().zip(&lists))
            .filter_map(|(link, list)| Some((link.name.clone(), list.clone().complete()?)))
            .collect();
        settings.adopt(&complete);

        let (config, own) = (settings.config(), settings.deny_digest());
        let (before, mut after) = (self.peers.lock().clone(), SortedMap::new());
        for (link, list) in links.iter().zip(&lists) {
            let before = before.get(&link.name).copied();
            if matches!(list, PeerDenyList::Announced) {
                after.extend(before.map(|before| (link.name.clone(), before)));
                continue;
            }
            let differs = link.deny_digest().is_some_and(|digest| digest != own);
            let since = before.and_then(|it| it.differs_since);
            let compared = Compared {
                differs_since: differs.then(|| since.unwrap_or_else(Instant::now)),
                has_missed_entries: differs
                    && before.is_none_or(|it| it.has_missed_entries)
                    && lacks_entries(&config, list),
            };
            after.insert(link.name.clone(), compared);
        }
        *self.peers.lock() = after;
        self.compared.notify();
    }
}

/// Whether a peer with another digest has entries that this proxy does not enforce.
fn lacks_entries(config: &ProxySpec, list: &PeerDenyList) -> bool {
    let is_adopted = |entry: &DenyEntry| config.adopt_denials && !entry.names_proxy();
    match list {
        PeerDenyList::Complete(list) => !list
            .entries
            .difference(&config.deny.entries)
            .all(is_adopted),
        // A digest shows which side lacks entries only if that side has none.
        PeerDenyList::NotSent | PeerDenyList::Announced => config.deny.entries.is_empty(),
    }
}
