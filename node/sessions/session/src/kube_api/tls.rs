//! The certificate of the session's API server.

use std::sync::Arc;

use anyhow::Result;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

use super::ADDRESS;

/// Returns an acceptor, and the certificate of its new authority as PEM. The authority's key is discarded.
pub(super) fn generate(mut names: Vec<String>) -> Result<(TlsAcceptor, String)> {
    let (authority_key, key) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    );
    let mut authority = CertificateParams::new(Vec::<String>::new())?;
    (authority.distinguished_name).push(DnType::CommonName, "mesh session");
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    let pem = authority.self_signed(&authority_key)?.pem();

    names.push(ADDRESS.to_string());
    let mut leaf = CertificateParams::new(names)?;
    (leaf.distinguished_name).push(DnType::CommonName, "kubernetes");
    leaf.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    // Python requires it from version 3.13.
    leaf.use_authority_key_identifier_extension = true;
    let certificate = leaf.signed_by(&key, &Issuer::new(authority, authority_key))?;

    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    // Without ALPN, clients use HTTP/1.1, as `service:kube` requires.
    let config = ServerConfig::builder_with_provider(certs::provider())
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.into()], key.into())?;
    Ok((TlsAcceptor::from(Arc::new(config)), pem))
}
