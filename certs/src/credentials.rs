//! A node's own credentials: its certificate chain, its private key, and the authority of its cluster.

mod anchors;
mod error;
mod former;
mod pem;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::CertificateError::{NotValidForName, NotValidForNameContext, UnknownIssuer};
use rustls::Error::InvalidCertificate;
use rustls::sign::CertifiedKey;
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};

pub(crate) use self::anchors::TrustAnchors;
pub use self::error::{CredentialsError, PemMistake};
use self::former::StoredCertificate;
pub(crate) use self::pem::Pem;
use crate::enrolment::Enrolment;
use crate::files::read_pem;
use crate::identity::{self, Identity, Kind};
use crate::provider::provider;
use crate::terms::Terms;
use crate::validity::{format_utc, unix_secs, unix_time};

/// A node's certificate with its key, and the authority of its cluster. All have been checked to belong together.
/// Cloning is cheap.
#[derive(Clone)]
pub struct Credentials {
    identity: Identity,
    certified: Arc<CertifiedKey>,
    anchors: TrustAnchors,
    not_before: i64,
    not_after: i64,
    /// The last issued certificate, and then the [former] ones.
    stored: Arc<[StoredCertificate]>,
    /// The index in `stored` of the certificate that the fields above describe.
    selected: usize,
    ca_path: PathBuf,
    cert_path: PathBuf,
}

impl Credentials {
    /// Loads three PEM files, and checks them against each other and the system's clock.
    ///
    /// `ca` may contain several authorities of the cluster, while one is being replaced. `cert` contains the leaf
    /// and the necessary intermediates. `key` may contain two keys, of which the matching one is used. While a
    /// renewed certificate is not valid yet, the result has the former one that the renewal has kept in `key`.
    ///
    /// # Errors
    /// Returns a [`CredentialsError`], which names the file and the remedy.
    pub fn load(ca: &Path, cert: &Path, key: &Path) -> Result<Self, CredentialsError> {
        let now = DefaultTimeProvider
            .current_time()
            .ok_or(CredentialsError::NoClock)?;
        let credentials = Self::read(ca, cert, key)?.at(unix_secs(now));
        credentials.check_time(now)?;
        Ok(credentials)
    }

    /// Like [`Self::load`], without [`Self::check_time`].
    ///
    /// # Errors
    /// Returns the errors of [`Self::load`].
    pub fn read(ca: &Path, cert: &Path, key: &Path) -> Result<Self, CredentialsError> {
        Self::check(
            Pem::new(ca, &read_pem(ca)?),
            Pem::new(cert, &read_pem(cert)?),
            Pem::new(key, &read_pem(key)?),
        )
    }

    /// Like [`Self::read`], for files that the caller has read: the path and the contents of each.
    #[doc(hidden)]
    pub fn from_read_files(files: [(&Path, &[u8]); 3]) -> Result<Self, CredentialsError> {
        let [ca, cert, key] = files.map(|(path, content)| Pem::new(path, content));
        Self::check(ca, cert, key)
    }

    /// Creates credentials from the contents of the three files. They are checked against each other, but not
    /// against a clock: see [`Self::check_time`].
    ///
    /// # Errors
    /// Returns the errors of [`Self::load`], with the file names `ca.pem`, `cert.pem` and `key.pem`.
    pub fn from_pem(ca: &[u8], cert: &[u8], key: &[u8]) -> Result<Self, CredentialsError> {
        let pem = |path: &'static str, content| Pem::new(Path::new(path), content);
        Self::check(
            pem("ca.pem", ca),
            pem("cert.pem", cert),
            pem("key.pem", key),
        )
    }

    /// Like [`Self::from_pem`], for contents that are all from `file`, which errors name.
    ///
    /// # Errors
    /// Returns the errors of [`Self::load`].
    pub fn from_embedded_pem(
        file: &Path,
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
    ) -> Result<Self, CredentialsError> {
        Self::check(
            Pem::new(file, ca),
            Pem::new(file, cert),
            Pem::new(file, key),
        )
    }

    /// Like [`Self::from_embedded_pem`], but also accepts an enrolment certificate: see [`Self::enrolment`].
    ///
    /// # Errors
    /// Returns the errors of [`Self::load`].
    pub fn from_join_file(
        file: &Path,
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
    ) -> Result<Self, CredentialsError> {
        let [ca, cert, key] = [ca, cert, key].map(|content| Pem::new(file, content));
        let enrolment = cert.certificates()?.first().and_then(Enrolment::of);
        Self::check_with(TrustAnchors::read(ca)?, file, cert, key, enrolment)
    }

