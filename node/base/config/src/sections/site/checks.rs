//! The keys of a site that exclude or need each other.

use mesh_proto::remedy::Remedy;

use super::{SiteScheme, SiteSection, Templated};
use crate::checker::Checker;
use crate::key::full_key;
use crate::sections::backend::SEND_PROXY_REMEDY;

impl SiteSection {
    pub(super) fn check_scheme(&self, check: &mut Checker<'_>, table: &str) {
        for name in ["target_tls_name", "target_pins"] {
            let key = full_key(table, name);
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
                    "path",
                    "target_path",
                    "target_host",
                    "target_tls_name",
                    "target_pins",
                    "target_http2",
                    "request_headers",
                    "response_headers",
                    "auth",
                    "open_preflight",
                    "response_timeout",
                    "requests_max",
                    "client_requests_per_second",
                    "client_requests_burst",
                ],
                Remedy::from("cannot be used with ")
                    .entry("scheme", "passthrough")
                    .then(", because TLS is not decrypted"),
                "remove it",
            ),
            Some(SiteScheme::Http | SiteScheme::Https) => (
                &["send_proxy"],
                Remedy::from("is only for ").entry("scheme", "passthrough"),
                SEND_PROXY_REMEDY,
            ),
            None => return,
        };
        for name in names {
            let key = full_key(table, name);
            // `config show` writes the default path.
            if check
                .written(&key)
                .is_some_and(|value| *name != "path" || value != "/")
            {
                check.error(&key, &what, remedy);
            }
        }
    }

    pub(super) fn check_placeholders(&self, check: &mut Checker<'_>, table: &str) {
        const WHAT: &str = "\"{}\" needs a name that begins with \"*.\"";
        if self.name.as_ref().is_none_or(|name| name.starts_with("*.")) {
            return;
        }
        if let Some(Some(Templated::Template(_))) = self.agent {
            check.error(&full_key(table, "agent"), WHAT, "name one agent");
        }
        if let Some(Some(Templated::Template(_))) = self.target {
            check.error(&full_key(table, "target"), WHAT, "name one service");
        }
        if let Some(Some(Templated::Template(_))) = self.http_target {
            check.error(&full_key(table, "http_target"), WHAT, "name one service");
        }
    }
}
