//! Parses PEM files, with errors that name common mistakes.

use std::path::Path;

use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::error::{CredentialsError, FOUND_CERTIFICATE, FOUND_KEY};
use crate::text::describe_pem_error;

/// The maximum number of certificates in one file: a chain, or several authorities while one is replaced.
pub(super) const CERTIFICATES_MAX: usize = 16;

/// The path and the contents of a file.
#[derive(Clone, Copy)]
pub(crate) struct Pem<'a> {
    pub(super) path: &'a Path,
    pub(super) content: &'a [u8],
}

impl<'a> Pem<'a> {
    pub(crate) fn new(path: &'a Path, content: &'a [u8]) -> Self {
        Self { path, content }
    }

    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        let not_pem = |why: String| CredentialsError::NotPem {
            path: self.path.to_owned(),
            expected: "certificate in PEM (BEGIN CERTIFICATE)",
            why,
        };
        let mut certificates = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(self.content) {
            certificates
                .push(certificate.map_err(|e| not_pem(format!(": {}", describe_pem_error(&e))))?);
            if certificates.len() > CERTIFICATES_MAX {
                return Err(not_pem(format!(
                    ", or too many of them: the limit is {CERTIFICATES_MAX}"
                )));
            }
        }
        if certificates.is_empty() {
            let hint = match PrivateKeyDer::from_pem_slice(self.content) {
                Ok(_) => FOUND_KEY,
                Err(_) => "",
            };
            return Err(not_pem(hint.to_owned()));
        }
        Ok(certificates)
    }

    /// The second key, which a renewal leaves in the file.
    pub(super) fn previous_key(&self) -> Option<PrivateKeyDer<'static>> {
        PrivateKeyDer::pem_slice_iter(self.content).nth(1)?.ok()
    }

    pub(super) fn private_key(&self) -> Result<PrivateKeyDer<'static>, CredentialsError> {
        PrivateKeyDer::from_pem_slice(self.content).map_err(|error| {
            let why = if CertificateDer::from_pem_slice(self.content).is_ok() {
                FOUND_CERTIFICATE.to_owned()
            } else if self.content.windows(9).any(|text| text == b"ENCRYPTED") {
                ", but an encrypted one: store it decrypted, and readable only by the node"
                    .to_owned()
            } else {
                format!(": {}", describe_pem_error(&error))
            };
            CredentialsError::NotPem {
                path: self.path.to_owned(),
                expected: "private key in PEM (BEGIN PRIVATE KEY)",
                why,
            }
        })
    }
}