    /// Checks that the certificate and the authority are valid at this time.
    ///
    /// # Errors
    /// Returns [`CredentialsError::Expired`] or [`CredentialsError::NotYetValid`].
    pub fn check_time(&self, now: UnixTime) -> Result<(), CredentialsError> {
        let now = unix_secs(now);
        if now > self.anchors.not_after {
            return Err(CredentialsError::Expired {
                path: self.ca_path.clone(),
                not_after: self.anchors.not_after,
                until: format_utc(self.anchors.not_after),
            });
        }
        if now > self.not_after {
            return Err(CredentialsError::Expired {
                path: self.cert_path.clone(),
                not_after: self.not_after,
                until: format_utc(self.not_after),
            });
        }
        if now < self.not_before {
            return Err(CredentialsError::NotYetValid {
                path: self.cert_path.clone(),
                from: format_utc(self.not_before),
                now: format_utc(now),
            });
        }
        Ok(())
    }

    /// The identity in the certificate.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Whether one key has signed both certificates. Names cannot show that: all authorities of the mesh have the same.
    #[doc(hidden)]
    #[must_use]
    pub fn has_issuer_of(&self, other: &Self) -> bool {
        let issuer_key = |it: &Self| {
            let (leaf, intermediates) = it.chain().split_first()?;
            let path = it
                .anchors
                .verify_path(leaf, intermediates, unix_time(it.not_before));
            Some(path.ok()?.issuer_key)
        };
        issuer_key(self) == issuer_key(other)
    }

    /// Returns the enrolment certificate, if this is one. It can only request an identity, and [`Self::identity`] has its
    /// prefix as the name.
    #[must_use]
    pub fn enrolment(&self) -> Option<Enrolment> {
        self.chain().first().and_then(Enrolment::of)
    }

    /// The terms in the certificate.
    #[must_use]
    pub fn terms(&self) -> Terms {
        self.chain().first().map(Terms::of).unwrap_or_default()
    }

    /// Whether a renewal can extend the certificate, which it cannot beyond a final end.
    #[must_use]
    pub fn is_renewable(&self) -> bool {
        self.terms()
            .until
            .is_none_or(|until| until > self.not_after)
    }

    /// The last second in which the certificate can be renewed, in Unix seconds: its expiry, or the end of its grace.
    #[must_use]
    pub fn renewable_until(&self) -> i64 {
        self.terms().renewable_until(self.not_after)
    }

    /// When the certificate chain becomes valid, in Unix seconds.
    #[must_use]
    pub fn not_before(&self) -> i64 {
        self.not_before
    }

    /// When the certificate chain expires, in Unix seconds.
    #[must_use]
    pub fn not_after(&self) -> i64 {
        self.not_after
    }

    /// When the last of the authorities expires, in Unix seconds.
    #[must_use]
    pub fn authority_not_after(&self) -> i64 {
        self.anchors.not_after
    }

    /// The certificate chain, leaf first.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    /// Whether both have the same authorities.
    #[must_use]
    pub fn has_authorities_of(&self, other: &Self) -> bool {
        self.anchors.is_same(&other.anchors)
    }

    /// Returns this certificate and key with the authorities of `other`.
    ///
    /// # Errors
    /// Returns an error if none of them has issued the certificate.
    pub fn with_authorities_of(&self, other: &Self) -> Result<Self, CredentialsError> {
        let credentials = Self {
            anchors: other.anchors.clone(),
            ca_path: other.ca_path.clone(),
            ..self.clone()
        };
        credentials.check_chain()?;
        Ok(credentials)
    }

    /// The certificates of the authorities, in PEM.
    #[must_use]
    pub fn authorities_pem(&self) -> String {
        crate::chain::to_pem(&self.anchors.certificates)
    }

    /// The public keys of the authorities, in DER.
    pub fn authority_keys(&self) -> impl Iterator<Item = &[u8]> {
        let roots = self.anchors.roots.roots.iter();
        roots.map(|root| root.subject_public_key_info.as_ref())
    }

    /// Returns another certificate and key with these authorities.
    pub(crate) fn with_certificate(
        &self,
        cert: Pem<'_>,
        key: Pem<'_>,
    ) -> Result<Self, CredentialsError> {
        Self::check_with(self.anchors.clone(), &self.ca_path, cert, key, None)
    }

    pub(crate) fn certified(&self) -> &Arc<CertifiedKey> {
        &self.certified
    }

    pub(crate) fn anchors(&self) -> &TrustAnchors {
        &self.anchors
    }

    fn check(ca: Pem<'_>, cert: Pem<'_>, key: Pem<'_>) -> Result<Self, CredentialsError> {
        Self::check_with(TrustAnchors::read(ca)?, ca.path, cert, key, None)
    }

