//! Checks the signature of a handshake, which proves that the peer has the key of its certificate. All verifiers of
//! this crate share these checks, and differ only in the certificates that they accept.

use std::fmt;
use std::sync::{Arc, LazyLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::{CertificateError, DigitallySignedStruct, Error, PeerMisbehaved, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use webpki::RawPublicKeyEntity;

use crate::pinned::public_key;
use crate::provider;

static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> =
    LazyLock::new(|| provider().signature_verification_algorithms);

/// How a verifier checks signatures.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Signatures {
    /// Between nodes, which use only TLS 1.3.
    Mesh,
    /// TLS 1.2 and 1.3.
    Web,
    /// Like `Web`, but the rest of the certificate need not be acceptable to rustls.
    BareKey,
    /// Accepts any signature, so the peer is **not authenticated**.
    Unchecked,
}

impl Signatures {
    pub(crate) fn verify_tls12(
        self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self {
            Self::Mesh => Err(Error::General("TLS 1.2 is not supported".to_owned())),
            Self::Web => crypto::verify_tls12_signature(message, cert, dss, &ALGORITHMS),
            Self::BareKey => verify_tls12_with_bare_key(message, cert, dss),
            Self::Unchecked => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    pub(crate) fn verify_tls13(
        self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self {
            Self::Mesh | Self::Web => {
                crypto::verify_tls13_signature(message, cert, dss, &ALGORITHMS)
            }
            Self::BareKey => {
                let key = public_key(cert)?;
                crypto::verify_tls13_signature_with_raw_key(message, &key, dss, &ALGORITHMS)
            }
            Self::Unchecked => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    pub(crate) fn schemes() -> Vec<SignatureScheme> {
        ALGORITHMS.supported_schemes()
    }
}

/// rustls has this function only for TLS 1.3.
fn verify_tls12_with_bare_key(
    message: &[u8],
    cert: &CertificateDer<'_>,
    dss: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let (_, algorithms) = ALGORITHMS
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

/// Decides which certificates of servers are accepted.
pub(crate) trait ServerCheck: fmt::Debug + Send + Sync {
    fn verify_certificate(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error>;
}

/// Combines the check of a server's certificate with that of its signature.
pub(crate) fn server_verifier(
    certificates: Box<dyn ServerCheck>,
    signatures: Signatures,
) -> Arc<dyn ServerCertVerifier> {
    Arc::new(ServerVerifier {
        certificates,
        signatures,
    })
}

#[derive(Debug)]
struct ServerVerifier {
    certificates: Box<dyn ServerCheck>,
    signatures: Signatures,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.certificates
            .verify_certificate(end_entity, intermediates, server_name, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls12(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signatures.verify_tls13(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Signatures::schemes()
    }
}
