//! Reads `sso.ssh_ca_file`.

pub(super) use certs::ssh::SshKey;

use super::FILE_BYTES_MAX;
use crate::setting::Setting;
use crate::values::path;

pub(super) fn ssh_key_file() -> Setting<SshKey> {
    path().and_then(|check, key, path| {
        check.record_if_lost(key, &path, FILE_BYTES_MAX);
        let text = check.read_text(key, &path, FILE_BYTES_MAX)?;
        check.warn_if_readable(key, &path);
        match text.parse::<SshKey>() {
            Ok(authority) => Some(authority),
            Err(error) => check.reject(
                key,
                format!("{} {error}", path.display()),
                "restore it from a backup, or create a new CA with `ssh-keygen -t ed25519 -N '' -f FILE`",
            ),
        }
    })
}
