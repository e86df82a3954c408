//! The authentication of ingresses, sites and the admin listener.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use certs::Credentials;
use http::{HeaderName, Uri};
use mesh_proto::grant::{Grant, Permission};
use mesh_proto::remedy::Remedy;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::json;

use super::authorities::Authorities;
use super::login::{LoginService, parse_field_name, parse_url};
use super::site_auth::SsoAuth;
use crate::checker::Checker;
use crate::declare::section;
use crate::full_key::{FullKey, key};
use crate::secret::{TOKENS_FILE_BYTES_MAX, TokenTable, placeholder_faults, quoted_lines};
use crate::values::{flag, path, string};

/// The usual values of `auth`, for a remedy.
pub(super) fn auth_forms() -> Remedy {
    Remedy::default()
        .entry("auth", json!({ "tokens_file": "…" }))
        .then(" or ")
        .entry("auth", json!({ "client_ca": "…" }))
}

/// The authentication of an ingress, a site or the admin listener. It is cloned and compared in constant time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IngressAuth {
    /// Every client is accepted.
    Open,
    /// Clients must present a token.
    Tokens(Arc<TokenTable>),
    /// Clients must present a certificate of one of these authorities. A listener without TLS accepts no client.
    ClientCa(Authorities),
    /// Only certificates of this cluster's users. A listener without TLS must accept no client.
    Users,
    /// A login service decides about each request. A listener that cannot query it must accept no client.
    Login(Arc<LoginService>),
    /// People who have logged in with single sign-on. Only a site can have it.
    Sso(Arc<SsoAuth>),
}

impl IngressAuth {
    pub fn sso(&self) -> Option<&SsoAuth> {
        match self {
            Self::Sso(sso) => Some(sso),
            Self::Open | Self::Tokens(_) | Self::ClientCa(_) | Self::Users | Self::Login(_) => None,
        }
    }

    /// The tokens that are accepted, alone or beside logins.
    pub fn tokens(&self) -> Option<&Arc<TokenTable>> {
        match self {
            Self::Tokens(tokens) => Some(tokens),
            Self::Sso(sso) => sso.tokens.as_ref(),
            Self::Open | Self::ClientCa(_) | Self::Users | Self::Login(_) => None,
        }
    }

    pub fn login(&self) -> Option<&Arc<LoginService>> {
        match self {
            Self::Login(service) => Some(service),
            Self::Open | Self::Tokens(_) | Self::ClientCa(_) | Self::Users | Self::Sso(_) => None,
        }
    }

    /// The key that selects the method. Peers compare these texts.
    pub(crate) fn method(&self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Tokens(_) => "tokens_file",
            Self::ClientCa(_) => "client_ca",
            Self::Users => "users",
            Self::Login(_) => "forward_auth",
            Self::Sso(_) => "sso",
        }
    }
}

section! {
    IngressAuthSection {
        /// A file with lines `name:token`; not for `tcp`.
        tokens_file: Option<PathBuf> => path().optional().live(),
        /// The CAs of client certificates; needs `tls`.
        client_ca: Option<PathBuf> => path().optional().live(),
        /// Admit only users of this cluster, by their certificates; not for `socks5`.
        ///
        /// `tls.ca` verifies them. Without `tls`, an ingress presents the proxy's own certificate; sites need `tls`.
        users: bool => flag().live(),
        /// The login service (SSO) that decides about each request; only for `http` and `sites`.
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
    Users,
}

/// The file that an `auth` table names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthFile {
    Tokens(PathBuf),
    ClientCa(PathBuf),
}

impl IngressAuthSection {
    /// Checks that the ingress or site at `table` has exactly one method.
    pub(super) fn into_method(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
        is_open: bool,
    ) -> Option<AuthMethod> {
        if is_open {
            return check.reject(
                &key!(table as ingress, open),
                "contradicts auth",
                "remove one of the two",
            );
        }
        let copy_headers = self.copy_headers?;
        if self.users? {
            let has_file = self.tokens_file?.or(self.client_ca?).is_some();
            if has_file || self.forward_auth?.is_some() || !copy_headers.is_empty() {
                let what = "names both users and another method";
                return check.reject(&key!(table as ingress, auth), what, "keep only one");
            }
            return Some(AuthMethod::Users);
        }
        if let Some(url) = self.forward_auth? {
            if self.tokens_file?.or(self.client_ca?).is_some() {
                let what = "names both forward_auth and another method";
                return check.reject(&key!(table as ingress, auth), what, "keep only one");
            }
            return Some(AuthMethod::Login(Arc::new(LoginService {
                url,
                copy_headers,
            })));
        }
        if !copy_headers.is_empty() {
            let remedy = "add the URL of the login service, or remove this key";
            return check.reject(
                &key!(table as ingress, auth.copy_headers),
                "needs forward_auth",
                remedy,
            );
        }
        match (self.tokens_file?, self.client_ca?) {
            (Some(_), Some(_)) => {
                let what = "names both tokens_file and client_ca";
                check.reject(&key!(table as ingress, auth), what, "remove one of the two")
            }
            (None, None) => check.missing(
                &key!(table as ingress, auth.tokens_file),
                Remedy::from("write ").then(auth_forms()),
            ),
            (Some(path), None) => Some(AuthMethod::File(AuthFile::Tokens(path))),
            (None, Some(path)) => Some(AuthMethod::File(AuthFile::ClientCa(path))),
        }
    }
}

impl AuthFile {
    pub fn path(&self) -> &Path {
        let (Self::Tokens(path) | Self::ClientCa(path)) = self;
        path
    }

    /// Loads the file for the ingress or site at `table`.
    pub(super) fn load(&self, check: &mut Checker<'_>, table: &FullKey) -> Option<IngressAuth> {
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

/// Warns of each `client_ca` that admits the certificates of agents, if ingresses may dial everything.
pub(super) fn warn_of_node_certificates(
    check: &mut Checker<'_>,
    own: &Credentials,
    grants: &[Grant],
    dial_needs_grant: bool,
) {
    let names_ingresses = |grant: &&Grant| {
        grant.may.contains(&Permission::Dial) && grant.who.iter().any(|who| who.kind() == "ingress")
    };
    let is_unlimited = |grant: &Grant| {
        grant.agents.is_none()
            && grant.targets.is_none()
            && grant.who.iter().any(|who| who.to_string() == "ingress:*")
    };
    let mut grants = grants.iter().filter(names_ingresses).peekable();
    if (dial_needs_grant || grants.peek().is_some()) && !grants.any(is_unlimited) {
        return;
    }
    let pem = own.authorities_pem();
    let own: Vec<_> = CertificateDer::pem_slice_iter(pem.as_bytes())
        .flatten()
        .collect();
    for (key, accepted) in std::mem::take(&mut check.loaded.client_ca_keys) {
        if own.iter().any(|own| accepted.certificates().contains(own)) {
            check.warn(
                &key,
                "also admits the certificates of agents and proxies, as the principal of the ingress, \
                 which may dial everything: write auth = { users = true }, \
                 or limit the agents in a [[grant]] for \"ingress:*\"",
            );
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
pub(super) fn load_tokens(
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
