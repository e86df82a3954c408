//! Finds the certificate that the clients of a site or a port receive.

use std::collections::HashMap;
use std::net::IpAddr;

use mesh_api::admin_api::{SiteTls, SiteTlsState};
use mesh_config::{IngressConfig, Site, SiteScheme};

use super::list::{Catalog, NamedIngress};
use crate::site_certificates::{tls_with_expiry, tls_without_expiry};

/// Returns the expiry of the first certificate from a file for each DNS name, in Unix seconds.
pub(super) fn expiries_by_name(spec: &IngressConfig) -> HashMap<&str, i64> {
    let mut expiries = HashMap::new();
    for certificate in &spec.certificates {
        for name in certificate.names() {
            let expiry = expiries.entry(name.as_str());
            expiry.or_insert(certificate.tls.not_after);
        }
    }
    expiries
}

impl Catalog<'_> {
    /// Returns the worst certificate among the site's ingresses. As in the check of the config, it is missing only if
    /// none of them has one.
    pub(super) fn site_tls(&self, site: &Site) -> Option<SiteTls> {
        if site.scheme == SiteScheme::Passthrough {
            return Some(tls_without_expiry(SiteTlsState::Passthrough));
        }
        let has_tls = |it: &&NamedIngress<'_>| it.spec.serves(site) && it.spec.has_tls();
        let mut ingresses = self.of_sites.iter().filter(has_tls).peekable();
        ingresses.peek()?;
        let name = site.name.as_str();
        // In a certificate, a wildcard covers exactly one label.
        let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        let gets_first = name == "*" || name.parse::<IpAddr>().is_ok();
        let mut ends = Vec::new();
        let mut is_ordered = false;
        for ingress in ingresses {
            let spec = ingress.spec;
            let expiries = &ingress.expiries;
            let first = spec.certificates.first().filter(|_| gets_first);
            let end = expiries
                .get(name)
                .or_else(|| expiries.get(wildcard.as_deref()?))
                .or(first.map(|it| &it.tls.not_after));
            ends.extend(end.copied());
            is_ordered |= end.is_none() && spec.acme.is_some();
        }
        let of_file = ends
            .into_iter()
            .min()
            .map(|end| tls_with_expiry(end, self.now));
        let ordered = (is_ordered && site.may_be_ordered())
            .then(|| self.proxy.certificates.describe(name, self.host, self.now));
        let worst = ordered.into_iter().chain(of_file).min_by_key(|it| it.state);
        Some(worst.unwrap_or_else(|| tls_without_expiry(SiteTlsState::Missing)))
    }

    pub(super) fn port_tls(&self, spec: &IngressConfig) -> Option<SiteTls> {
        let ends = spec.certificates.iter().map(|it| it.tls.not_after);
        let of_file = ends.min().map(|end| tls_with_expiry(end, self.now));
        of_file.or_else(|| {
            spec.has_tls()
                .then(|| tls_without_expiry(SiteTlsState::Valid))
        })
    }
}