    fn check_with(
        anchors: TrustAnchors,
        ca: &Path,
        cert: Pem<'_>,
        key: Pem<'_>,
        enrolment: Option<Enrolment>,
    ) -> Result<Self, CredentialsError> {
        let chain = cert.certificates()?;
        let invalid = |why: String| CredentialsError::BadCertificate {
            path: cert.path.to_owned(),
            why,
        };

        let identity = match (enrolment, chain.first()) {
            (Some(enrolment), _) => enrolment.prefix,
            (None, Some(leaf)) => {
                Identity::from_certificate(leaf).map_err(|source| CredentialsError::Identity {
                    path: cert.path.to_owned(),
                    source,
                })?
            }
            (None, None) => return Err(invalid("it is empty".to_owned())),
        };
        if let Some(other) = anchors.other_cluster(&identity.cluster) {
            return Err(CredentialsError::OtherCluster {
                ca: ca.to_owned(),
                ca_cluster: other.clone(),
                cert: cert.path.to_owned(),
                identity,
            });
        }

        let (certified, key_der) = certify(cert, key)?;
        let latest = StoredCertificate::new(chain, key_der).map_err(invalid)?;
        let credentials = Self {
            identity,
            certified: Arc::new(certified),
            anchors,
            not_before: latest.not_before,
            not_after: latest.not_after,
            stored: latest.with_former(key),
            selected: 0,
            ca_path: ca.to_owned(),
            cert_path: cert.path.to_owned(),
        };
        credentials.check_chain()?;
        Ok(credentials)
    }

    /// Verifies the own chain as peers will do, at a time at which all of it is valid. Whether it is valid now is
    /// checked by [`Self::check_time`].
    fn check_chain(&self) -> Result<(), CredentialsError> {
        let invalid = |why: String| CredentialsError::BadCertificate {
            path: self.cert_path.clone(),
            why,
        };
        let chain_error = |error: rustls::Error| {
            if error == InvalidCertificate(UnknownIssuer) {
                CredentialsError::WrongAuthority {
                    cert: self.cert_path.clone(),
                    ca: self.ca_path.clone(),
                    cluster: self.identity.cluster.clone(),
                }
            } else if let InvalidCertificate(NotValidForName | NotValidForNameContext { .. }) =
                error
            {
                invalid(format!(
                    "it belongs to a proxy, but lacks the DNS name {}, which clients require",
                    self.identity.cluster.proxy_dns_name()
                ))
            } else {
                invalid(error.to_string())
            }
        };
        let at = UnixTime::since_unix_epoch(Duration::from_secs(
            u64::try_from(self.not_before)
                .map_err(|_| invalid("its validity begins before 1970".to_owned()))?,
        ));
        let [leaf, intermediates @ ..] = self.chain() else {
            return Err(invalid("it is empty".to_owned()));
        };
        if self.enrolment().is_some() {
            self.anchors
                .verify_path(leaf, intermediates, at)
                .map_err(chain_error)?;
        } else {
            self.anchors
                .verify_client(leaf, intermediates, at)
                .map_err(chain_error)?;
        }
        let name = identity::checked_server_name(&self.identity.cluster).map_err(invalid)?;
        if self.identity.kind == Kind::Proxy {
            self.anchors
                .verify_server(leaf, intermediates, &name, at)
                .map_err(chain_error)?;
        }
        Ok(())
    }
}

/// Combines a certificate chain with the matching key of a file, and also returns that key.
pub(crate) fn certify(
    cert: Pem<'_>,
    key: Pem<'_>,
) -> Result<(CertifiedKey, PrivateKeyDer<'static>), CredentialsError> {
    for der in [Some(key.private_key()?), key.previous_key()]
        .into_iter()
        .flatten()
    {
        let signing_key = provider()
            .key_provider
            .load_private_key(der.clone_key())
            .map_err(|e| CredentialsError::BadKey {
                path: key.path.to_owned(),
                why: e.to_string(),
            })?;
        let certified = CertifiedKey::new(cert.certificates()?, signing_key);
        match certified.keys_match() {
            Ok(()) => return Ok((certified, der)),
            Err(rustls::Error::InconsistentKeys(_)) => {}
            Err(e) => {
                return Err(CredentialsError::BadCertificate {
                    path: cert.path.to_owned(),
                    why: e.to_string(),
                });
            }
        }
    }
    Err(CredentialsError::KeyMismatch {
        key: key.path.to_owned(),
        cert: cert.path.to_owned(),
    })
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .field("not_after", &format_utc(self.not_after))
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
