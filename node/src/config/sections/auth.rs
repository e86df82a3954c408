//! The authentication of ingresses and of the admin listener.

use std::mem::discriminant;
use std::path::Path;
use std::sync::Arc;

use crate::config::checker::Checker;
use crate::config::key::{Effect, full_key};
use crate::config::reload::Reloaded;
use crate::config::secret::{TOKENS_FILE_BYTES_MAX, TokenTable, quoted_lines};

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
