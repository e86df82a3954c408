//! The keys of a site that exclude or need each other.

use mesh_proto::remedy::Remedy;

use super::{SiteScheme, SiteSection, Templated};
use crate::checker::Checker;
use crate::full_key::{FullKey, key, name};
use crate::sections::backend::SEND_PROXY_REMEDY;

impl SiteSection {
    pub(super) fn check_scheme(&self, check: &mut Checker<'_>, table: &FullKey) {
        for name in [name!(site, target_tls_name), name!(site, target_pins)] {
            let key = table.entry(name);
            if self.scheme == Some(SiteScheme::Http) && check.is_set(&key) {
                check.error(
                    &key,
                    Remedy::from("is only for ").entry("scheme", "https"),
                    "add that scheme, or remove this key",
                );
            }
        }
        let (names, what, remedy): (&[&str], _, _) = match self.scheme {
            Some(SiteScheme::Passthrough) => (
                &[
                    name!(site, path),
                    name!(site, target_path),
                    name!(site, target_host),
                    name!(site, target_tls_name),
                    name!(site, target_pins),
                    name!(site, target_http2),
                    name!(site, request_headers),
                    name!(site, response_headers),
                    name!(site, auth),
                    name!(site, open_preflight),
                    name!(site, response_timeout),
                    name!(site, requests_max),
                    name!(site, client_requests_per_second),
                    name!(site, client_requests_burst),
                ],
                Remedy::from("cannot be used with ")
                    .entry("scheme", "passthrough")
                    .then(", because TLS is not decrypted"),
                "remove it",
            ),
            Some(SiteScheme::Http | SiteScheme::Https) => (
                &[name!(site, send_proxy)],
                Remedy::from("is only for ").entry("scheme", "passthrough"),
                SEND_PROXY_REMEDY,
            ),
            None => return,
        };
        for name in names {
            let key = table.entry(name);
            // `config show` writes the default path.
            if check
                .written(&key)
                .is_some_and(|value| *name != name!(site, path) || value != "/")
            {
                check.error(&key, &what, remedy);
            }
        }
    }

    pub(super) fn check_placeholders(&self, check: &mut Checker<'_>, table: &FullKey) {
        const WHAT: &str = "\"{}\" needs a name that begins with \"*.\"";
        if self.name.as_ref().is_none_or(|name| name.starts_with("*.")) {
            return;
        }
        if let Some(Some(Templated::Template(_))) = self.agent {
            check.error(&key!(table as site, agent), WHAT, "name one agent");
        }
        if let Some(Some(Templated::Template(_))) = self.target {
            check.error(&key!(table as site, target), WHAT, "name one service");
        }
        if let Some(Some(Templated::Template(_))) = self.http_target {
            check.error(&key!(table as site, http_target), WHAT, "name one service");
        }
    }
}
