//! `[[trust]]`: other clusters, and the targets that they may reach here.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use certs::{Credentials, CredentialsError, ForeignAuthority, ForeignAuthorityError};
use mesh_proto::allow::AllowList;
use mesh_proto::name::Cluster;
use mesh_proto::remedy::Remedy;

use crate::checker::Checker;
use crate::declare::settings;
use crate::full_key::{FullKey, key};
use crate::reload::Reloaded;
use crate::values::{allow_list, name, path};

settings! {
    /// Another cluster that this cluster trusts.
    #[derive(Debug, Clone)]
    pub struct TrustConfig from TrustSection;

    required {
        /// The name of the other cluster.
        ///
        /// It must differ from this cluster and from all other trusted ones.
        cluster: Cluster => name("a cluster").example(r#""a.example.com""#).live(),
    }
    optional {
        /// The targets that this proxy dials itself for the other cluster.
        ///
        /// Access to agents needs a grant to `cluster:NAME`.
        allow: AllowList = AllowList::default() => allow_list().if_absent("none").live(),
    }
    other_keys {
        /// The authority of the other cluster.
        ///
        /// This is the `ca.pem` from the other cluster's `mesh certs init`. During a CA rotation, the file can hold
        /// several certificates. An expired CA causes a warning and admits no proxy. The CA must not share its key with
        /// that of this cluster or of another trusted one.
        ca: PathBuf => path().example(r#""a-ca.pem""#).live(),
    }
    other_fields {
        /// The authority that issues the certificates of its proxies.
        authority: ForeignAuthority,
    }
}

impl TrustConfig {
    /// Whether both trust the same authorities with the same allow list.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.authority.is_same(&other.authority) && self.allow == other.allow
    }
}

/// Returns the trusted clusters if all are valid.
pub(super) fn validate(
    check: &mut Checker<'_>,
    entries: Vec<TrustSection>,
    own: Option<&Credentials>,
) -> Option<Vec<TrustConfig>> {
    let count = entries.len();
    let mut indexes = BTreeMap::new();
    let mut owners: BTreeMap<Vec<u8>, Cluster> = BTreeMap::new();
    let mut trusted: Vec<TrustConfig> = Vec::new();
    for (index, mut entry) in entries.into_iter().enumerate() {
        let is_own =
            |cluster: &mut Cluster| own.is_some_and(|own| own.identity().cluster == *cluster);
        if let Some(cluster) = entry.cluster.take_if(is_own) {
            check.error(
                &key!(trust[index].cluster),
                format!("\"{cluster}\" is this proxy's own cluster"),
                "name another one, or remove the section: proxy.allow has the targets for this cluster",
            );
        }
        let cluster = entry.cluster.as_ref();
        let earlier = cluster.and_then(|cluster| indexes.insert(cluster.clone(), index));
        if let (Some(cluster), Some(earlier)) = (cluster, earlier) {
            check.error(
                &key!(trust[index].cluster),
                format!("\"{cluster}\" is the cluster of trust[{earlier}] too"),
                "put both into one; a file `ca` may hold several authorities of one cluster",
            );
        }
        let load = |path| load_authority(check, &key!(trust[index].ca), path, cluster, own);
        let Some(authority) = entry.ca.as_deref().and_then(load) else {
            continue;
        };
        if earlier.is_none()
            && let Some(other) = authority.keys().find_map(|key| owners.get(key))
        {
            check.error(
                &key!(trust[index].ca),
                format!("contains a key that the authority of {other} contains too"),
                "two clusters with one authority cannot be distinguished, because its key can issue certificates of both: name the right file",
            );
        }
        for key in authority.keys() {
            owners
                .entry(key.to_vec())
                .or_insert_with(|| authority.cluster().clone());
        }
        trusted.extend(entry.build(authority));
    }
    (trusted.len() == count).then_some(trusted)
}

/// Reports each cluster whose trust was added, changed or removed.
pub(super) fn report_changes(running: &[TrustConfig], new: &[TrustConfig], report: &mut Reloaded) {
    let [mut running, new]: [BTreeMap<_, _>; 2] =
        [running, new].map(|list| list.iter().map(|trust| (&trust.cluster, trust)).collect());
    for (cluster, trust) in new {
        let change = match running.remove(cluster) {
            None => "with",
            Some(before) if !before.is_same(trust) => "of",
            Some(_) => continue,
        };
        report.changed.push(format!("trust ({change} {cluster})"));
    }
    for cluster in running.into_keys() {
        report.changed.push(format!("trust (without {cluster})"));
    }
}

fn load_authority(
    check: &mut Checker<'_>,
    key: &FullKey,
    path: &Path,
    cluster: Option<&Cluster>,
    own: Option<&Credentials>,
) -> Option<ForeignAuthority> {
    let pem = check.read_pem(key, path)?;
    // The file can only be checked against the name of its cluster.
    let loaded = ForeignAuthority::from_pem(cluster?, path, &pem);
    let path = path.display();
    let what = match loaded {
        Ok(authority) if own.is_some_and(|own| authority.shares_key_with_own(own)) => {
            format!("{path} contains a key of this proxy's own authority")
        }
        Ok(authority) => {
            check.warn_if_expiring(
                key,
                authority.not_after(),
                "get the new one of that cluster",
            );
            return Some(authority);
        }
        Err(ForeignAuthorityError::OtherCluster { wanted, found, .. }) => {
            format!("{path} is the authority of {found}, not of {wanted}")
        }
        Err(ForeignAuthorityError::File(CredentialsError::BadAuthority { why, .. })) => {
            format!("{path} is not a cluster's authority: {why}")
        }
        Err(ForeignAuthorityError::File(CredentialsError::NotPem { expected, why, .. })) => {
            format!("{path} holds no {expected}{why}")
        }
        Err(ForeignAuthorityError::File(error)) => error.to_string(),
    };
    let remedy = Remedy::from("copy the ca.pem of that cluster, from where its ")
        .command("certs init")
        .then(" wrote it");
    check.reject(key, what, remedy)
}
