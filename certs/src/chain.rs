//! Chains of certificates, and their encoding in PEM.

use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;

use crate::credentials::Pem;
use crate::identity;

/// The most intermediates in a sequence. Anyone can present one, and each intermediate may cost a signature check.
const INTERMEDIATES_MAX: usize = 4;

/// Converts a certificate with its intermediates from PEM to a sequence in DER.
pub(crate) fn to_der_sequence(pem: &str) -> Option<Vec<u8>> {
    let chain = Pem::new("chain".as_ref(), pem.as_bytes())
        .certificates()
        .ok()?;
    Some(yasna::construct_der(|writer| {
        writer.write_sequence(|fields| {
            for certificate in &chain {
                fields.next().write_der(certificate);
            }
        });
    }))
}

/// Splits the result of [`to_der_sequence`].
pub(crate) fn from_der_sequence(der: &[u8]) -> Option<Vec<CertificateDer<'static>>> {
    let chain = yasna::parse_der(der, |reader| {
        reader.collect_sequence_of(|field| field.read_der().map(CertificateDer::from))
    });
    chain
        .ok()
        .filter(|chain| chain.len() <= 1 + INTERMEDIATES_MAX)
}

/// Returns the intermediates of `certificate` that are in `known`, its issuer first. A root is not part of a chain.
pub(crate) fn intermediates(
    certificate: &CertificateDer<'_>,
    known: &[CertificateDer<'static>],
) -> Vec<CertificateDer<'static>> {
    let mut candidates: Vec<_> = known
        .iter()
        .filter_map(|der| Some((der, identity::parse(der).ok()?)))
        .filter(|(_, parsed)| !is_root(parsed))
        .collect();
    let mut chain = Vec::new();
    let Ok(mut last) = identity::parse(certificate) else {
        return chain;
    };
    while let Some(index) = candidates
        .iter()
        .position(|(_, issuer)| is_issuer(issuer, &last))
    {
        let (der, issuer) = candidates.remove(index);
        chain.push(der.clone());
        last = issuer;
    }
    chain
}

pub(crate) fn is_root(certificate: &X509Certificate<'_>) -> bool {
    is_issuer(certificate, certificate)
}

/// Compares names and key identifiers. Two authorities have the same name while one replaces the other.
fn is_issuer(issuer: &X509Certificate<'_>, issued: &X509Certificate<'_>) -> bool {
    let wanted = issued.extensions().iter().find_map(|extension| {
        let ParsedExtension::AuthorityKeyIdentifier(authority) = extension.parsed_extension()
        else {
            return None;
        };
        Some(authority.key_identifier.as_ref()?.0)
    });
    issuer.subject().as_raw() == issued.issuer().as_raw()
        && wanted
            .zip(key_identifier(issuer))
            .is_none_or(|(wanted, own)| wanted == own)
}

pub(crate) fn key_identifier<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a [u8]> {
    certificate.extensions().iter().find_map(|extension| {
        let ParsedExtension::SubjectKeyIdentifier(identifier) = extension.parsed_extension() else {
            return None;
        };
        Some(identifier.0)
    })
}

pub(crate) fn to_pem(chain: &[CertificateDer<'_>]) -> String {
    chain.iter().map(|der| encode("CERTIFICATE", der)).collect()
}

pub(crate) fn key_to_pem(key: &rcgen::KeyPair) -> String {
    encode("PRIVATE KEY", key.serialized_der())
}

pub(crate) fn der_key_to_pem(key: &PrivateKeyDer<'_>) -> String {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        PrivateKeyDer::Pkcs8(_) | _ => "PRIVATE KEY",
    };
    encode(label, key.secret_der())
}

/// rcgen's own PEM has CRLF on Windows, which a join file would store as escapes.
pub(crate) fn encode(label: &str, der: &[u8]) -> String {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    pem::encode_config(&pem::Pem::new(label, der), config)
}
