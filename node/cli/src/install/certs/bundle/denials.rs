//! The deny entries for a proxy's join file, without which a revoked key could pose as its source.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mesh_config::DenyEntry;
use mesh_config::input::read_text_or_pipe;
use mesh_config::setup_layout::DENY_FILE;
use mesh_proto::name::Cluster;

use crate::install::certs::trust::state_dirs_near;
use crate::terminal::error::{CliError, usage};
use crate::terminal::print::remark;

/// The join file must still fit into an environment variable.
const ENTRIES_MAX: usize = 1000;

const LIST_BYTES_MAX: u64 = 8 << 20;

/// Returns the entries that may cover a proxy, from the list `named` and from those near the CA.
pub(super) fn collect(
    ca_dir: &Path,
    named: Option<&Path>,
    cluster: &Cluster,
) -> Result<Vec<String>, CliError> {
    let mut entries = BTreeSet::new();
    if let Some(file) = named {
        add(&mut entries, file, cluster).map_err(|why| usage(format!("--deny {why}")))?;
    }
    for file in lists_near(ca_dir) {
        if let Err(why) = add(&mut entries, &file, cluster) {
            remark(&format!(
                "warning: the join file may lack revoked proxies: {why}\n"
            ));
        }
    }
    if entries.len() > ENTRIES_MAX {
        remark(&format!(
            "warning: the join file has only {ENTRIES_MAX} of {} deny entries: give `mesh setup proxy` the whole list with --deny\n",
            entries.len()
        ));
    }
    Ok(entries
        .iter()
        .take(ENTRIES_MAX)
        .map(DenyEntry::to_string)
        .collect())
}

/// Returns the signer's list, and those of the proxies that `mesh setup` has put beside the signer.
fn lists_near(ca_dir: &Path) -> impl Iterator<Item = PathBuf> {
    let dirs = state_dirs_near(ca_dir).chain([ca_dir.to_owned()]);
    dirs.map(|dir| dir.join(DENY_FILE))
        .filter(|file| file.is_file())
}

/// Adds the valid lines even if others are invalid.
fn add(entries: &mut BTreeSet<DenyEntry>, file: &Path, cluster: &Cluster) -> Result<(), String> {
    let text = read_text_or_pipe(file, LIST_BYTES_MAX).map_err(|error| {
        let remedy = error.remedy.unwrap_or("check the path and its permissions");
        format!("{} {}: {remedy}", file.display(), error.what)
    })?;
    let mut result = Ok(());
    for (index, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        match DenyEntry::parse(line, cluster) {
            // A serial number does not show the kind of its certificate.
            Ok(entry) if entry.names_proxy() || matches!(entry, DenyEntry::Serial(_)) => {
                entries.insert(entry);
            }
            Err(remedy) if !line.is_empty() && result.is_ok() => {
                result = Err(format!(
                    "{}:{} is not an entry: {remedy}",
                    file.display(),
                    index + 1
                ));
            }
            Ok(_) | Err(_) => {}
        }
    }
    result
}
