//! `tls = { acme = … }` of an ingress, and its rules with the proxy and the sites.

use std::collections::BTreeSet;
use std::fmt;

use data_encoding::BASE64URL_NOPAD;
use http::Uri;
use mesh_proto::remedy::Remedy;
use mesh_proto::site::SiteTable;
use mesh_proto::target::HostName;
use rustls::pki_types::CertificateDer;

use super::ingress::IngressConfig;
use super::proxy::ProxySection;
use super::site::{Site, SiteScheme};
use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::{FullKey, key};

/// The directory that `acme = "letsencrypt"` selects.
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

/// The authority from which a proxy orders certificates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeSettings {
    /// An `https` URL.
    pub directory: String,
    /// An email address.
    pub contact: Option<String>,
    /// The authorities of the directory's own certificate; `None`: the system's.
    pub directory_ca: Option<Vec<CertificateDer<'static>>>,
    pub binding: Option<AccountBinding>,
}

/// The credentials that bind a new ACME account to a customer of the authority. `Debug` omits the key.
#[derive(Clone, PartialEq, Eq)]
pub struct AccountBinding {
    pub kid: String,
    /// The decoded HMAC key.
    pub key: Vec<u8>,
}

impl fmt::Debug for AccountBinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccountBinding")
            .field("kid", &self.kid)
            .finish_non_exhaustive()
    }
}

impl IngressConfig {
    /// Returns the names of the sites that need a certificate, and have none in the files of this ingress.
    pub fn uncertified_names<'a>(&self, sites: &'a SiteTable<Site>) -> BTreeSet<&'a str> {
        let names = self.certificates.iter().flat_map(|it| it.names());
        let certified: BTreeSet<&str> = names.map(String::as_str).collect();
        let is_certified = |name: &str| {
            certified.contains(name)
                || name
                    .split_once('.')
                    .is_some_and(|(_, parent)| certified.contains(format!("*.{parent}").as_str()))
                || (name == "*" && !self.certificates.is_empty())
        };
        sites
            .iter()
            .filter(|site| self.serves(site) && (self.acme.is_none() || site.may_be_ordered()))
            .filter(|site| site.scheme != SiteScheme::Passthrough && !is_certified(&site.name))
            .map(|site| site.name.as_str())
            .collect()
    }
}

/// Checks that the proxy can order the certificates of all ingresses with `acme`.
pub(super) fn check_rules(
    check: &mut Checker<'_>,
    proxy: &ProxySection,
    ingresses: &[IngressConfig],
    sites: &SiteTable<Site>,
) {
    let mut first = None;
    for (index, ingress) in ingresses.iter().enumerate() {
        let Some(acme) = &ingress.acme else { continue };
        let key = key!(ingress[index].tls);
        if !ingress.serves_sites() {
            check.error(
                &key,
                "ACME orders certificates for the names of sites, and this ingress serves none",
                Remedy::from("use ")
                    .entry("kind", "sites")
                    .then(", or set cert and key instead"),
            );
            continue;
        }
        let (first_index, first_acme) = *first.get_or_insert((index, acme));
        if first_acme != acme {
            check.error(
                &key,
                format!(
                    "differs from ingress[{first_index}].tls, but a proxy has one ACME account"
                ),
                "write the same acme, contact, acme_ca, eab_kid and eab_key_file in both",
            );
        }
        if proxy.has_peers() && proxy.share_acme_keys == Some(false) {
            check.error(
                &key,
                "ACME may connect to another proxy",
                Remedy::from("set ")
                    .entry("proxy.share_acme_keys", true)
                    .then(" on every proxy, or set cert and key instead"),
            );
        }
        if matches!(proxy.state_dir, Some(None)) {
            check.error(
                &key,
                "ACME must keep its certificates across restarts",
                "set proxy.state_dir",
            );
        }
        let mut names = ingress.uncertified_names(sites);
        for site in sites.iter().filter(|site| ingress.orders_on_demand(site)) {
            names.remove(site.name.as_str());
        }
        for name in names.iter().filter(|name| name.starts_with('*')) {
            let found = sites.lookup(name);
            let remedy = if found.is_some_and(|it| it.sites().any(Site::is_templated)) {
                Remedy::from("set ")
                    .entry("acme_on_demand", true)
                    .then(" in that site, or set cert and key instead")
            } else {
                "set cert and key instead".into()
            };
            check.error(&key, format!("ACME needs DNS for {name}"), remedy);
        }
    }
}

/// Returns the URL of a directory.
pub(super) fn parse_directory(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<String> {
    if text == "letsencrypt" {
        return Some(LETS_ENCRYPT.to_owned());
    }
    let is_valid = text.parse::<Uri>().is_ok_and(|url| {
        let (host, port) = (url.host().unwrap_or_default(), url.port_u16());
        let plain = port.map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        // The comparison excludes passwords and invalid ports.
        url.scheme_str() == Some("https")
            && !host.is_empty()
            && url
                .authority()
                .is_some_and(|authority| authority.as_str() == plain)
    });
    if is_valid {
        return Some(text.to_owned());
    }
    check.reject(key, "is not an ACME directory", "write \"letsencrypt\", or an https URL without a password, as in \"https://ca.example.com/directory\"")
}

pub(super) fn parse_contact(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<String> {
    let is_valid = text.split_once('@').is_some_and(|(user, host)| {
        !user.is_empty()
            && user
                .chars()
                .all(|c| c.is_ascii_graphic() && !":,?<".contains(c))
            && host.parse::<HostName>().is_ok()
    });
    if is_valid {
        return Some(text.to_owned());
    }
    check.reject(
        key,
        format!("{} is not an email address", quoted(text)),
        "write one address, as in \"ops@example.com\"",
    )
}

pub(super) fn parse_kid(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<String> {
    if !text.is_empty() && text.trim() == text {
        return Some(text.to_owned());
    }
    check.reject(
        key,
        "is empty or has spaces around it",
        "copy the key ID from your authority",
    )
}

/// Authorities use both alphabets of base64, with and without padding.
pub(super) fn decode_key(check: &mut Checker<'_>, key: &FullKey, text: &str) -> Option<Vec<u8>> {
    let text = text
        .trim_end_matches('=')
        .replace('+', "-")
        .replace('/', "_");
    // A key that consists of random characters can end with unused bits.
    let mut lenient = BASE64URL_NOPAD.specification();
    lenient.check_trailing_bits = false;
    let decoded = lenient
        .encoding()
        .ok()
        .and_then(|it| it.decode(text.as_bytes()).ok());
    decoded.filter(|bytes| !bytes.is_empty()).or_else(|| {
        check.reject(
            key,
            "names a file that is not in base64",
            "write only the HMAC key into it, as your authority shows it",
        )
    })
}
