//! Certificates for HTTPS on loopback.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::LOCAL_CLUSTER;
use crate::Result;

/// A certificate for `localhost` and [`LOCAL_CLUSTER`], from an authority of its own.
pub struct WebCertificate {
    /// The authority.
    pub ca_pem: String,
    pub(super) cert_pem: String,
    pub(super) key_pem: String,
}

impl WebCertificate {
    /// Creates the authority and the certificate.
    pub fn new() -> Result<Self> {
        Self::for_names(&["localhost", LOCAL_CLUSTER].map(str::to_owned))
    }

    pub(super) fn for_names(names: &[String]) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "web");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let (ca_key, key) = (
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        );
        let ca_pem = params.self_signed(&ca_key)?.pem();
        let leaf = CertificateParams::new(names)?;
        Ok(Self {
            ca_pem,
            cert_pem: leaf.signed_by(&key, &Issuer::new(params, ca_key))?.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    /// Returns a server's side of TLS.
    pub fn acceptor(&self) -> Result<TlsAcceptor> {
        let chain = vec![CertificateDer::from_pem_slice(self.cert_pem.as_bytes())?];
        let key = PrivateKeyDer::from_pem_slice(self.key_pem.as_bytes())?;
        let config = ServerConfig::builder_with_provider(certs::provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, key)?;
        Ok(Arc::new(config).into())
    }
}

/// Returns a client's side of TLS, which trusts only this authority.
pub(super) fn connector(ca_pem: &str) -> Result<TlsConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes())?)?;
    let config = ClientConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(Arc::new(config).into())
}
