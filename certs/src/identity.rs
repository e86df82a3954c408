//! The identity in a certificate: its only URI SAN, `spiffe://<cluster>/<kind>/<name>`.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use mesh_proto::labels;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::text::truncated;
use rustls_pki_types::{CertificateDer, DnsName, ServerName};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

/// The maximum length of a rejected value in an error, in characters.
const SHOWN_CHARS_MAX: usize = 120;

/// The prefix before the cluster.
const SCHEME: &str = "spiffe://";

labels! {
    /// The kind of an identity.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Kind {
        /// A proxy, which is a server for all others and a client of its peers.
        Proxy = "proxy",
        /// An agent.
        Agent = "agent",
        /// A user.
        User = "user",
    }
    pub const ALL;
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A text that is not the name of a [`Kind`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("kind {0:?} is unknown: use `proxy`, `agent` or `user`")]
pub struct UnknownKind(
    /// The rejected value, truncated.
    pub String,
);

impl FromStr for Kind {
    type Err = UnknownKind;

    fn from_str(s: &str) -> Result<Self, UnknownKind> {
        Self::ALL
            .into_iter()
            .find(|kind| kind.as_str() == s)
            .ok_or_else(|| UnknownKind(truncated(s, SHOWN_CHARS_MAX)))
    }
}

/// The identity of a proxy, agent or user of a cluster.
///
/// [`Display`](fmt::Display) and [`FromStr`] are exact inverses: each identity has only one form.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Identity {
    /// The trust domain.
    pub cluster: Cluster,
    /// Proxy, agent or user.
    pub kind: Kind,
    /// The name, unique for its kind and cluster.
    pub name: NodeName,
}

impl Identity {
    /// Returns the identity that a certificate claims. This function does not verify the certificate.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a certificate, or if it does not have exactly one URI SAN with a
    /// valid identity.
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        Self::from_parsed(&parse(certificate)?)
    }

    /// Like [`Self::from_certificate`], for a parsed certificate.
    pub(crate) fn from_parsed(certificate: &X509Certificate<'_>) -> Result<Self, IdentityError> {
        Self::from_uris(&uris(certificate)?)
    }

    /// Parses the identity in a list of URI SANs, which must have exactly one entry.
    pub(crate) fn from_uris(uris: &[impl AsRef<str>]) -> Result<Self, IdentityError> {
        match uris {
            [] => Err(IdentityError::NoUri),
            [uri] => uri.as_ref().parse(),
            _ => Err(IdentityError::SeveralUris { count: uris.len() }),
        }
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/{}/{}", self.cluster, self.kind, self.name)
    }
}

impl FromStr for Identity {
    type Err = IdentityError;

    fn from_str(uri: &str) -> Result<Self, IdentityError> {
        let invalid = |why: String| IdentityError::NotAnIdentity {
            uri: truncated(uri, SHOWN_CHARS_MAX),
            why,
        };
        let rest = uri
            .strip_prefix(SCHEME)
            .ok_or_else(|| invalid(format!("it does not begin with {SCHEME}")))?;
        let parts: Vec<&str> = rest.splitn(4, '/').collect();
        let [cluster, kind, name] = parts[..] else {
            return Err(invalid(
                "it is not of the form spiffe://<cluster>/<kind>/<name>".to_owned(),
            ));
        };
        if kind == crate::enrolment::KIND {
            return Err(invalid(
                "it belongs to an enrolment file, which only starts agents (`mesh --join FILE`)"
                    .to_owned(),
            ));
        }
        let identity = Self {
            cluster: Cluster::from_str(cluster).map_err(|e| invalid(e.to_string()))?,
            kind: Kind::from_str(kind).map_err(|e| invalid(e.to_string()))?,
            name: NodeName::from_str(name).map_err(|e| invalid(e.to_string()))?,
        };
        // If a parser normalizes a name, the other form must not become a second one of the same identity.
        if identity.to_string() != uri {
            return Err(invalid(format!("the correct form is {identity}")));
        }
        Ok(identity)
    }
}

/// A certificate has no valid identity.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// The bytes are not one X.509 certificate.
    #[error("it is not an X.509 certificate: {why}")]
    NotACertificate {
        /// The parser's error.
        why: String,
    },
    /// There is no URI SAN.
    #[error("it has no URI SAN, but needs one of the form spiffe://<cluster>/<kind>/<name>")]
    NoUri,
    /// There are several URI SANs.
    #[error("it has {count} URI SANs, but must have exactly one")]
    SeveralUris {
        /// The number of URI SANs.
        count: usize,
    },
    /// The URI SAN is not an identity.
    #[error("its URI SAN {uri:?} is not an identity: {why}")]
    NotAnIdentity {
        /// The URI, truncated.
        uri: String,
        /// The rule that the URI breaks.
        why: String,
    },
}

/// The DNS name in the certificates of all proxies of a cluster: `proxy.<cluster>`.
#[must_use]
pub fn proxy_dns_name(cluster: &Cluster) -> String {
    cluster.proxy_dns_name()
}

/// The server name for dialling the proxies of a cluster: `proxy.<cluster>`.
///
/// If the cluster's last label is a number, that is no DNS name, and this returns the address 0.0.0.0. Such a cluster
/// can have no [`crate::Credentials`].
#[must_use]
pub fn proxy_server_name(cluster: &Cluster) -> ServerName<'static> {
    checked_server_name(cluster).unwrap_or_else(|_| Ipv4Addr::UNSPECIFIED.into())
}

