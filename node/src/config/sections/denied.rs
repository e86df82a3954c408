//! `tls.deny`: the file of identities that are rejected even with a valid certificate.

use std::collections::BTreeSet;
use std::path::Path;

use certs::{Identity, IdentityError, Kind};
use mesh_proto::name::{Cluster, InvalidName, NodeName};

use crate::config::checker::Checker;

const FORMS: &str = "write agent:NAME, user:NAME or proxy:NAME, or a whole identity as in \"spiffe://example.com/agent/a1\"";

/// Parses the file that `tls.deny` names: one identity per line, with `#` comments and blank lines.
/// Identities without a cluster belong to that of `own`, the node's identity.
pub(super) fn load(
    check: &mut Checker<'_>,
    path: &Path,
    own: &Identity,
) -> Option<BTreeSet<Identity>> {
    const KEY: &str = "tls.deny";
    let denied = check.read_lines(KEY, path, "an identity", |line| {
        identity(line, &own.cluster)
    })?;
    if denied.contains(own) {
        check.warn(KEY, "denies this node itself, which has no effect here");
    }
    Some(denied)
}

/// Parses one entry; an error is the problem.
fn identity(entry: &str, own: &Cluster) -> Result<Identity, String> {
    if entry.starts_with("spiffe://") {
        return entry.parse().map_err(|error| match error {
            IdentityError::NotAnIdentity { why, .. } => why,
            IdentityError::NotACertificate { .. }
            | IdentityError::NoUri
            | IdentityError::SeveralUris { .. } => error.to_string(),
        });
    }
    let (kind, name) = entry.split_once(':').ok_or(FORMS)?;
    let kind: Kind = kind.parse().map_err(|_| FORMS)?;
    let name: NodeName = name.parse().map_err(|error: InvalidName| error.rule)?;
    Ok(Identity {
        cluster: own.clone(),
        kind,
        name,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn both_forms_name_one_identity() {
        let own: Cluster = "example.com".parse().unwrap();
        let whole = identity("spiffe://example.com/agent/a1", &own).unwrap();
        assert_eq!(identity("agent:a1", &own).unwrap(), whole);
        assert_ne!(identity("user:a1", &own).unwrap(), whole);
        let other = identity("spiffe://b.example.com/proxy/p1", &own).unwrap();
        assert_eq!(other.cluster.as_str(), "b.example.com");
        for invalid in [
            "a1",
            "agent:",
            "agent:A1",
            "agent: a1",
            "token:ci",
            "agent:a1.example.com",
            "spiffe://example.com/a1",
            "spiffe://example.com/agent/A1",
            "agent:*",
        ] {
            assert!(identity(invalid, &own).is_err(), "{invalid}");
        }
    }
}
