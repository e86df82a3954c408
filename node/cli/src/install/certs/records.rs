//! The signed records of the cluster's deny list that `denials.json` beside the CA keeps for new join files.
//!
//! A signer may use that directory for its state, so the file can also have unsigned denials, which must stay.

use std::sync::Arc;

use certs::{Validity, format_utc};
use mesh_api::admin_api::ListedDenial;
use mesh_config::{DenyEntry, DenyList, ProxySpec};
use mesh_link::denied::{self, Authorities, DenialRole, Denials, FILE_NAME};
use mesh_proto::denials::{Denial, Scope, Statement};
use mesh_proto::name::Cluster;

use super::authority_dir::FoundAuthority;
use super::{authority_error, now_secs, trust};
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::remark;

pub(super) fn sign(key: &FoundAuthority, statement: &Statement) -> Result<Vec<u8>, CliError> {
    // A record counts whatever its dates.
    let validity = Validity::days(1).map_err(failed)?;
    denied::sign(statement, &key.authority, &validity).map_err(authority_error)
}

/// Returns a record for each entry.
pub(super) fn sign_denials(
    key: &FoundAuthority,
    entries: &[&DenyEntry],
    nonce: u64,
) -> Result<Vec<Vec<u8>>, CliError> {
    let origin = format!("the CA key at {}", format_utc(now_secs()?));
    let denial = |entry: &&DenyEntry| Denial::new(entry.to_string(), nonce, &origin);
    let statements = entries.iter().map(denial).map(Statement::Deny);
    statements.map(|statement| sign(key, &statement)).collect()
}

/// Returns the saved records together with `new` ones.
pub(super) fn read(key: &FoundAuthority, new: Vec<Vec<u8>>) -> Result<Arc<Denials>, String> {
    let denials = unsaved(key, new)?;
    let path = key.dir.join(FILE_NAME);
    let merged = denials.merge_file(&path);
    merged.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(denials)
}

/// Returns a list with only these records.
pub(super) fn unsaved(key: &FoundAuthority, new: Vec<Vec<u8>>) -> Result<Arc<Denials>, String> {
    let sample = trust::sample(&key.authority).ok_or("the CA is not valid now")?;
    let local = DenyList {
        signed_records: new,
        ..DenyList::default()
    };
    Ok(Denials::new(
        DenialRole::Signer,
        key.authority.cluster().clone(),
        Authorities::Own(Arc::new(sample)),
        Arc::new(local),
    ))
}

/// An entry can be denied several times, each with its own nonce.
pub(super) struct SignedDenial {
    pub(super) entry: DenyEntry,
    pub(super) nonce: u64,
}

/// Returns the signed denials of the file, or none if it cannot be read.
pub(super) fn signed_denials(key: &FoundAuthority) -> Vec<SignedDenial> {
    let listed = read(key, Vec::new()).map(|denials| denials.listed(Scope::Signed).denials);
    signed_in(&listed.unwrap_or_default(), key.authority.cluster())
}

/// Returns the denials that a list calls signed.
pub(super) fn signed_in(listed: &[ListedDenial], cluster: &Cluster) -> Vec<SignedDenial> {
    let parse = |denial: &ListedDenial| {
        Some(SignedDenial {
            entry: DenyEntry::parse(&denial.entry, cluster).ok()?,
            nonce: denial.nonce.parse().ok()?,
        })
    };
    let signed = listed.iter().filter(|denial| denial.is_signed);
    signed.filter_map(parse).collect()
}

/// Adds records to the file. A failure is only a warning, because nodes also receive them from the proxies.
pub(super) fn store(key: &FoundAuthority, new: Vec<Vec<u8>>) {
    if new.is_empty() {
        return;
    }
    let path = key.dir.join(FILE_NAME);
    let stored = read(key, new).and_then(|denials| {
        let written = denials.write_file(&path);
        written.map_err(|error| format!("cannot write {}: {error}", path.display()))
    });
    if let Err(why) = stored {
        remark(&format!(
            "warning: new join files will lack this change: {why}; correct that or move the file away, and repeat the command\n"
        ));
    }
}

/// Returns what a proxy of this host denies, by its config and by its saved list.
pub(in crate::install) fn in_force_at(proxy: &ProxySpec) -> Arc<DenyList> {
    let mut list = proxy.deny.clone();
    let denials = Denials::new(
        DenialRole::Signer,
        proxy.common.cluster.clone(),
        Authorities::Own(proxy.common.credentials.clone()),
        list.clone(),
    );
    if let Some(dir) = &proxy.state_dir {
        // The proxy itself reports a file that cannot be read.
        let _ = denials.merge_file(&dir.join(FILE_NAME));
    }
    denials.reload(None, None, |in_force| list = in_force);
    list
}
