//! The authorities of other clusters, which a proxy trusts only for the proxies of those clusters.

use std::fmt;
use std::path::{Path, PathBuf};

use mesh_proto::name::Cluster;
use rustls::CertificateError;
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::credentials::{Credentials, CredentialsError, Pem, TrustAnchors};
use crate::identity::{Identity, Kind, proxy_server_name};
use crate::rejection::Rejection;
use crate::validity::{format_utc, unix_secs};

/// The authority of another cluster. It is trusted only for the proxies of that cluster. Cloning is cheap.
#[derive(Clone)]
pub struct ForeignAuthority {
    cluster: Cluster,
    anchors: TrustAnchors,
}

/// The clusters that are currently trusted. Each handshake queries this, so the set may change while the
/// server runs.
pub trait TrustedClusters: fmt::Debug + Send + Sync {
    /// Returns the authority of a cluster if it is trusted.
    fn authority(&self, cluster: &Cluster) -> Option<ForeignAuthority>;
}

/// Trusts no other cluster.
impl TrustedClusters for () {
    fn authority(&self, _: &Cluster) -> Option<ForeignAuthority> {
        None
    }
}

impl ForeignAuthority {
    /// Creates the authority of `cluster` from a PEM file, which may contain several authorities while one is
    /// being replaced. `path` is used in errors.
    ///
    /// # Errors
    /// Returns an error if the file is not valid. An expired authority is accepted here, but verifies no
    /// certificate.
    pub fn from_pem(
        cluster: &Cluster,
        path: &Path,
        pem: &[u8],
    ) -> Result<Self, ForeignAuthorityError> {
        let anchors = TrustAnchors::read(Pem::new(path, pem))?;
        if let Some(other) = anchors.other_cluster(cluster) {
            return Err(ForeignAuthorityError::OtherCluster {
                path: path.to_owned(),
                wanted: cluster.clone(),
                found: other.clone(),
            });
        }
        let cluster = cluster.clone();
        Ok(Self { cluster, anchors })
    }

    /// The cluster for whose proxies it is trusted.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// When the last of the authorities expires, in Unix seconds.
    #[must_use]
    pub fn not_after(&self) -> i64 {
        self.anchors.not_after
    }

    /// Checks that the authority has not expired. webpki checks the validity of certificates, but not that of
    /// their trust anchor.
    ///
    /// # Errors
    /// Returns [`CertificateError::Expired`].
    pub(crate) fn check_time(&self, now: UnixTime) -> Result<(), rustls::Error> {
        if unix_secs(now) > self.anchors.not_after {
            return Err(CertificateError::Expired.into());
        }
        Ok(())
    }

    /// Whether both have the same cluster and authorities.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.anchors.is_same(&other.anchors)
    }

    /// The public keys of the authorities, in DER.
    #[doc(hidden)]
    pub fn keys(&self) -> impl Iterator<Item = &[u8]> {
        let roots = self.anchors.roots.roots.iter();
        roots.map(|root| root.subject_public_key_info.as_ref())
    }

    /// Whether it has a key in common with the own cluster's authority. Its holder could issue certificates for both.
    #[must_use]
    pub fn shares_key_with_own(&self, own: &Credentials) -> bool {
        self.anchors.shares_key_with(own.anchors())
    }

    /// Verifies a chain, leaf first, of a client that must be a proxy of this cluster.
    ///
    /// # Errors
    /// Returns the reason if the chain is rejected.
    pub fn verify_client(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = self.check_proxy(chain, now)?;
        self.anchors.verify_client(leaf, intermediates, now)?;
        Ok(())
    }

    /// Verifies a chain, leaf first, of a server that must be a proxy of this cluster.
    ///
    /// # Errors
    /// Returns the reason if the chain is rejected.
    pub fn verify_server(
        &self,
        chain: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (leaf, intermediates) = self.check_proxy(chain, now)?;
        let name = proxy_server_name(&self.cluster);
        self.anchors
            .verify_server(leaf, intermediates, &name, now)?;
        Ok(())
    }

    pub(crate) fn anchors(&self) -> &TrustAnchors {
        &self.anchors
    }

    /// Splits the chain into leaf and intermediates, and checks that the leaf claims to be a proxy of this cluster.
    fn check_proxy<'c, 'd>(
        &self,
        chain: &'c [CertificateDer<'d>],
        now: UnixTime,
    ) -> Result<(&'c CertificateDer<'d>, &'c [CertificateDer<'d>]), rustls::Error> {
        let [leaf, intermediates @ ..] = chain else {
            return Err(rustls::Error::NoCertificatesPresented);
        };
        let identity = Identity::from_certificate(leaf).map_err(Rejection::Identity)?;
        if identity.cluster != self.cluster {
            return Err(Rejection::UnknownCluster { identity }.into());
        }
        if identity.kind != Kind::Proxy {
            return Err(Rejection::ForeignKind { identity }.into());
        }
        self.check_time(now)?;
        Ok((leaf, intermediates))
    }
}

impl fmt::Debug for ForeignAuthority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForeignAuthority")
            .field("cluster", &self.cluster)
            .field("not_after", &format_utc(self.anchors.not_after))
            .finish_non_exhaustive()
    }
}

/// A file does not contain the authority of the other cluster.
#[derive(Debug, thiserror::Error)]
pub enum ForeignAuthorityError {
    /// The file does not contain a valid authority.
    #[error(transparent)]
    File(#[from] CredentialsError),
    /// The authority belongs to another cluster than expected.
    #[error("{}: is the authority of {found}, not of {wanted}", path.display())]
    OtherCluster {
        /// The file.
        path: PathBuf,
        /// The expected cluster.
        wanted: Cluster,
        /// The cluster that the authority names.
        found: Cluster,
    },
}
