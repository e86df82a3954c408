//! Selects the certificate of an ingress by the TLS server name. The resolver of rustls has no wildcards.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_config::IngressConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::site_certificates::SiteCertificates;

/// Returns the server name in lower case and without a final dot.
pub fn server_name<'a>(hello: &'a ClientHello<'_>) -> Option<&'a str> {
    hello.server_name().map(|name| name.trim_end_matches('.'))
}

/// Prefers an exact name to a wildcard, and then the order of the config.
#[derive(Debug, Default)]
pub(super) struct CertificateResolver {
    /// The keys are the DNS names of the certificates, in lower case.
    by_name: BTreeMap<String, Vec<Arc<CertifiedKey>>>,
    /// The certificates for sites that `by_name` does not cover.
    acme: Option<Arc<dyn SiteCertificates>>,
    /// The certificate for all other names.
    first: Option<Arc<CertifiedKey>>,
}

impl CertificateResolver {
    pub(super) fn new(
        config: &IngressConfig,
        ordered: &Arc<dyn SiteCertificates>,
    ) -> anyhow::Result<Self> {
        let mut resolver = Self {
            acme: config.acme.as_ref().map(|_| ordered.clone()),
            ..Self::default()
        };
        for certificate in &config.certificates {
            let certified = certificate.certified()?;
            for name in certificate.names() {
                resolver
                    .by_name
                    .entry(name.clone())
                    .or_default()
                    .push(certified.clone());
            }
            resolver.first.get_or_insert(certified);
        }
        if resolver.first.is_none() {
            resolver.first = Some(Arc::new(ordered.placeholder()?));
        }
        Ok(resolver)
    }

    fn matching(&self, hello: &ClientHello<'_>) -> Option<&Arc<CertifiedKey>> {
        let name = server_name(hello)?;
        // In a certificate, a wildcard covers exactly one label.
        let wildcard = name
            .split_once('.')
            .and_then(|(_, parent)| self.by_name.get(&format!("*.{parent}")));
        let mut candidates = self.by_name.get(name).into_iter().chain(wildcard).flatten();
        candidates.find(|certified| {
            certified
                .key
                .choose_scheme(hello.signature_schemes())
                .is_some()
        })
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.matching(&hello)
            .cloned()
            .or_else(|| self.acme.as_ref()?.certificate(server_name(&hello)?))
            .or_else(|| self.first.clone())
    }
}
