//! The keys of an `auth` table, and the rule that they name exactly one method.

use std::path::PathBuf;
use std::sync::Arc;

use http::{HeaderName, Uri};
use mesh_proto::remedy::Remedy;
use serde_json::json;

use super::files::AuthFile;
use crate::checker::Checker;
use crate::declare::settings;
use crate::full_key::{FullKey, key};
use crate::sections::login::{LoginService, parse_field_name, parse_url};
use crate::values::{flag, path, string};

/// The usual values of `auth`, for a remedy.
pub(crate) fn auth_forms() -> Remedy {
    Remedy::default()
        .entry("auth", json!({ "tokens_file": "…" }))
        .then(" or ")
        .entry("auth", json!({ "client_ca": "…" }))
}

settings! {
    /// The values of an `auth` table, each of which is valid alone.
    pub(crate) struct AuthTable from IngressAuthSection;

    required {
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

/// The method that an `auth` table names, before its file is loaded.
pub(crate) enum AuthMethod {
    File(AuthFile),
    Login(Arc<LoginService>),
    Users,
}

impl AuthTable {
    /// Returns the only method of the ingress or site at `table`. Otherwise it reports the conflict, and returns `None`.
    pub(crate) fn into_method(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
    ) -> Option<AuthMethod> {
        let auth_key = key!(table as ingress, auth);
        let has_file = self.tokens_file.is_some() || self.client_ca.is_some();
        let copies_headers = !self.copy_headers.is_empty();

        if self.users {
            if has_file || self.forward_auth.is_some() || copies_headers {
                let what = "names both users and another method";
                return check.reject(&auth_key, what, "keep only one");
            }
            return Some(AuthMethod::Users);
        }

        if let Some(url) = self.forward_auth {
            if has_file {
                let what = "names both forward_auth and another method";
                return check.reject(&auth_key, what, "keep only one");
            }
            return Some(AuthMethod::Login(Arc::new(LoginService {
                url,
                copy_headers: self.copy_headers,
            })));
        }

        if copies_headers {
            let key = key!(table as ingress, auth.copy_headers);
            let remedy = "add the URL of the login service, or remove this key";
            return check.reject(&key, "needs forward_auth", remedy);
        }
        match (self.tokens_file, self.client_ca) {
            (Some(path), None) => Some(AuthMethod::File(AuthFile::Tokens(path))),
            (None, Some(path)) => Some(AuthMethod::File(AuthFile::ClientCa(path))),
            (Some(_), Some(_)) => {
                let what = "names both tokens_file and client_ca";
                check.reject(&auth_key, what, "remove one of the two")
            }
            (None, None) => check.missing(
                &key!(table as ingress, auth.tokens_file),
                Remedy::from("write ").then(auth_forms()),
            ),
        }
    }
}

impl IngressAuthSection {
    /// Like [`AuthTable::into_method`]. `is_open` is the value of `open` beside this table.
    pub(crate) fn into_method(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
        is_open: bool,
    ) -> Option<AuthMethod> {
        if is_open {
            let key = key!(table as ingress, open);
            return check.reject(&key, "contradicts auth", "remove one of the two");
        }
        // An invalid value has been reported already, and leaves the method unknown.
        self.build()?.into_method(check, table)
    }
}
