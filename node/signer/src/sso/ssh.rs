//! The ssh certificate of a login.

use certs::Signed;
use certs::ssh::{SshCertificate, SshPublicKey};
use mesh_config::SsoKeys;
use mesh_proto::name::UserGroup;

use super::LoginError;

/// Certifies the client's key with the name and the validity of `login`. Returns `None` without a key or an ssh CA.
pub(super) fn certify(
    keys: &SsoKeys,
    key: Option<&str>,
    login: &Signed,
    groups: &[UserGroup],
) -> Result<Option<SshCertificate>, LoginError> {
    let (Some(authority), Some(key)) = (&keys.ssh_ca_file, key) else {
        return Ok(None);
    };
    let key: SshPublicKey = key
        .parse()
        .map_err(|why| LoginError::Malformed(format!("the ssh key of the request {why}")))?;
    authority
        .certify(&key, &login.identity.name, groups, &login.validity)
        .map(Some)
        .map_err(|error| LoginError::Internal(error.to_string()))
}
