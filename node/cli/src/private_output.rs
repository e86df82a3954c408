//! Standard output that contains a private key.

use std::fs::{File, Permissions};
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;

use super::CliError;

/// Refuses to write a private key to a terminal. If standard output is a file, restricts it to its
/// owner before the first write. The arguments are the remedies if these fail.
pub(super) fn keep_private(for_terminal: &str, for_file: &str) -> Result<(), CliError> {
    let failed = |error: io::Error| CliError::Failed(error.to_string());
    let stdout = io::stdout();
    if stdout.is_terminal() {
        return Err(CliError::Usage(format!(
            "the output contains a private key, which would be shown on this terminal: {for_terminal}"
        )));
    }
    let file = File::from(stdout.as_fd().try_clone_to_owned().map_err(failed)?);
    let metadata = file.metadata().map_err(failed)?;
    if metadata.is_file() && metadata.permissions().mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(0o600)).map_err(|error| {
            CliError::Failed(format!(
                "other users can read the output file, which would contain a private key, and this cannot be changed \
                 ({error}): {for_file}"
            ))
        })?;
    }
    Ok(())
}
