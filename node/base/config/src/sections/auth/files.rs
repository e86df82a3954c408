//! Loads the files of tokens and of authorities that `auth` tables name. Each file is read once for all its users.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::IngressAuth;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::secret::{TOKENS_FILE_BYTES_MAX, TokenTable, placeholder_faults, quoted_lines};
use crate::sections::authorities::Authorities;

/// The file that an `auth` table names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthFile {
    Tokens(PathBuf),
    ClientCa(PathBuf),
}

impl AuthFile {
    pub fn path(&self) -> &Path {
        let (Self::Tokens(path) | Self::ClientCa(path)) = self;
        path
    }

    /// Loads the file for the ingress or site at `table`.
    pub(crate) fn load(&self, check: &mut Checker<'_>, table: &FullKey) -> Option<IngressAuth> {
        match self {
            Self::Tokens(path) => {
                load_tokens(check, &key!(table as ingress, auth.tokens_file), path)
                    .map(IngressAuth::Tokens)
            }
            Self::ClientCa(path) => {
                let key = key!(table as ingress, auth.client_ca);
                let read = |check: &mut Checker<'_>| read_client_ca(check, &key, path);
                let authorities =
                    check.load_once(|files| &mut files.client_authorities, path.clone(), read)?;
                check.loaded.client_ca_keys.push((key, authorities.clone()));
                Some(IngressAuth::ClientCa(authorities))
            }
        }
    }
}

/// A file without content is valid, because an error would keep the last removed authority in force.
fn read_client_ca(check: &mut Checker<'_>, key: &FullKey, path: &Path) -> Option<Authorities> {
    let pem = check.read_pem(key, path)?;
    let mut lines = pem.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    if lines.any(|line| !line.is_empty() && !line.starts_with(b"#")) {
        return Authorities::load(check, key, path);
    }
    let path = path.display();
    check.warn(
        key,
        format!("{path} has no authority, so every client is rejected: add its certificate"),
    );
    Some(Vec::new().into())
}

/// Loads the tokens file that `key` names.
pub(crate) fn load_tokens(
    check: &mut Checker<'_>,
    key: &FullKey,
    path: &Path,
) -> Option<Arc<TokenTable>> {
    check.load_once(
        |files| &mut files.tokens,
        path.to_owned(),
        |check| read_tokens(check, key, path),
    )
}

fn read_tokens(check: &mut Checker<'_>, key: &FullKey, path: &Path) -> Option<Arc<TokenTable>> {
    let text = check.read_text(key, path, TOKENS_FILE_BYTES_MAX as u64)?;
    check.warn_if_readable(key, path);
    for fault in placeholder_faults(&text) {
        let what = format!("{}:{}: {}", path.display(), fault.line, fault.what);
        check.tolerable_error(key, what, &fault.remedy);
    }
    match TokenTable::without_placeholders(&text) {
        Ok(mut table) => {
            table.file = Some(path.to_owned());
            let path = path.display();
            if table.is_empty() {
                check.warn(
                    key,
                    format!(
                        "{path} has no token, so every client is rejected: add a line `name:token`"
                    ),
                );
            }
            for line in quoted_lines(&text) {
                check.warn(key, format!("{path}:{line}: the token is in quotes, which clients must send as a part of it: remove the quotes"));
            }
            Some(Arc::new(table))
        }
        Err(errors) => {
            for error in errors.faults() {
                let what = format!("{}:{}: {}", path.display(), error.line, error.what);
                check.error(key, what, &error.remedy);
            }
            None
        }
    }
}