/// Like [`proxy_server_name`], with an error for a cluster that has no server name.
pub(crate) fn checked_server_name(cluster: &Cluster) -> Result<ServerName<'static>, String> {
    DnsName::try_from(proxy_dns_name(cluster)).map(ServerName::DnsName).map_err(|_| {
        format!("TLS does not accept the cluster {cluster}, because its last label is a number: choose a name such as {cluster}.internal")
    })
}

/// The URI SAN of an authority's own certificate: `spiffe://<cluster>`.
pub(crate) fn authority_uri(cluster: &Cluster) -> String {
    format!("{SCHEME}{cluster}")
}

/// The cluster that an authority's certificate names. Certificates made by other tools may name none.
pub(crate) fn authority_cluster(certificate: &X509Certificate<'_>) -> Option<Cluster> {
    let uris = uris(certificate).ok()?;
    let [uri] = uris[..] else { return None };
    let cluster: Cluster = uri.strip_prefix(SCHEME)?.parse().ok()?;
    (authority_uri(&cluster) == uri).then_some(cluster)
}

/// Parses a certificate in DER, without trailing bytes.
pub(crate) fn parse<'a>(
    certificate: &'a CertificateDer<'_>,
) -> Result<X509Certificate<'a>, IdentityError> {
    let (rest, parsed) = x509_parser::parse_x509_certificate(certificate.as_ref())
        .map_err(|e| IdentityError::NotACertificate { why: e.to_string() })?;
    if !rest.is_empty() {
        return Err(IdentityError::NotACertificate {
            why: format!("it is followed by {} additional bytes", rest.len()),
        });
    }
    Ok(parsed)
}

/// All URI SANs, in the order of the certificate.
pub(crate) fn uris<'a>(
    certificate: &'a X509Certificate<'_>,
) -> Result<Vec<&'a str>, IdentityError> {
    let names =
        certificate
            .subject_alternative_name()
            .map_err(|e| IdentityError::NotACertificate {
                why: format!("its subject alternative names: {e}"),
            })?;
    let mut uris = Vec::new();
    for name in names.iter().flat_map(|names| &names.value.general_names) {
        if let GeneralName::URI(uri) = name {
            uris.push(*uri);
        }
    }
    Ok(uris)
}

/// Texts that are similar to an identity but invalid. The tests of handshakes use them too.
#[cfg(test)]
pub(crate) const INVALID_URIS: &[&str] = &[
    "spiffe://Example.com/agent/a1",
    "spiffe://example.com/Agent/a1",
    "spiffe://example.com/agent/A1",
    "SPIFFE://example.com/agent/a1",
    "spiffe://example.com:443/agent/a1",
    "spiffe://user@example.com/agent/a1",
    "spiffe://example.com./agent/a1",
    "spiffe://example.com/agent/a1/",
    "spiffe://example.com/agent/a1/x",
    "spiffe://example.com//agent/a1",
    "spiffe://example.com/agent//a1",
    "spiffe://example.com/agent/",
    "spiffe://example.com/agent",
    "spiffe://example.com/",
    "spiffe://example.com",
    "spiffe:///agent/a1",
    "spiffe://example.com/agent/a1?x=1",
    "spiffe://example.com/agent/a1#x",
    "spiffe://example.com/agent/%611",
    "spiffe://example.com/agent/a1 ",
    " spiffe://example.com/agent/a1",
    "spiffe://example.com/agent/a.1",
    "spiffe://example.com/agent/a_1",
    "spiffe://com/agent/a1",
    "spiffe://example.com/authority/a1",
    "spiffe:example.com/agent/a1",
    "https://example.com/agent/a1",
    "",
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use super::*;

    #[test]
    fn numeric_last_labels_have_no_dns_name() {
        let name = |cluster: &str| proxy_server_name(&cluster.parse().unwrap());
        assert_eq!(name("lab.1").to_str(), "0.0.0.0");
        assert_eq!(name("1.lab").to_str(), "proxy.1.lab");
    }

    #[test]
    fn display_and_parse_are_inverses() {
        for kind in Kind::ALL {
            let uri = format!("spiffe://example.com/{kind}/n-1");
            let identity: Identity = uri.parse().unwrap();
            assert_eq!(identity.kind, kind);
            assert_eq!(identity.cluster.as_str(), "example.com");
            assert_eq!(identity.name.as_str(), "n-1");
            assert_eq!(identity.to_string(), uri);
        }
    }

    #[test]
    fn similar_but_invalid_uris_are_rejected() {
        for uri in INVALID_URIS {
            let error = uri.parse::<Identity>().unwrap_err();
            assert!(
                matches!(error, IdentityError::NotAnIdentity { .. }),
                "{uri}: {error}"
            );
        }
    }

    #[test]
    fn a_long_uri_is_truncated_in_the_error() {
        let error = "x".repeat(10_000).parse::<Identity>().unwrap_err();
        assert!(error.to_string().len() < 400);
    }

    #[test]
    fn bytes_that_are_not_a_certificate_are_rejected() {
        for bytes in [
            &b""[..],
            b"\x30",
            b"-----BEGIN CERTIFICATE-----",
            &[0xff; 300],
        ] {
            let error = Identity::from_certificate(&CertificateDer::from(bytes)).unwrap_err();
            assert!(
                matches!(error, IdentityError::NotACertificate { .. }),
                "{error}"
            );
        }
    }
}
