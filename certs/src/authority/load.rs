//! Loads an authority from its files, which other tools may have written.

use std::path::Path;

use mesh_proto::name::Cluster;
use rcgen::{KeyPair, PublicKeyData as _};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::issuer::LeafIssuer;
use super::{AUTHORITY_CERT_FILE, AUTHORITY_KEY_FILE, Authority, AuthorityError, Request};
use crate::files::{self, FileError};
use crate::validity::Validity;
use crate::{Credentials, Kind, chain, identity};

/// The file with the name of the cluster, for an authority whose certificate has none.
const CLUSTER_FILE: &str = "cluster.txt";

impl Authority {
    /// Loads `ca.pem` and `ca.key` from a directory. If the certificate names no cluster, `cluster.txt` there must.
    ///
    /// # Errors
    /// Returns an error if a file is missing, unreadable or invalid, or if certificate and key do not match.
    pub fn load(dir: &Path) -> Result<Self, AuthorityError> {
        let (cert, key) = (dir.join(AUTHORITY_CERT_FILE), dir.join(AUTHORITY_KEY_FILE));
        let (ca_pem, key_pem) = (files::read_pem(&cert)?, files::read_pem(&key)?);
        Self::from_pem_at(&ca_pem, &key_pem, &cert, &key, || {
            read_cluster(&dir.join(CLUSTER_FILE))
        })
    }

    /// Creates an authority from the contents of `ca.pem`, of which the first certificate is used, and `ca.key`.
    /// If that is an intermediate, each certificate is issued with its chain, as far as `ca.pem` contains it.
    ///
    /// # Errors
    /// Returns an error if one of them is invalid, or if they do not match.
    pub fn from_pem(ca_pem: &[u8], key_pem: &[u8]) -> Result<Self, AuthorityError> {
        Self::from_pem_at(
            ca_pem,
            key_pem,
            Path::new(AUTHORITY_CERT_FILE),
            Path::new(AUTHORITY_KEY_FILE),
            || Ok(None),
        )
    }

    fn from_pem_at(
        ca_pem: &[u8],
        key_pem: &[u8],
        cert_path: &Path,
        key_path: &Path,
        cluster_file: impl FnOnce() -> Result<Option<Cluster>, AuthorityError>,
    ) -> Result<Self, AuthorityError> {
        let unusable = |path: &Path, why: String| AuthorityError::Unusable {
            path: path.to_owned(),
            why,
        };
        let der = CertificateDer::from_pem_slice(ca_pem).map_err(|e| {
            unusable(
                cert_path,
                format!(
                    "it contains no certificate in PEM (BEGIN CERTIFICATE): {}",
                    crate::describe_pem_error(&e)
                ),
            )
        })?;
        let parsed = identity::parse(&der).map_err(|e| unusable(cert_path, e.to_string()))?;
        if !parsed.is_ca() {
            return Err(unusable(
                cert_path,
                "it has a leaf certificate, not that of an authority".to_owned(),
            ));
        }
        let cluster = identity::authority_cluster(&parsed)
            .map_or_else(cluster_file, |cluster| Ok(Some(cluster)))?;
        let cluster = cluster.ok_or_else(|| {
            unusable(
                cert_path,
                format!(
                    "its certificate names no cluster (URI SAN spiffe://<cluster>): write the \
                     cluster's name into {CLUSTER_FILE} beside it, or create an authority with \
                     `mesh certs init`"
                ),
            )
        })?;
        let mut chain = Vec::new();
        if !chain::is_root(&parsed) {
            let known: Vec<_> = CertificateDer::pem_slice_iter(ca_pem)
                .skip(1)
                .flatten()
                .collect();
            chain = [vec![der.clone()], chain::intermediates(&der, &known)].concat();
        }
        // A leaf is valid only while its whole chain is.
        let periods = || {
            let above = chain.iter().filter_map(|der| identity::parse(der).ok());
            above
                .chain([parsed.clone()])
                .map(|link| link.validity().clone())
        };
        let validity = Validity::between(
            periods()
                .map(|period| period.not_before.timestamp())
                .fold(0, i64::max),
            periods()
                .map(|period| period.not_after.timestamp())
                .fold(i64::MAX, i64::min),
        )
        .map_err(|e| unusable(cert_path, e.to_string()))?;
        let key_text = std::str::from_utf8(key_pem)
            .map_err(|_| unusable(key_path, "it is not PEM".to_owned()))?;
        let key = PrivateKeyDer::from_pem_slice(key_pem)
            .map_err(|e| crate::describe_pem_error(&e))
            .and_then(|der| KeyPair::try_from(&der).map_err(|e| e.to_string()))
            .map_err(|e| {
                let why = if key_text.contains("ENCRYPTED") {
                    "it is encrypted: decrypt it with `openssl pkey`".to_owned()
                } else {
                    format!("it contains no private key in PEM (BEGIN PRIVATE KEY): {e}")
                };
                unusable(key_path, why)
            })?;
        if key.subject_public_key_info() != parsed.public_key().raw {
            return Err(AuthorityError::KeyMismatch {
                key: key_path.to_owned(),
                cert: cert_path.to_owned(),
            });
        }
        let key_pem = key_text.to_owned();
        let issuer = LeafIssuer::new(&parsed, &chain, key);
        let ca_pem = String::from_utf8(ca_pem.to_vec())
            .map_err(|_| unusable(cert_path, "it is not PEM".to_owned()))?;
        let authority = Self {
            cluster,
            validity,
            ca_pem,
            key_pem,
            issuer,
        };
        if parsed
            .name_constraints()
            .is_ok_and(|constraints| constraints.is_some())
        {
            authority
                .check_constraints()
                .map_err(|why| unusable(cert_path, why))?;
        }
        Ok(authority)
    }

    /// Name constraints can reject every certificate of the mesh, which would otherwise show only at the nodes.
    fn check_constraints(&self) -> Result<(), String> {
        let name = "proxy".parse().map_err(|_| "invalid name")?;
        let issued = self
            .issue(&Request::new(Kind::Proxy, name, self.validity))
            .map_err(|error| error.to_string())?;
        let [ca, cert, key] =
            [&self.ca_pem, &issued.cert_pem, &issued.key_pem].map(String::as_bytes);
        Credentials::from_pem(ca, cert, key).map(drop).map_err(|_| {
            format!(
                "its name constraints reject the certificates of the mesh: request an authority \
                 that permits the DNS name {}, and has no constraints on URIs or directory names, \
                 which nodes cannot check",
                self.cluster.proxy_dns_name()
            )
        })
    }
}

fn read_cluster(path: &Path) -> Result<Option<Cluster>, AuthorityError> {
    let text = match files::read_pem(path) {
        Err(FileError::Missing { .. }) => return Ok(None),
        text => text?,
    };
    let cluster = String::from_utf8_lossy(&text).trim().parse::<Cluster>();
    cluster.map(Some).map_err(|error| AuthorityError::Unusable {
        path: path.to_owned(),
        why: error.to_string(),
    })
}
