//! The renewal of a certificate: a request that the current key and a new one sign, and the checks of the answer.
//! An enrolment is a renewal of an enrolment certificate.

mod signing;

use std::path::Path;
use std::{fmt, io};

use rustls::SignatureScheme;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateSigningRequestDer, UnixTime};

pub use self::signing::Applicant;
use crate::credentials::{Pem, certify};
use crate::validity::unix_secs;
use crate::{AuthorityError, Credentials, Csr, KeyKind, chain, read_pem, replace_file};

/// Precedes the signed bytes, so that the signature has no other use.
const CONTEXT: &[u8] = b"mesh-renew-1\0";

/// One scheme for each kind of key.
const SCHEMES: [SignatureScheme; 5] = [
    SignatureScheme::ED25519,
    SignatureScheme::ECDSA_NISTP256_SHA256,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::RSA_PSS_SHA256,
];

/// A renewal in progress: the new key, and the request for its certificate.
#[derive(Debug)]
pub struct Renewal {
    csr: Csr,
    request: RenewalRequest,
}

impl Renewal {
    /// Generates a key and a request. The key is Ed25519 if the current one is, and otherwise P-256.
    ///
    /// # Errors
    /// Returns [`RenewalError::Request`] if no key or signature could be created.
    pub fn new(current: &Credentials) -> Result<Self, RenewalError> {
        let signer = current.certified().key.choose_scheme(&SCHEMES);
        let signer = signer.ok_or_else(|| bad_request("this kind of key cannot sign it"))?;
        let kind = if signer.scheme() == SignatureScheme::ED25519 {
            KeyKind::Ed25519
        } else {
            KeyKind::EcdsaP256
        };
        let csr = Csr::generate(current.identity().clone(), &[], &[], kind).map_err(bad_request)?;
        let request = RenewalRequest {
            request: csr.csr_pem().to_owned(),
            certificate: chain::to_pem(current.chain()),
            signature: signer
                .sign(&signed_bytes(csr.csr_pem())?)
                .map_err(bad_request)?,
            is_temporary: false,
        };
        Ok(Self { csr, request })
    }

    /// The request for the signer. It contains no secret.
    #[must_use]
    pub fn request(&self) -> &RenewalRequest {
        &self.request
    }

    /// Checks the signer's answer: a certificate, followed by any intermediates.
    ///
    /// # Errors
    /// Returns [`RenewalError::Answer`] unless the certificate has the requested identity and the new key, is from an
    /// authority of `current`, and is valid at `now`.
    pub fn accept(
        &self,
        current: &Credentials,
        cert_pem: &str,
        now: UnixTime,
    ) -> Result<Renewed, RenewalError> {
        let path = Path::new("new certificate");
        let mut key_pem = self.csr.key_pem().to_owned();
        // An enrolment certificate is no identity to return to, and other machines share its key.
        if current.enrolment().is_none() {
            key_pem += &current.former_pem(unix_secs(now));
        }
        let received = Pem::new(path, cert_pem.as_bytes())
            .certificates()
            .map_err(bad_answer)?;
        let (leaf, offered) = received
            .split_first()
            .ok_or_else(|| bad_answer("it is empty"))?;
        // A proxy could append a certificate with other dates, so only verified ones are kept. If the verification
        // fails, that of the credentials names the reason.
        let intermediates = current
            .anchors()
            .verify_path(leaf, offered, now)
            .map(|path| path.intermediates)
            .unwrap_or_default();
        // Encoded again, so that no other text of the answer reaches a file.
        let cert_pem = chain::to_pem(&[vec![leaf.clone()], intermediates].concat());
        let credentials = current
            .with_certificate(
                Pem::new(path, cert_pem.as_bytes()),
                Pem::new(Path::new("new key"), key_pem.as_bytes()),
            )
            .and_then(|new| new.check_time(now).map(|()| new))
            .map_err(bad_answer)?;
        let identity = credentials.identity();
        let is_requested = match current.enrolment() {
            Some(enrolment) => {
                enrolment.has_prefix_of(identity)
                    && credentials.terms().enrolled_by == Some(enrolment.serial)
            }
            None => identity == self.csr.identity(),
        };
        if !is_requested {
            return Err(bad_answer(format!("it is the certificate of {identity}")));
        }
        Ok(Renewed {
            cert_pem,
            key_pem,
            credentials,
        })
    }
}

