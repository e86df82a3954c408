//! The authentication of ingresses, sites and the admin listener.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::ingress_tls::load_certificates;
use crate::config::checker::Checker;
use crate::config::declare::section;
use crate::config::key::{Effect, full_key};
use crate::config::reload::Reloaded;
use crate::config::secret::{TOKENS_FILE_BYTES_MAX, TokenTable, quoted_lines};
use crate::config::values::path;

pub(super) const AUTH_FORMS: &str =
    "auth = { tokens_file = \"…\" } or auth = { client_ca = \"…\" }";

/// The authentication of an ingress or the admin listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IngressAuth {
    /// None: every client is accepted.
    Open,
    /// Clients must present a token.
    Tokens(Arc<TokenTable>),
    /// Clients must present a certificate of this authority; needs `tls`.
    ClientCa(Vec<rustls::pki_types::CertificateDer<'static>>),
}

impl IngressAuth {
    /// Applies new tokens and authorities. Another method of authentication needs a restart, because
    /// connected clients were authenticated with the previous one.
    pub(super) fn reload(&self, new: &mut Self, table: &str, report: &mut Reloaded) {
        let effect = if discriminant(self) == discriminant(new) {
            Effect::AtOnce
        } else {
            Effect::Restart
        };
        report.compare(full_key(table, "auth"), effect, self, new);
    }
}

section! {
    IngressAuthSection {
        /// A file with lines `name:token`; not for `tcp`.
        tokens_file: Option<PathBuf> => path().optional().live(),
        /// The authorities of client certificates; needs `tls`.
        client_ca: Option<PathBuf> => path().optional().live_for_new_connections(),
    }
}

/// The file that an `auth` table names.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AuthFile {
    Tokens(PathBuf),
    ClientCa(PathBuf),
}

impl IngressAuthSection {
    /// Checks that the ingress or site at `table` has exactly one method.
    pub(super) fn into_file(
        self,
        check: &mut Checker<'_>,
        table: &str,
        is_open: bool,
    ) -> Option<AuthFile> {
        let key = |name: &str| format!("{table}.{name}");
        if is_open {
            return check.reject(&key("open"), "contradicts auth", "remove one of the two");
        }
        match (self.tokens_file?, self.client_ca?) {
            (Some(_), Some(_)) => {
                let what = "names both tokens_file and client_ca";
                check.reject(&key("auth"), what, "remove one of the two")
            }
            (None, None) => check.missing(&key("auth.tokens_file"), &format!("write {AUTH_FORMS}")),
            (Some(path), None) => Some(AuthFile::Tokens(path)),
            (None, Some(path)) => Some(AuthFile::ClientCa(path)),
        }
    }
}

/// Reads each file once, because thousands of sites may name the same one.
#[derive(Default)]
pub(super) struct AuthFiles(BTreeMap<AuthFile, Option<IngressAuth>>);

impl AuthFiles {
    /// Errors are reported at the first `table` that names the file.
    pub(super) fn load(
        &mut self,
        check: &mut Checker<'_>,
        table: &str,
        file: AuthFile,
    ) -> Option<IngressAuth> {
        let auth = self.0.entry(file).or_insert_with_key(|file| match file {
            AuthFile::Tokens(path) => {
                load_tokens(check, &format!("{table}.auth.tokens_file"), path)
            }
            AuthFile::ClientCa(path) => {
                load_certificates(check, &format!("{table}.auth.client_ca"), path)
                    .map(IngressAuth::ClientCa)
            }
        });
        auth.clone()
    }
}

/// Loads the tokens file that `key` names.
pub(super) fn load_tokens(check: &mut Checker<'_>, key: &str, path: &Path) -> Option<IngressAuth> {
    let text = check.read_text(key, path, TOKENS_FILE_BYTES_MAX as u64)?;
    check.warn_if_readable(key, path);
    let path = path.display();
    match TokenTable::from_text(&text) {
        Ok(table) => {
            for line in quoted_lines(&text) {
                check.warn(key, &format!("{path}:{line}: the token is in quotes, which clients must send as a part of it: remove the quotes"));
            }
            Some(IngressAuth::Tokens(Arc::new(table)))
        }
        Err(errors) => {
            for error in errors.faults() {
                let what = format!("{path}:{}: {}", error.line, error.what);
                check.error(key, what, &error.remedy);
            }
            None
        }
    }
}
