//! `tls.deny`: the file of identities and certificates that are rejected although they are valid.

use std::path::PathBuf;

use certs::Credentials;

use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::{DenyEntry, DenyList};

/// Parses the file that `tls.deny` names: one entry per line, with `#` comments and blank lines.
///
/// Without the node's `own` identity, it only checks the lines.
pub(super) fn load(
    check: &mut Checker<'_>,
    path: PathBuf,
    own: Option<&Credentials>,
) -> Option<DenyList> {
    const KEY: &FullKey = &key!(tls.deny);
    let cluster = match own {
        Some(own) => own.identity().cluster.clone(),
        None => "unknown.invalid".parse().ok()?,
    };
    let entries = check.read_lines(KEY, &path, "an identity", |line| {
        // Nodes and the signer share this file, but not their sets.
        if line.starts_with('@') {
            return Err("a deny list accepts no set: write each identity on its own line".into());
        }
        DenyEntry::parse(line, &cluster).map_err(|error| error.to_string())
    })?;
    let list = DenyList {
        file: Some(path),
        entries: entries
            .into_iter()
            .chain(check.first_contact_denials(&cluster))
            .collect(),
        ..DenyList::default()
    };
    if list.denies(own?) {
        check.warn(KEY, "denies this node itself, which has no effect here");
    }
    Some(list)
}
