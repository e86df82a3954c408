//! Verifies an ordinary TLS server by its public key alone, whatever else its certificate contains.

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::{
    CertificateError, DigitallySignedStruct, Error, OtherError, PeerMisbehaved, SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use webpki::RawPublicKeyEntity;
use x509_parser::public_key::PublicKey;

use crate::identity::parse;
use crate::provider;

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
    Arc::new(PinVerifier {
        pins,
        algorithms: provider().signature_verification_algorithms,
    })
}

#[derive(Debug)]
struct PinVerifier {
    pins: Vec<KeyDigest>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut presented = KeyDigest::default();
        presented.copy_from_slice(digest(&SHA256, &public_key(end_entity)?).as_ref());
        if !self.pins.contains(&presented) {
            return Err(rejection(PinError::OtherKey(presented)));
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let (_, algorithms) = self
            .algorithms
            .mapping
            .iter()
            .find(|(scheme, _)| *scheme == dss.scheme)
            .ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
        let key = public_key(cert)?;
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        // In TLS 1.2, a scheme does not name the curve, so it has several algorithms.
        algorithms
            .iter()
            .any(|it| key.verify_signature(*it, message, dss.signature()).is_ok())
            .then(HandshakeSignatureValid::assertion)
            .ok_or_else(|| CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &public_key(cert)?, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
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
