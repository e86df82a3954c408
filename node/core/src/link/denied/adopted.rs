//! The entries that a proxy with `proxy.adopt_denials` enforces for its peers. They never apply to a proxy, so that a
//! stolen one cannot split the mesh.

use std::sync::Arc;

use certs::{Identity, Kind};
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::sorted::SortedMap;
use rustls_pki_types::CertificateDer;

use crate::config::DenyList;

/// The last complete deny list of each peer.
#[derive(Debug, Default)]
pub struct AdoptedDenials {
    by_peer: SortedMap<NodeName, Arc<DenyList>>,
    /// The entries of all of them, so that a check does not take longer with more peers.
    merged: DenyList,
}

impl AdoptedDenials {
    pub fn new(by_peer: SortedMap<NodeName, Arc<DenyList>>) -> Self {
        let mut lists: Vec<_> = by_peer.values().collect();
        // Most peers share one list.
        lists.dedup_by(|a, b| Arc::ptr_eq(a, b));
        let entries = lists.into_iter().flat_map(|list| &list.entries);
        let merged = DenyList {
            file: None,
            entries: entries.filter(|it| !it.names_proxy()).cloned().collect(),
        };
        Self { by_peer, merged }
    }

    pub fn by_peer(&self) -> &SortedMap<NodeName, Arc<DenyList>> {
        &self.by_peer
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
            Ok(who) => self.refuse(own, &format!("this certificate of {who}"), denies),
            Err(_) => self.refuse(own, "this certificate", denies),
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
                self.refuse(own, &who.to_string(), |list| list.has_identity(&who))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Names the first peer whose list `denies` the subject.
    fn refuse(
        &self,
        own: &NodeName,
        subject: &str,
        denies: impl Fn(&DenyList) -> bool,
    ) -> Result<(), String> {
        let found = self.by_peer.iter().find(|(_, list)| denies(list));
        found.map_or(Ok(()), |(peer, _)| {
            Err(format!("{subject} is denied by {own} (tls.deny of its peer {peer}, through proxy.adopt_denials or proxy.serve_config)"))
        })
    }
}
