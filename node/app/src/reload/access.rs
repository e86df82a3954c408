//! Keeps the reloads of an embedding program from giving back access that was taken away.
//!
//! The command line watches its files, and applies each load at once. A program decides itself when to load, and may hold
//! a copy of any age. So each load has a number, and the node knows that of the last one that has had an effect.

use std::sync::Arc;

use mesh_config::{AuthFiles, ConfigErrors, DenyEntry, LINES_FILE_BYTES_MAX, Settings, input};
use mesh_link::program::Error;

use super::ReloadHandle;
use crate::log_target;

impl ReloadHandle {
    /// Adds the denials in force to new settings.
    ///
    /// # Errors
    /// If they are from an earlier load than the last one, whose tokens and grants may have been removed since.
    pub(crate) fn keep_denials(&self, settings: &mut Settings) -> Result<(), Error> {
        let running = self.settings().0.deny;
        if (1..running.load_number).contains(&settings.0.deny.load_number) {
            return Err(Error::new(
                "the config was loaded again after these settings, so they could give back access: load it once more, or use Bound::update",
            ));
        }
        Arc::make_mut(&mut settings.0.deny).keep_entries_of(&running);
        Ok(())
    }

    /// After the load with this number was refused, applies the new lines of `tls.deny`, and the removals from
    /// `tokens_file` and `client_ca`. It blocks to read those files.
    pub(crate) fn take_access_away(&self, load_number: u64, errors: Option<&ConfigErrors>) {
        let running = self.settings().0;
        if load_number <= running.deny.load_number {
            return;
        }
        let mut list = Arc::unwrap_or_clone(running.deny.clone());
        list.load_number = load_number;
        if let Some(file) = &running.deny.file {
            // The load has reported the errors of the file.
            let text = input::read_lossy(file, LINES_FILE_BYTES_MAX).unwrap_or_default();
            let lines = DenyEntry::all_in(&text, true, &running.common().cluster);
            list.entries.extend(lines);
        }
        self.replace_deny_list(&Arc::new(list));
        if let Err(error) = self.limit_auth(&AuthFiles::read(self.auth_files(), errors, &[])) {
            tracing::error!(target: log_target::CONFIG, %error, "cannot apply the removals from tokens_file and client_ca; restart the node");
        }
    }
}
