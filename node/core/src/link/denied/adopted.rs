//! The entries that a proxy enforces for its peers. They never apply to a proxy, so that a stolen one cannot split the
//! mesh.

use std::sync::Arc;

use certs::{Identity, Kind};
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::sorted::SortedMap;
use rustls_pki_types::CertificateDer;

use crate::config::DenyList;

/// The entries of other proxies' deny lists that are in force at this one.
///
/// They have two origins. A source, or a proxy with `proxy.adopt_denials`, takes them from the lists of its peers. A
/// follower also gets those that its source has adopted, which are *relayed*. Only a source relays entries, and never
/// to the peer that they came from. An entry therefore cannot circulate: it ends when the last list that has it drops it.
#[derive(Debug, Default)]
pub struct AdoptedDenials {
    /// The last complete deny list of each peer.
    by_peer: SortedMap<NodeName, Arc<DenyList>>,
    /// What the source of this follower has relayed.
    relayed: Arc<DenyList>,
    /// The entries of all of them, so that a check does not take longer with more peers.
    merged: DenyList,
}

impl AdoptedDenials {
    pub fn new(by_peer: SortedMap<NodeName, Arc<DenyList>>, relayed: Arc<DenyList>) -> Self {
        let mut lists: Vec<_> = by_peer.values().chain([&relayed]).collect();
        // Most peers share one list.
        lists.dedup_by(|a, b| Arc::ptr_eq(a, b));
        let entries = lists.into_iter().flat_map(|list| &list.entries);
        let merged = DenyList {
            file: None,
            entries: entries.filter(|it| !it.names_proxy()).cloned().collect(),
        };
        Self {
            by_peer,
            relayed,
            merged,
        }
    }

    pub fn by_peer(&self) -> &SortedMap<NodeName, Arc<DenyList>> {
        &self.by_peer
    }

    pub fn relayed(&self) -> &Arc<DenyList> {
        &self.relayed
    }

    /// Returns the entries that a source relays to `follower`: those that it has from any other peer.
    pub fn to_relay(&self, follower: &NodeName) -> DenyList {
        let others = || self.by_peer.iter().filter(|(peer, _)| *peer != follower);
        let mut entries = self.merged.entries.clone();
        entries.retain(|entry| others().any(|(_, list)| list.entries.contains(entry)));
        DenyList {
            file: None,
            entries,
        }
    }

    /// The distinct adopted entries.
    pub fn merged(&self) -> &DenyList {
        &self.merged
    }

    /// Checks a certificate at the proxy `own`.
    ///
    /// # Errors
    /// Returns the reason, for both sides to read.
    pub fn check_certificate(
        &self,
        own: &NodeName,
        certificate: &CertificateDer<'_>,
    ) -> Result<(), String> {
        let denies = |list: &DenyList| list.denies_certificate(certificate);
        if self.merged.entries.is_empty() || !denies(&self.merged) {
            return Ok(());
        }
        match Identity::from_certificate(certificate) {
            // A serial number does not show whose certificate it is.
            Ok(who) if who.kind == Kind::Proxy => Ok(()),
            Ok(who) => Err(self.reason(own, &format!("this certificate of {who}"), denies)),
            Err(_) => Err(self.reason(own, "this certificate", denies)),
        }
    }

    /// Checks the principal of a request at the proxy `own` of `cluster`.
    ///
    /// # Errors
    /// Returns the reason, for both sides to read.
    pub fn check_principal(
        &self,
        own: &NodeName,
        cluster: &Cluster,
        who: &Principal,
    ) -> Result<(), String> {
        if self.merged.entries.is_empty() {
            return Ok(());
        }
        match super::identity_of(who, cluster) {
            Some(who) if self.merged.has_identity(&who) => {
                Err(self.reason(own, &who.to_string(), |list| list.has_identity(&who)))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Returns the reason for refusing a subject that `merged` denies. It names the first peer whose list `denies` it.
    fn reason(&self, own: &NodeName, subject: &str, denies: impl Fn(&DenyList) -> bool) -> String {
        match self.by_peer.iter().find(|(_, list)| denies(list)) {
            Some((peer, _)) => format!(
                "{subject} is denied by {own} (tls.deny of its peer {peer}, through proxy.adopt_denials or proxy.serve_config)"
            ),
            None => format!(
                "{subject} is denied by {own} (tls.deny of another proxy, through the source in proxy.follow)"
            ),
        }
    }
}