/// The request that a signer receives.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RenewalRequest {
    /// A PKCS #10 request in PEM, signed by the new key.
    pub request: String,
    /// The current certificate with its intermediates, in PEM.
    pub certificate: String,
    /// The current key's signature over `mesh-renew-1`, a zero byte, and the DER of `request`.
    pub signature: Vec<u8>,
    /// In an enrolment, requests a [temporary](crate::Enrolment::is_temporary) name. The signature does not cover it.
    pub is_temporary: bool,
}

impl RenewalRequest {
    /// Creates a request from its received fields.
    #[must_use]
    pub fn new(request: String, certificate: String, signature: Vec<u8>) -> Self {
        Self {
            request,
            certificate,
            signature,
            is_temporary: false,
        }
    }
}

/// A renewed certificate that has passed all checks, with its key.
#[derive(Clone)]
#[non_exhaustive]
pub struct Renewed {
    /// The new credentials.
    pub credentials: Credentials,
    /// The certificate in PEM, followed by any intermediates.
    pub cert_pem: String,
    /// The private key in PEM (PKCS #8), followed by blocks with the former certificates and their keys.
    pub key_pem: String,
}

impl Renewed {
    /// Replaces the files of a certificate and its key. The key's file is written first, with the new key and the one of
    /// the previous certificate, so the files belong together at every moment.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or replaced.
    pub fn save(&self, cert: &Path, key: &Path) -> io::Result<()> {
        if mesh_os::fs::canonicalize(cert)? == mesh_os::fs::canonicalize(key)? {
            return replace_file(
                cert,
                format!("{}{}", self.cert_pem, self.key_pem).as_bytes(),
            );
        }
        let read = |path| read_pem(path).map_err(io::Error::other);
        let (_, previous) = certify(Pem::new(cert, &read(cert)?), Pem::new(key, &read(key)?))
            .map_err(io::Error::other)?;
        // The new key comes first, because other programs read only one.
        let both = format!("{}{}", self.key_pem, chain::der_key_to_pem(&previous));
        replace_file(key, both.as_bytes())?;
        replace_file(cert, self.cert_pem.as_bytes())
    }
}

/// Returns the key that belongs to `cert`, of the two that [`Renewed::save`] leaves in a file. All are in PEM. If none
/// does, returns `keys` unchanged, so that the caller reports the error.
#[must_use]
pub fn select_key(cert: &[u8], keys: Vec<u8>) -> Vec<u8> {
    let path = Path::new("");
    match certify(Pem::new(path, cert), Pem::new(path, &keys)) {
        Ok((_, key)) => chain::der_key_to_pem(&key).into_bytes(),
        Err(_) => keys,
    }
}

impl fmt::Debug for Renewed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Renewed")
            .field("credentials", &self.credentials)
            .finish_non_exhaustive()
    }
}

/// A certificate was not renewed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RenewalError {
    /// The request could not be created, or is malformed.
    #[error("the renewal request is not valid: {0}")]
    Request(String),
    /// The current certificate gives no right to a new one.
    #[error("{0}")]
    Refused(String),
    /// The authority could not issue the certificate.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The answer failed a check.
    #[error("the signer's answer is not valid: {0}")]
    Answer(String),
}

fn bad_request(why: impl fmt::Display) -> RenewalError {
    RenewalError::Request(why.to_string())
}

fn bad_answer(why: impl fmt::Display) -> RenewalError {
    RenewalError::Answer(why.to_string())
}

fn signed_bytes(csr_pem: &str) -> Result<Vec<u8>, RenewalError> {
    let der = CertificateSigningRequestDer::from_pem_slice(csr_pem.as_bytes())
        .map_err(|error| bad_request(crate::describe_pem_error(&error)))?;
    Ok([CONTEXT, der.as_ref()].concat())
}

#[cfg(test)]
mod tests;
