//! Rejects `sso.ssh_ca_file` in a build without the feature `ssh`.

use crate::setting::Setting;
use crate::values::path;

/// The key of an ssh CA, which this build cannot read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SshKey {}

pub(super) fn ssh_key_file() -> Setting<SshKey> {
    path().and_then(|check, key, _| {
        check.reject(
            key,
            "this build has no signer, so it cannot issue ssh certificates",
            "use a build with the signer, or remove the key",
        )
    })
}
