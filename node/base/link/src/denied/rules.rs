//! The cryptography of the cluster's deny list.

use std::sync::Arc;

use certs::statement::SignedStatement;
use certs::{Authority, AuthorityError, Credentials, ForeignAuthority, Validity};
use mesh_config::DenyEntry;
use mesh_config::secret::digest_of;
use mesh_proto::denials::{Denial, RecordId, Rules, Statement};
use mesh_proto::name::Cluster;

/// The CAs whose signatures count in a list.
#[derive(Debug, Clone)]
pub enum Authorities {
    /// Those in `tls.ca`, for the list of the node's own cluster.
    Own(Arc<Credentials>),
    /// That of a `[[trust]]`, for a tunnel's copy of that cluster's list.
    Foreign(Option<ForeignAuthority>),
}

impl Authorities {
    pub(super) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Own(old), Self::Own(new)) => {
                old.has_authorities_of(new) && new.has_authorities_of(old)
            }
            (Self::Foreign(Some(old)), Self::Foreign(Some(new))) => old.is_same(new),
            (Self::Foreign(None), Self::Foreign(None)) => true,
            (Self::Own(_) | Self::Foreign(_), _) => false,
        }
    }
}

#[derive(Debug)]
pub(super) struct ClusterRules {
    pub(super) cluster: Cluster,
    pub(super) authorities: Authorities,
}

impl Rules for ClusterRules {
    fn hash(&self, bytes: &[u8]) -> u128 {
        hash(bytes)
    }

    fn allows_unsigned(&self, text: &str) -> bool {
        DenyEntry::parse(text, &self.cluster)
            .is_ok_and(|entry| !entry.names_proxy_of(&self.cluster) && entry.to_string() == text)
    }

    fn read(&self, signed: &[u8]) -> Option<(RecordId, Statement)> {
        let signed = SignedStatement::parse(signed)?;
        let statement = serde_json::from_slice(&signed.content).ok()?;
        (signed.cluster == self.cluster.as_str()).then(|| (hash(&signed.signed_bytes), statement))
    }

    fn is_trusted(&self, signed: &[u8]) -> bool {
        SignedStatement::parse(signed).is_some_and(|signed| match &self.authorities {
            Authorities::Own(own) => signed.is_of_own(own),
            Authorities::Foreign(foreign) => foreign
                .as_ref()
                .is_some_and(|authority| signed.is_of_foreign(authority)),
        })
    }
}

/// The first half of SHA-256.
pub(super) fn hash(bytes: &[u8]) -> u128 {
    let digest = digest_of(bytes);
    u128::from_be_bytes(digest.first_chunk().copied().unwrap_or_default())
}

/// Returns the id of the unsigned denial with this entry and this [nonce](Denial::nonce).
pub fn id_of(entry: &DenyEntry, nonce: u64) -> RecordId {
    Denial::new(entry.to_string(), nonce, "").id(hash)
}

/// Like [`id_of`], for a signed denial.
pub fn signed_id_of(entry: &DenyEntry, nonce: u64) -> RecordId {
    Denial::new(entry.to_string(), nonce, "").signed_id(hash)
}

/// Returns the signed record of a statement.
///
/// # Errors
/// Returns an error if the authority is not valid during `validity`.
pub fn sign(
    statement: &Statement,
    authority: &Authority,
    validity: &Validity,
) -> Result<Vec<u8>, AuthorityError> {
    // The type has no map and no float, so it can always be written.
    let content = serde_json::to_vec(statement).unwrap_or_default();
    SignedStatement::sign(&content, authority, validity)
}
