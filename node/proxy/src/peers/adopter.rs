//! Decides which entries of other proxies' deny lists this proxy adopts.
//!
//! | this proxy | adopts |
//! |---|---|
//! | has `proxy.adopt_denials` | the list of each peer |
//! | is a source | the entries that its followers have, and that it lacks |
//! | is a follower | the entries that its source has adopted, and relays to it |

use std::sync::Arc;

use mesh_core::config::snapshot::SnapshotReport;
use mesh_core::config::{DenyList, ProxySpec};
use mesh_proto::name::NodeName;
use mesh_proto::sorted::SortedMap;

use crate::context::settings::{PeerLists, ProxySettings};
use crate::directory::peer_links::{PeerDenyList, PeerLink};

/// Puts the entries of the connected peers in force. A proxy has one, and calls it after each change on either side.
#[derive(Default)]
pub(super) struct Adopter {
    /// At a source, its connected followers.
    followers: SortedMap<NodeName, FollowerEntries>,
}

/// The entries that a follower has besides those of its source.
///
/// The list of a follower includes that of its source. When the source removes an entry, the follower's last list still
/// has it, and a follower that has just died never sends another. The difference is therefore taken only when the
/// follower reports a change, which it does for each snapshot.
struct FollowerEntries {
    list: Arc<DenyList>,
    report: Arc<SnapshotReport>,
    further: Arc<DenyList>,
}

impl Adopter {
    /// `lists` has the deny list of each of the `links`.
    pub(super) fn adopt(
        &mut self,
        settings: &ProxySettings,
        links: &[Arc<PeerLink>],
        lists: &[PeerDenyList],
    ) {
        let config = settings.config();
        let mut before = std::mem::take(&mut self.followers);
        let mut connected = PeerLists::new();
        for (link, list) in links.iter().zip(lists) {
            let Some(list) = list.clone().complete() else {
                continue;
            };
            let name = link.name.clone();
            if config.serve_config.is_none() {
                connected.insert(name, list);
                continue;
            }
            match link.snapshot_report() {
                // It is still unknown whether the peer follows this proxy.
                None => {}
                Some(report) if report.source.as_ref() == Some(&config.common.name) => {
                    let entries = before
                        .remove(&name)
                        .filter(|entries| entries.are_from(&list, &report))
                        .unwrap_or_else(|| FollowerEntries::new(list, report, &config.deny));
                    connected.insert(name.clone(), entries.further.clone());
                    self.followers.insert(name, entries);
                }
                Some(_) if config.adopt_denials => drop(connected.insert(name, list)),
                Some(_) => drop(connected.insert(name, Arc::default())),
            }
        }
        let relayed = relayed_by_source(&config, links)
            .unwrap_or_else(|| settings.adoption.denials.now().relayed().clone());
        settings.adopt(&connected, relayed);
    }
}

impl FollowerEntries {
    fn new(list: Arc<DenyList>, report: Arc<SnapshotReport>, of_source: &DenyList) -> Self {
        let further = DenyList {
            file: None,
            entries: list
                .entries
                .difference(&of_source.entries)
                .cloned()
                .collect(),
        };
        Self {
            list,
            report,
            further: Arc::new(further),
        }
    }

    fn are_from(&self, list: &Arc<DenyList>, report: &Arc<SnapshotReport>) -> bool {
        Arc::ptr_eq(&self.list, list) && Arc::ptr_eq(&self.report, report)
    }
}

/// Returns `None` while a follower must keep the entries that it has, because its source offers no snapshot. A source
/// that starts has not met all its followers yet.
fn relayed_by_source(config: &ProxySpec, links: &[Arc<PeerLink>]) -> Option<Arc<DenyList>> {
    let Some(source) = &config.follow else {
        return Some(Arc::default());
    };
    let link = links.iter().find(|link| link.name == *source)?;
    // The entries precede the offer on the control stream.
    let is_offered = link.snapshot_report()?.is_offer_of(source);
    is_offered.then(|| link.relayed_denials())
}
