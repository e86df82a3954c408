//! Keeps the adopted entries of other proxies' deny lists in memory, also while these proxies are down.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::DenyList;
use mesh_config::api::admin_api::DenyMatches;
use mesh_io::live::Live;
use mesh_link::denied::{AdoptedDenials, AdoptedList};
use mesh_proto::name::NodeName;
use mesh_proto::wire::MEMBERS_MAX;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a rejected certificate is remembered; longer than `mesh certs deny` needs to reach all proxies.
const REJECTED_AGE_MAX: Duration = Duration::from_secs(60);

/// The deny lists of peers, by their names.
pub(crate) type PeerLists = BTreeMap<NodeName, AdoptedList>;

/// The adopted entries of a proxy. They are not part of its config, so that it never stores them, and never
/// sends them as its own.
#[derive(Debug)]
pub(crate) struct Adoption {
    pub(crate) denials: Live<AdoptedDenials>,
    /// Cancelled when a starting proxy no longer waits for the lists of its peers.
    learned: CancellationToken,
    /// The certificates of the connections that adopted entries have closed, oldest first.
    rejected: Mutex<VecDeque<(Instant, CertificateDer<'static>)>>,
}

impl Adoption {
    pub(super) fn new(is_enabled: bool) -> Self {
        let adoption = Self {
            denials: Live::new(AdoptedDenials::default()),
            learned: CancellationToken::new(),
            rejected: Mutex::default(),
        };
        if !is_enabled {
            adoption.set_learned();
        }
        adoption
    }

    /// Completes when a starting proxy has the lists of its peers, or has waited `proxy.join_deadline` for them. Agents
    /// and clients with a certificate wait for it, because not all arrive through a load balancer that checks `/readyz`.
    pub(crate) async fn learned(&self) {
        self.learned.cancelled().await;
    }

    pub(crate) fn is_learned(&self) -> bool {
        self.learned.is_cancelled()
    }

    pub(crate) fn set_learned(&self) {
        self.learned.cancel();
    }

    /// Replaces the lists of the `connected` peers, or forgets all lists for `None`. Also replaces the entries that a
    /// follower has `from_source`. Returns whether the adopted entries have changed. Only one task may call it.
    pub(super) fn update(&self, connected: Option<&PeerLists>, from_source: Arc<DenyList>) -> bool {
        let before = self.denials.now();
        let mut lists = PeerLists::new();
        if let Some(connected) = connected {
            let absent = before
                .by_peer()
                .iter()
                .filter(|(peer, _)| !connected.contains_key(*peer));
            let all = connected.iter().chain(absent);
            let all = all
                .filter(|(_, adopted)| !adopted.list.entries.is_empty())
                .take(MEMBERS_MAX);
            lists.extend(all.map(|(peer, list)| (peer.clone(), list.clone())));
        }
        let mut pairs = lists.iter().zip(before.by_peer());
        if lists.len() == before.by_peer().len()
            && pairs.all(|(new, old)| new.0 == old.0 && is_same(new.1, old.1))
            && is_same_list(&from_source, before.of_source())
        {
            return false;
        }
        let after = AdoptedDenials::new(lists, from_source);
        let (old, new) = (&before.merged().entries, &after.merged().entries);
        let (added, removed) = (new.difference(old).count(), old.difference(new).count());
        let is_changed = added + removed > 0;
        if is_changed {
            let peers = after.by_peer().keys().map(NodeName::as_str);
            let peers = peers.collect::<Vec<_>>().join(", ");
            tracing::info!(target: "audit", who = "peers", action = "adopt-denials", added, removed, peers, "the entries adopted from the deny lists of peers have changed");
        }
        self.denials.replace(after);
        is_changed
    }

    pub(super) fn record_rejected(&self, certificate: CertificateDer<'static>) {
        let mut rejected = self.rejected.lock();
        rejected.retain(|(at, other)| at.elapsed() < REJECTED_AGE_MAX && *other != certificate);
        if rejected.len() == DenyMatches::CONNECTED_MAX {
            rejected.pop_front();
        }
        rejected.push_back((Instant::now(), certificate));
    }

    /// Returns the recently rejected certificates. An entry of `mesh certs deny` closes their connections here before
    /// the command queries what it matches.
    pub(crate) fn rejected(&self) -> Vec<CertificateDer<'static>> {
        let rejected = self.rejected.lock();
        let recent = rejected
            .iter()
            .filter(|(at, _)| at.elapsed() < REJECTED_AGE_MAX);
        recent.map(|(_, certificate)| certificate.clone()).collect()
    }
}

fn is_same(one: &AdoptedList, other: &AdoptedList) -> bool {
    one.may_relay == other.may_relay && is_same_list(&one.list, &other.list)
}

fn is_same_list(one: &Arc<DenyList>, other: &Arc<DenyList>) -> bool {
    Arc::ptr_eq(one, other) || one.entries == other.entries
}
