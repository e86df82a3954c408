//! The entries that a proxy enforces for its peers. They never apply to a proxy, so that a stolen one cannot split the
//! mesh.

use std::collections::BTreeMap;
use std::sync::Arc;

use certs::{Identity, Kind};
use mesh_config::DenyList;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::principal::Principal;
use rustls_pki_types::CertificateDer;

/// The entries of other proxies' deny lists that are in force at this one.
///
/// They have two origins. A source, or a proxy with `proxy.adopt_denials`, takes them from its peers. A follower also
/// gets those that its source has adopted. Only a source passes adopted entries on, and never to the peer that they came
/// from. An entry therefore cannot circulate: it ends when the last list that has it drops it.
#[derive(Debug, Default)]
pub struct AdoptedDenials {
    by_peer: BTreeMap<NodeName, AdoptedList>,
    /// What the source of this follower has passed on.
    of_source: Arc<DenyList>,
    /// The entries of all of them, so that a check does not take longer with more peers.
    merged: DenyList,
}

/// The entries that a proxy has adopted from the last complete list of one peer.
#[derive(Debug, Clone)]
pub struct AdoptedList {
    pub list: Arc<DenyList>,
    /// Whether a source passes them on to its followers.
    pub may_relay: bool,
}

impl AdoptedDenials {
    pub fn new(by_peer: BTreeMap<NodeName, AdoptedList>, of_source: Arc<DenyList>) -> Self {
        let of_peers = by_peer.values().map(|adopted| &adopted.list);
        let mut lists: Vec<_> = of_peers.chain([&of_source]).collect();
        // Most peers share one list.
        lists.dedup_by(|a, b| Arc::ptr_eq(a, b));
        let entries = lists.into_iter().flat_map(|list| &list.entries);
        let merged = DenyList {
            file: None,
            entries: entries.filter(|it| !it.names_proxy()).cloned().collect(),
        };
        Self {
            by_peer,
            of_source,
            merged,
        }
    }

    pub fn by_peer(&self) -> &BTreeMap<NodeName, AdoptedList> {
        &self.by_peer
    }

    pub fn of_source(&self) -> &Arc<DenyList> {
        &self.of_source
    }

    /// Returns the entries that a source passes on to `follower`: those that it has from any other peer.
    pub fn to_relay(&self, follower: &NodeName) -> DenyList {
        let others: Vec<&DenyList> = self
            .by_peer
            .iter()
            .filter(|(peer, adopted)| *peer != follower && adopted.may_relay)
            .map(|(_, adopted)| &*adopted.list)
            .collect();
        let mut entries = self.merged.entries.clone();
        entries.retain(|entry| others.iter().any(|list| list.entries.contains(entry)));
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
        match self
            .by_peer
            .iter()
            .find(|(_, adopted)| denies(&adopted.list))
        {
            Some((peer, _)) => format!(
                "{subject} is denied by {own} (tls.deny of its peer {peer}, through proxy.adopt_denials or proxy.serve_config)"
            ),
            None => format!(
                "{subject} is denied by {own} (tls.deny of another proxy, through the source in proxy.follow)"
            ),
        }
    }
}
