//! Verifies an ordinary TLS server by its public key alone, whatever else its certificate contains.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::{CertificateError, Error, OtherError};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use x509_parser::public_key::PublicKey;

use crate::identity::parse;
use crate::signatures::{ServerCheck, Signatures, server_verifier};

/// The provider verifies no signature of a shorter key.
const RSA_BITS_MIN: usize = 2048;

/// The SHA-256 digest of a `SubjectPublicKeyInfo` (RFC 7469, section 2.4).
pub type KeyDigest = [u8; SHA256_OUTPUT_LEN];

/// Why [`verifier`] has rejected a key.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum PinError {
    /// Has the key of the server.
    #[error("its key is not pinned")]
    OtherKey(KeyDigest),
    /// No pin makes this key usable.
    #[error("its RSA key has fewer than {RSA_BITS_MIN} bits")]
    ShortKey,
}

impl PinError {
    /// Returns the cause of `error`, if it has this type.
    pub fn find_in(error: &Error) -> Option<Self> {
        let Error::InvalidCertificate(CertificateError::Other(other)) = error else {
            return None;
        };
        other.0.downcast_ref().copied()
    }
}

/// Accepts the servers that sign the handshake with one of these keys.
pub fn verifier(pins: Vec<KeyDigest>) -> Arc<dyn ServerCertVerifier> {
    server_verifier(Box::new(PinVerifier { pins }), Signatures::BareKey)
}

#[derive(Debug)]
struct PinVerifier {
    pins: Vec<KeyDigest>,
}

impl ServerCheck for PinVerifier {
    fn verify_certificate(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut presented = KeyDigest::default();
        presented.copy_from_slice(digest(&SHA256, &public_key(end_entity)?).as_ref());
        if !self.pins.contains(&presented) {
            return Err(rejection(PinError::OtherKey(presented)));
        }
        Ok(ServerCertVerified::assertion())
    }
}

/// The parser of rustls would reject certificates of version 1, and those with unknown critical extensions.
pub(crate) fn public_key(
    certificate: &CertificateDer<'_>,
) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
    let parsed = parse(certificate).map_err(|_| CertificateError::BadEncoding)?;
    let key = parsed.public_key();
    if matches!(key.parsed(), Ok(PublicKey::RSA(rsa)) if rsa.modulus.len() * 8 < RSA_BITS_MIN) {
        return Err(rejection(PinError::ShortKey));
    }
    Ok(key.raw.to_vec().into())
}

fn rejection(error: PinError) -> Error {
    CertificateError::Other(OtherError(Arc::new(error))).into()
}
