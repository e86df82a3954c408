//! The signed records for a node's join file, without which a revoked proxy could be the first that it trusts.

use std::collections::BTreeSet;
use std::path::Path;

use certs::statement::SignedStatement;
use mesh_config::DenyEntry;
use mesh_proto::denials::Statement;

use crate::install::certs::authority_dir::FoundAuthority;
use crate::install::certs::deny::lines::Lines;
use crate::install::certs::records;
use crate::terminal::error::{CliError, failed};
use crate::terminal::print::remark;

/// With these in Base64, the join file must still fit into an environment variable.
const RECORDS_BYTES_MAX: usize = 64 << 10;

/// Returns the records beside the CA, and new ones for the lines of the file `named` that may cover a proxy.
pub(super) fn collect(
    key: &FoundAuthority,
    named: Option<&Path>,
) -> Result<Vec<Vec<u8>>, CliError> {
    let new = named.map(|file| sign_lines(key, file)).transpose()?;
    let new = new.unwrap_or_default();
    let denials = records::read(key, new.clone()).or_else(|why| {
        remark(&format!(
            "warning: the join file may lack revoked proxies: {why}; correct that, or move the file away\n"
        ));
        records::unsaved(key, new)
    });
    let mut all = denials.map_err(failed)?.signed_records();
    all.sort_by_cached_key(|record| importance(key, record));
    let mut bytes = 0;
    let fitting = all.iter().take_while(|record| {
        bytes += record.len();
        bytes <= RECORDS_BYTES_MAX
    });
    let omitted = all.split_off(fitting.count());
    let is_denial = |record: &&Vec<u8>| importance(key, record) != Importance::Lifting;
    let count = omitted.iter().filter(is_denial).count();
    if count > 0 {
        remark(&format!(
            "warning: the join file has no room for {count} of the signed denials: put them into the node's tls.deny, or \
             it learns of them only from a proxy\n"
        ));
    }
    Ok(all)
}

/// Leaves out the lifted lines, so that a stale file cannot undo a lifting.
fn sign_lines(key: &FoundAuthority, file: &Path) -> Result<Vec<Vec<u8>>, CliError> {
    let cluster = key.authority.cluster();
    let known = records::signed_denials(key).into_iter();
    let known: BTreeSet<DenyEntry> = known.map(|denial| denial.entry).collect();
    let lines = Lines::of_file("--deny", file)?;
    let entries: Vec<DenyEntry> = lines.known_entries(cluster).collect();
    let saved = records::read(key, Vec::new());
    let is_lifted = |entry| {
        saved
            .as_ref()
            .is_ok_and(|saved| saved.is_line_lifted(entry))
    };
    let is_new = |entry| !known.contains(entry) && !is_lifted(entry);
    let new: Vec<&DenyEntry> = (entries.iter())
        .filter(|entry| entry.may_cover_proxy_of(cluster) && is_new(*entry))
        .collect();
    records::sign_denials(key, &new, 0)
}

/// The order in which records get room.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Importance {
    NamedProxy,
    Serial,
    Lifting,
}

fn importance(key: &FoundAuthority, record: &[u8]) -> Importance {
    let cluster = key.authority.cluster();
    let signed = SignedStatement::parse(record);
    match signed.and_then(|signed| serde_json::from_slice(&signed.content).ok()) {
        Some(Statement::Deny(denial)) => match DenyEntry::parse(&denial.entry, cluster) {
            Ok(entry) if entry.names_proxy_of(cluster) => Importance::NamedProxy,
            Ok(_) | Err(_) => Importance::Serial,
        },
        Some(Statement::Lift(_)) | None => Importance::Lifting,
    }
}
