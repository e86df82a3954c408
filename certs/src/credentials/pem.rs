//! Parses PEM files, with errors that name common mistakes.

use std::path::Path;

use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::error::{CredentialsError, PemMistake};
use crate::describe_pem_error;

/// The maximum number of certificates in one file: a chain, or several authorities while one is replaced.
pub(super) const CERTIFICATES_MAX: usize = 16;

const FOUND_KEY: &str = ", but a private key: are `cert` and `key` swapped?";
const FOUND_CERTIFICATE: &str = ", but a certificate: are `cert` and `key` swapped?";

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
        let not_pem = |(why, mistake)| CredentialsError::NotPem {
            path: self.path.to_owned(),
            expected: "certificate in PEM (BEGIN CERTIFICATE)",
            why,
            mistake,
        };
        let mut certificates = Vec::new();
        for certificate in CertificateDer::pem_slice_iter(self.content) {
            certificates.push(certificate.map_err(|error| not_pem(describe(&error)))?);
            if certificates.len() > CERTIFICATES_MAX {
                let why = format!(", or too many of them: the limit is {CERTIFICATES_MAX}");
                return Err(not_pem((why, None)));
            }
        }
        if certificates.is_empty() {
            let hint = match PrivateKeyDer::from_pem_slice(self.content) {
                Ok(_) => (FOUND_KEY.to_owned(), Some(PemMistake::FoundKey)),
                Err(_) => (String::new(), None),
            };
            return Err(not_pem(hint));
        }
        Ok(certificates)
    }

    /// The second key, which a renewal leaves in the file.
    pub(super) fn previous_key(&self) -> Option<PrivateKeyDer<'static>> {
        PrivateKeyDer::pem_slice_iter(self.content).nth(1)?.ok()
    }

    pub(super) fn private_key(&self) -> Result<PrivateKeyDer<'static>, CredentialsError> {
        PrivateKeyDer::from_pem_slice(self.content).map_err(|error| {
            let (why, mistake) = if CertificateDer::from_pem_slice(self.content).is_ok() {
                (
                    FOUND_CERTIFICATE.to_owned(),
                    Some(PemMistake::FoundCertificate),
                )
            } else if self.content.windows(9).any(|text| text == b"ENCRYPTED") {
                let why =
                    ", but an encrypted one: store it decrypted, and readable only by the node";
                (why.to_owned(), None)
            } else {
                describe(&error)
            };
            CredentialsError::NotPem {
                path: self.path.to_owned(),
                expected: "private key in PEM (BEGIN PRIVATE KEY)",
                why,
                mistake,
            }
        })
    }
}

/// Returns the fields `why` and `mistake` of [`CredentialsError::NotPem`] for an error of the parser.
fn describe(error: &pem::Error) -> (String, Option<PemMistake>) {
    let is_cut_off = matches!(
        error,
        pem::Error::MissingSectionEnd { .. } | pem::Error::IllegalSectionStart { .. }
    );
    let why = format!(": {}", describe_pem_error(error));
    (why, is_cut_off.then_some(PemMistake::CutOff))
}
