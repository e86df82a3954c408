//! Finds the certificate that the clients of a site or a port receive.

use std::collections::HashMap;
use std::net::IpAddr;

use mesh_api::admin_api::{Expiry, SiteTls, SiteTlsState};
use mesh_config::{IngressConfig, Site, SiteScheme};

use super::list::{Catalog, NamedIngress};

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
            return Some(without_expiry(SiteTlsState::Passthrough));
        }
        let has_tls = |it: &&NamedIngress<'_>| it.spec.serves(site) && it.spec.has_tls();
        let mut ingresses = self.of_sites.iter().filter(has_tls).peekable();
        ingresses.peek()?;
        let name = site.name.as_str();
        // In a certificate, a wildcard covers exactly one label.
        let wildcard = name.split_once('.').map(|(_, rest)| format!("*.{rest}"));
        let gets_first = name == "*" || name.parse::<IpAddr>().is_ok();
        let (mut ends, mut is_ordered) = (Vec::new(), false);
        for ingress in ingresses {
            let (spec, expiries) = (ingress.spec, &ingress.expiries);
            let first = spec.certificates.first().filter(|_| gets_first);
            let end = expiries
                .get(name)
                .or_else(|| expiries.get(wildcard.as_deref()?))
                .or(first.map(|it| &it.tls.not_after));
            ends.extend(end.copied());
            is_ordered |= end.is_none() && spec.acme.is_some();
        }
        let of_file = ends.into_iter().min().map(|end| self.of_file(end));
        let ordered = (is_ordered && site.may_be_ordered()).then(|| {
            if name.starts_with('*') {
                self.of_demand(name)
            } else {
                self.of_acme(name)
            }
        });
        let worst = ordered.into_iter().chain(of_file).min_by_key(|it| it.state);
        Some(worst.unwrap_or_else(|| without_expiry(SiteTlsState::Missing)))
    }

    pub(super) fn port_tls(&self, spec: &IngressConfig) -> Option<SiteTls> {
        let ends = spec.certificates.iter().map(|it| it.tls.not_after);
        let of_file = ends.min().map(|end| self.of_file(end));
        of_file.or_else(|| spec.has_tls().then(|| without_expiry(SiteTlsState::Valid)))
    }

    fn of_file(&self, not_after: i64) -> SiteTls {
        let state = if self.now <= not_after {
            SiteTlsState::Valid
        } else {
            SiteTlsState::Expired
        };
        SiteTls {
            expiry: Some(Expiry::new(not_after, self.now)),
            ..without_expiry(state)
        }
    }

    /// Describes the selected name of a wildcard, or else all its names. One that fails does not affect the others.
    fn of_demand(&self, wildcard: &str) -> SiteTls {
        let acme = &self.proxy.acme;
        let missing = without_expiry(SiteTlsState::Missing);
        if let Some(host) = self.host.filter(|host| *host != wildcard) {
            let is_known = acme.orders(host)
                || acme.certificate(host).is_some()
                || acme.last_failure(host).is_some();
            return if is_known {
                self.of_acme(host)
            } else {
                missing
            };
        }
        let Some((count, failing)) = acme.names_of(wildcard) else {
            return missing;
        };
        let mut tls = without_expiry(SiteTlsState::Valid);
        (tls.acme, tls.on_demand) = (true, Some(count));
        if let Some(name) = failing {
            let failed = self.of_acme(&name);
            tls.error = failed.error.map(|error| format!("{name}: {error}"));
            tls.next_order = failed.next_order;
        }
        tls
    }

    fn of_acme(&self, name: &str) -> SiteTls {
        let acme = &self.proxy.acme;
        let mut tls = match acme.not_after(name) {
            Some(not_after) => self.of_file(not_after),
            None => without_expiry(SiteTlsState::Pending),
        };
        tls.acme = true;
        if let Some((error, until)) = acme.last_failure(name) {
            (tls.error, tls.next_order) = (Some(error), until.map(certs::format_utc));
            if tls.state != SiteTlsState::Valid {
                tls.state = SiteTlsState::Failed;
            }
        }
        tls
    }
}

fn without_expiry(state: SiteTlsState) -> SiteTls {
    SiteTls {
        state,
        acme: false,
        on_demand: None,
        expiry: None,
        error: None,
        next_order: None,
    }
}
