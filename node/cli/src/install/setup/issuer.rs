//! Issues join files with the CA key of this host.

use certs::{AUTHORITY_KEY_FILE, Authority, Identity, Kind, Request, Validity};
use mesh_config::Lifetimes;
use mesh_config::join::JoinFile;
use mesh_proto::name::NodeName;

use super::host::Host;
use crate::install::certs::trust;
use crate::terminal::error::{CliError, failed, usage};

pub(super) struct Issuer {
    pub(super) authority: Authority,
    pub(super) lifetimes: Lifetimes,
    /// Why the cluster would reject the certificates of this CA, and the remedy.
    pub(super) mismatch: Option<String>,
}

impl Issuer {
    /// Returns `None` if the key is not on this host.
    pub(super) fn find(host: &Host) -> Result<Option<Self>, CliError> {
        let dir = &host.signer_dir;
        if !dir.join(AUTHORITY_KEY_FILE).exists() {
            return Ok(None);
        }
        let authority = Authority::load(dir).map_err(failed)?;
        Ok(Some(Self {
            mismatch: trust::mismatch(&authority, dir),
            authority,
            lifetimes: Lifetimes::read(dir).map_err(usage)?.unwrap_or_default(),
        }))
    }

    /// Returns the text of a new join file. Fails if the cluster would reject it.
    pub(super) fn issue(
        &self,
        kind: Kind,
        name: &NodeName,
        proxies: Vec<String>,
    ) -> Result<String, CliError> {
        if let Some(mismatch) = &self.mismatch {
            return Err(failed(format!("{mismatch}\nnothing was changed")));
        }
        let validity = Validity::days(self.lifetimes.days(kind)).map_err(failed)?;
        let request = Request::new(kind, name.clone(), validity);
        let issued = self.authority.issue(&request).map_err(failed)?;
        let ca = self.authority.ca_pem().to_owned();
        join_text(
            &JoinFile::new(proxies, ca, issued.cert_pem, issued.key_pem),
            &issued.identity,
        )
    }
}

pub(super) fn join_text(file: &JoinFile, identity: &Identity) -> Result<String, CliError> {
    let comment = format!(
        "{identity}\nThis file contains a private key. Keep it readable only by its owner."
    );
    file.to_text(&comment).map_err(failed)
}
