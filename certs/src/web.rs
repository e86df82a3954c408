//! Verifies the certificates of ordinary TLS servers, which do not belong to the mesh.

use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::identity::parse;
use crate::provider;
use crate::signatures::{ServerCheck, Signatures, server_verifier};
use crate::tls::TlsError;
use crate::validity::unix_secs;

/// Accepts servers whose certificate is listed here or issued by one of the listed authorities. Listing the certificate
/// itself is necessary for devices with self-signed certificates.
///
/// # Errors
/// Returns an error if the list is empty, or if a certificate is invalid.
pub fn web_server_verifier(
    trusted: &[CertificateDer<'static>],
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in trusted {
        roots.add(certificate.clone())?;
    }
    let by_authority =
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?;
    let certificates = WebServerVerifier {
        by_authority,
        trusted: trusted.to_vec(),
    };
    Ok(server_verifier(Box::new(certificates), Signatures::Web))
}

/// Whether listing the certificate or its authority would remove this error.
pub fn lacks_authority(error: &CertificateError) -> bool {
    if let CertificateError::Other(other) = error {
        return matches!(
            other.0.downcast_ref(),
            Some(webpki::Error::CaUsedAsEndEntity)
        );
    }
    // A listed authority can have the name of the issuer, but another key.
    matches!(
        error,
        CertificateError::UnknownIssuer
            | CertificateError::BadSignature
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    )
}

#[derive(Debug)]
struct WebServerVerifier {
    by_authority: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCheck for WebServerVerifier {
    fn verify_certificate(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.trusted.iter().any(|trusted| trusted == end_entity) {
            verify_time_and_name(end_entity, server_name, now)?;
            return Ok(ServerCertVerified::assertion());
        }
        self.by_authority
            .verify_server_cert(end_entity, intermediates, server_name, &[], now)
    }
}

fn verify_time_and_name(
    certificate: &CertificateDer<'_>,
    server_name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), Error> {
    let parsed = parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let now = unix_secs(now);
    if now > parsed.validity().not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    if now < parsed.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    let has_names = matches!(parsed.subject_alternative_name(), Ok(Some(_)) | Err(_));
    if has_names {
        return verify_server_name(&ParsedCertificate::try_from(certificate)?, server_name);
    }
    // Some devices create certificates with only a common name. curl accepts these, too.
    let names = parsed.subject().iter_common_name();
    let names: Vec<_> = names.filter_map(|name| name.as_str().ok()).collect();
    if names
        .iter()
        .any(|name| name.eq_ignore_ascii_case(&server_name.to_str()))
    {
        return Ok(());
    }
    let error = CertificateError::NotValidForNameContext {
        expected: server_name.to_owned(),
        presented: names
            .iter()
            .map(|name| format!("CommonName({name:?})"))
            .collect(),
    };
    Err(error.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};

    use super::*;

    const START: u64 = 1_700_000_000;
    const END: u64 = START + 1_000;

    /// A self-signed certificate.
    fn self_signed(common_name: &str, names: &[&str], is_ca: IsCa) -> CertificateDer<'static> {
        let names: Vec<_> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut params = CertificateParams::new(names).unwrap();
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.is_ca = is_ca;
        let at = |seconds| time::OffsetDateTime::from_unix_timestamp(seconds).unwrap();
        params.not_before = at(START.cast_signed());
        params.not_after = at(END.cast_signed());
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        params.self_signed(&key).unwrap().der().clone()
    }

    #[test]
    fn listed_certificates_are_accepted() {
        let ca = || IsCa::Ca(BasicConstraints::Unconstrained);
        let listed = [
            self_signed("dev", &["127.0.0.1", "dev.example.com"], ca()),
            self_signed("dev", &["127.0.0.1"], IsCa::ExplicitNoCa),
            self_signed("localhost", &[], ca()),
        ];
        let other = self_signed("dev", &["127.0.0.1"], ca());
        let verifier = web_server_verifier(&listed).unwrap();
        for (certificate, name, now, accepted) in [
            (&listed[0], "127.0.0.1", START, true),
            (&listed[0], "dev.example.com", END, true),
            (&listed[0], "dev", START, false),
            (&listed[0], "127.0.0.2", START, false),
            (&listed[0], "127.0.0.1", END + 1, false),
            (&listed[0], "127.0.0.1", START - 1, false),
            (&listed[1], "127.0.0.1", START, true),
            (&listed[2], "LocalHost", START, true),
            (&listed[2], "other", START, false),
            (&other, "127.0.0.1", START, false),
        ] {
            let server = ServerName::try_from(name).unwrap();
            let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
            let verified = verifier.verify_server_cert(certificate, &[], &server, &[], now);
            assert_eq!(verified.is_ok(), accepted, "{name} {now:?}: {verified:?}");
        }
    }

    #[test]
    fn invalid_certificates_are_rejected() {
        assert!(web_server_verifier(&[]).is_err());
        assert!(web_server_verifier(&[CertificateDer::from(vec![1, 2, 3])]).is_err());
    }
}
