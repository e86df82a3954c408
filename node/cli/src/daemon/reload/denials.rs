//! Applies entries that were added to `tls.deny` while no reload happens, because a denial cannot wait.

use std::path::Path;
use std::sync::Arc;

use mesh_app::ReloadHandle;
use mesh_config::{DenyEntry, DenyList, LINES_FILE_BYTES_MAX, Resolved, input};
use mesh_io::disk;
use mesh_proto::name::Cluster;

use crate::log_target;
use crate::process::watch::{FileVersion, FileWatch};

/// The deny list that is in force.
pub(super) struct Denials {
    list: Arc<DenyList>,
    cluster: Cluster,
    /// The version of the file that was last searched for additions, and whether it was settled.
    searched: Option<(FileVersion, bool)>,
}

impl Denials {
    pub(super) fn of(loaded: &Resolved) -> Self {
        Self {
            list: loaded.settings.0.deny.clone(),
            cluster: loaded.settings.0.common().cluster.clone(),
            searched: None,
        }
    }

    pub(super) fn file(&self) -> Option<&Path> {
        self.list.file.as_deref()
    }

    /// Replaces the list in `loaded`, whose file may be incomplete, with the one in force.
    pub(super) fn restore(&self, loaded: &mut Resolved) {
        loaded.settings.0.deny = self.list.clone();
    }

    /// Adds the valid entries of the file to the list in force. Cancel safe.
    pub(super) async fn apply_additions(&mut self, files: &FileWatch, node: &ReloadHandle) {
        let Some(file) = self.list.file.clone() else {
            return;
        };
        let is_settled = !files.unsettled(true).contains(&file);
        let version = files.version(&file).map(|version| (version, is_settled));
        if version == self.searched {
            return;
        }
        let (mut list, cluster) = (DenyList::clone(&self.list), self.cluster.clone());
        #[expect(
            clippy::disallowed_methods,
            reason = "the file may be on a slow disk, and this thread serves connections"
        )]
        let extended = mesh_io::tasks::spawn_blocking(move || {
            // The next reload reports the errors of the file.
            let read =
                |file: &Path| input::read_lossy(file, LINES_FILE_BYTES_MAX).unwrap_or_default();
            let text = disk::try_one(&file, read)?;
            let added: Vec<_> = DenyEntry::all_in(&text, is_settled, &cluster)
                .filter(|entry| !list.entries.contains(entry))
                .collect();
            let count = added.len();
            list.entries.extend(added);
            Some((list, count))
        });
        let Ok(Some((list, count))) = extended.await else {
            return;
        };
        if count > 0 {
            self.list = Arc::new(list);
            node.replace_deny_list(&self.list);
            tracing::info!(
                target: log_target::RELOAD,
                count,
                "applied new entries of tls.deny ahead of the next reload"
            );
        }
        self.searched = version;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_powershell_has_appended_is_an_entry() {
        let cluster = "example.com".parse().unwrap();
        let appended = "user:bob\r\n".encode_utf16().flat_map(u16::to_le_bytes);
        let bytes: Vec<u8> = appended.chain(*b"agent:a1\n").collect();
        let text = mesh_files::text::decode_lossy(&bytes);
        let found: Vec<_> = DenyEntry::all_in(&text, true, &cluster).collect();
        let expected =
            ["user:bob", "agent:a1"].map(|line| DenyEntry::parse(line, &cluster).unwrap());
        assert_eq!(found, expected);
    }

    #[test]
    fn a_cut_line_is_no_entry() {
        let cluster = "example.com".parse().unwrap();
        let text = "# lost\nagent:a10 # stolen\nnonsense\nagent:a1";
        assert_eq!(DenyEntry::all_in(text, false, &cluster).count(), 1);
        assert_eq!(DenyEntry::all_in(text, true, &cluster).count(), 2);
    }
}
