//! Decides which entries of other proxies' deny lists this proxy *adopts*, that is, enforces in addition to its own.
//!
//! One proxy that lacks an entry admits the revoked certificate to the whole cluster, so proxies send each other their
//! lists. [`super::comparison`] calls [`adopt`] after each change. The result depends on whether this proxy is a
//! *source*, which shares its config, or a *follower*, which copies that config (see [`super::snapshots`]):
//!
//! | this proxy | adopts |
//! |---|---|
//! | has `proxy.adopt_denials` | the list of each peer |
//! | is a source (`proxy.serve_config`) | the entries that its followers have besides its own |
//! | is a follower (`proxy.follow`) | the entries that its source has adopted from other proxies |
//!
//! A *snapshot* is one version of the shared config, and includes the source's deny list.
//!
//! # Relayed entries
//!
//! A source cannot simply adopt a follower's whole deny list. Suppose that an operator removes entry X at the source. A
//! follower with the previous snapshot still lists X, and would bring it back. Source and follower therefore *relay*
//! entries to each other, in a second list:
//!
//! - The follower relays its own entries, without those from the snapshot.
//! - The source relays the entries that it has adopted, without those that it has only from this follower.
//!
//! # Snapshot reports
//!
//! A proxy learns the role of a peer from that peer's *snapshot report*. A follower's report names its source. A
//! source's report names the source itself, and shows whether it *offers* a snapshot for its followers to fetch.

use std::sync::Arc;

use mesh_config::{DenyList, ProxySpec};
use mesh_link::denied::AdoptedList;
use mesh_proto::name::NodeName;

use super::Peers;
use crate::context::settings::{PeerLists, ProxySettings};
use crate::directory::peer_links::{PeerDenyList, PeerLink};

/// Puts the entries of the connected peers in force. `lists` has the deny list of each of the `links`. A peer whose
/// list is not complete, or for which [`from_peer`] returns `None`, keeps the entries that were adopted from it before.
pub(super) fn adopt(settings: &ProxySettings, links: &[Arc<PeerLink>], lists: &[PeerDenyList]) {
    debug_assert_eq!(links.len(), lists.len());

    let config = settings.config();

    // Call `from_source` before the loop. At a follower that has become the source, it drops the former source's
    // entries once all followers report the new source. The loop runs later, so it sees those reports too, and adopts
    // the followers' entries in the same update.
    let before = settings.adoption.denials.now().of_source().clone();
    let from_source = from_source(&config, links, &before).unwrap_or(before);

    let mut connected = PeerLists::new();
    for (link, list) in links.iter().zip(lists) {
        let adopted = list
            .clone()
            .complete()
            .and_then(|list| from_peer(&config, link, list));
        connected.extend(adopted.map(|adopted| (link.name.clone(), adopted)));
    }
    settings.adopt(&connected, from_source);
}

/// Returns the entries to adopt from a peer whose deny list is `list`. Returns `None` while this proxy is a source and
/// does not know yet whether the peer follows it.
fn from_peer(config: &ProxySpec, link: &PeerLink, list: Arc<DenyList>) -> Option<AdoptedList> {
    // The peer follows this proxy if its report names this proxy as the source.
    let is_source = config.serve_config.is_some();
    if is_source && link.snapshot_report()?.source.as_ref() == Some(&config.common.name) {
        return Some(from_follower(config, link, &list));
    }
    // Any other peer. If this proxy is a source, it may relay these entries to its followers.
    Some(AdoptedList {
        list: if config.adopt_denials {
            list
        } else {
            Arc::default()
        },
        may_relay: true,
    })
}

/// Returns the entries that a source adopts from a follower: those that the follower relays and the source lacks.
///
/// A follower of version 0.5.0 relays nothing, so its whole deny `list` is used. That list may have entries that the
/// source has removed since, so the source does not relay them.
pub(super) fn from_follower(config: &ProxySpec, link: &PeerLink, list: &DenyList) -> AdoptedList {
    let relayed = link.relayed_denials();
    let entries = &relayed.as_deref().unwrap_or(list).entries;
    let additional = DenyList {
        file: None,
        entries: entries.difference(&config.deny.entries).cloned().collect(),
    };
    AdoptedList {
        list: Arc::new(additional),
        may_relay: relayed.is_some(),
    }
}

/// Returns the entries to adopt from this proxy's source: those that it has relayed, or an empty list without a source.
///
/// Returns `None` if the entries that were adopted `before` must stay in force. That is the case:
///
/// - at a follower, while its source offers no snapshot, because a starting source has not met all followers yet;
/// - at a follower that has become the source, while a peer still follows another source.
fn from_source(
    config: &ProxySpec,
    links: &[Arc<PeerLink>],
    before: &DenyList,
) -> Option<Arc<DenyList>> {
    let Some(source) = &config.follow else {
        // This proxy follows no source, so it drops the entries, unless it is a new source and a peer still follows the
        // former one.
        let follows_another = |link: &Arc<PeerLink>| {
            let source = link
                .snapshot_report()
                .and_then(|report| report.source.clone());
            // A peer that names itself is a source, and one that names this proxy already follows it.
            source.is_some_and(|source| source != link.name && source != config.common.name)
        };
        let awaits_followers = config.serve_config.is_some() && links.iter().any(follows_another);
        return (!awaits_followers).then(Arc::default);
    };

    // The entries are also kept while the source is not connected, or its report or deny list is still arriving.
    let link = links.iter().find(|link| link.name == *source)?;

    // The relayed entries precede the offer of a snapshot on the control stream, so they have arrived if the offer has.
    if !link.snapshot_report()?.is_offer_of(source) {
        return None;
    }

    let mut relayed = link.relayed_denials().unwrap_or_default();

    // A source stops relaying an entry when it adds that entry to its own deny list, but the snapshot with that list
    // arrives later. Keep the entry meanwhile.
    let listed = link.deny_list().complete()?;
    for entry in before.entries.iter().filter(|entry| listed.includes(entry)) {
        Arc::make_mut(&mut relayed).entries.insert(entry.clone());
    }
    Some(relayed)
}

impl Peers {
    /// Returns the entries to relay to a peer, or `None` if this proxy is neither a source nor a follower of that peer.
    /// A source relays to each peer, because it does not know yet whether a new one follows it.
    pub(super) fn entries_to_relay(&self, peer: &NodeName) -> Option<DenyList> {
        let config = self.settings.config();
        if config.serve_config.is_some() {
            // The entries that this source has adopted from all other peers.
            return Some(self.settings.adoption.denials.now().to_relay(peer));
        }
        // The entries of this follower, without those that came in a snapshot.
        (config.follow.as_ref() == Some(peer)).then(|| self.settings.denials.without_inherited())
    }
}
