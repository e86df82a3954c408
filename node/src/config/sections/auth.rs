//! The authentication of ingresses, sites and the admin listener.

use std::collections::BTreeMap;
use std::mem::discriminant;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use http::{HeaderName, Uri};

use super::ingress_tls::load_certificates;
use super::login::{LoginService, parse_field_name, parse_url};
use crate::config::checker::Checker;
use crate::config::declare::section;
use crate::config::key::{Effect, full_key};
use crate::config::reload::Reloaded;
use crate::config::secret::{TOKENS_FILE_BYTES_MAX, TokenTable, quoted_lines};
use crate::config::values::{path, string};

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
    /// The value beside a [`LoginService`], so that code that does not query the service accepts no client.
    pub(super) fn closed() -> Self {
        Self::Tokens(Arc::new(TokenTable::empty()))
    }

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
        /// The login service that decides about each request; not for `tcp`.
        forward_auth: Option<Uri> => string("URL", parse_url).shown(Uri::to_string).optional().live(),
        /// The fields of the login service's answer that the target receives instead of the client's.
        copy_headers: Vec<HeaderName> => string("field name", parse_field_name)
            .shown(HeaderName::to_string)
            .list()
            .at_most(16, "list only those that the target reads")
            .or(Vec::new())
            .live(),
    }
}

/// The content of an `auth` table.
pub(super) enum AuthMethod {
    File(AuthFile),
    Login(Arc<LoginService>),
}

/// The file that an `auth` table names.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AuthFile {
    Tokens(PathBuf),
    ClientCa(PathBuf),
}

impl IngressAuthSection {
    /// Checks that the ingress or site at `table` has exactly one method.
    pub(super) fn into_method(
        self,
        check: &mut Checker<'_>,
        table: &str,
        is_open: bool,
    ) -> Option<AuthMethod> {
        let key = |name: &str| format!("{table}.{name}");
        if is_open {
            return check.reject(&key("open"), "contradicts auth", "remove one of the two");
        }
        let copy_headers = self.copy_headers?;
        if let Some(url) = self.forward_auth? {
            if self.tokens_file?.or(self.client_ca?).is_some() {
                let what = "names both forward_auth and another method";
                return check.reject(&key("auth"), what, "keep only one");
            }
            return Some(AuthMethod::Login(Arc::new(LoginService {
                url,
                copy_headers,
            })));
        }
        if !copy_headers.is_empty() {
            let remedy = "add the URL of the login service, or remove this key";
            return check.reject(&key("auth.copy_headers"), "needs forward_auth", remedy);
        }
        match (self.tokens_file?, self.client_ca?) {
            (Some(_), Some(_)) => {
                let what = "names both tokens_file and client_ca";
                check.reject(&key("auth"), what, "remove one of the two")
            }
            (None, None) => check.missing(&key("auth.tokens_file"), &format!("write {AUTH_FORMS}")),
            (Some(path), None) => Some(AuthMethod::File(AuthFile::Tokens(path))),
            (None, Some(path)) => Some(AuthMethod::File(AuthFile::ClientCa(path))),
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
                load_client_ca(check, &format!("{table}.auth.client_ca"), path)
            }
        });
        auth.clone()
    }
}

/// A file without content is valid, because an error would keep the last removed authority in force.
pub(super) fn load_client_ca(
    check: &mut Checker<'_>,
    key: &str,
    path: &Path,
) -> Option<IngressAuth> {
    let pem = check.read_pem(key, path)?;
    let mut lines = pem.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    if lines.any(|line| !line.is_empty() && !line.starts_with(b"#")) {
        return load_certificates(check, key, path).map(IngressAuth::ClientCa);
    }
    let path = path.display();
    check.warn(
        key,
        &format!("{path} has no authority, so every client is rejected: add its certificate"),
    );
    Some(IngressAuth::ClientCa(Vec::new()))
}

/// Loads the tokens file that `key` names.
pub(super) fn load_tokens(check: &mut Checker<'_>, key: &str, path: &Path) -> Option<IngressAuth> {
    let text = check.read_text(key, path, TOKENS_FILE_BYTES_MAX as u64)?;
    check.warn_if_readable(key, path);
    let path = path.display();
    match TokenTable::from_text(&text) {
        Ok(table) => {
            if table.is_empty() {
                check.warn(
                    key,
                    &format!(
                        "{path} has no token, so every client is rejected: add a line `name:token`"
                    ),
                );
            }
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
