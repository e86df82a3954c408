//! The contents of leaf certificates, whether issued with a key or signed from a request.

use std::net::IpAddr;

use mesh_proto::name::USER_GROUPS_MAX;
use mesh_proto::text::truncated;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
    SanType, SerialNumber,
};
use rustls_pki_types::DnsName;
use time::OffsetDateTime;

use crate::enrolment::{self, PREFIX_BYTES_MAX};
use crate::identity::{Identity, Kind};
use crate::terms::{Oid, Terms};
use crate::validity::Validity;

/// The maximum number of DNS names and IP addresses of a leaf, besides its identity.
pub(crate) const ALT_NAMES_MAX: usize = 64;

/// A leaf cannot have these names.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AltNameError {
    /// The name is not a valid host name.
    #[error(
        "{name:?} is not a valid DNS name for a certificate: use labels of a-z, 0-9 and '-', without wildcard, port or trailing dot"
    )]
    InvalidDns {
        /// The value.
        name: String,
    },
    /// The name is reserved for proxies, because clients use it to verify them.
    #[error(
        "{name:?} is reserved for this cluster's proxies; only the certificate of a proxy may have it"
    )]
    Reserved {
        /// The value.
        name: String,
    },
    /// There are too many names.
    #[error(
        "{count} DNS names and addresses are too many for one certificate: the limit is {ALT_NAMES_MAX}"
    )]
    TooMany {
        /// The number of names.
        count: usize,
    },
}

/// The subject alternative names of a leaf: the identity first, then the DNS names and IP addresses. A proxy always
/// has `proxy.<cluster>`.
pub(crate) fn alt_names(
    identity: &Identity,
    dns: &[String],
    ips: &[IpAddr],
) -> Result<Vec<SanType>, LeafError> {
    let count = dns.len() + ips.len();
    if count > ALT_NAMES_MAX {
        return Err(AltNameError::TooMany { count }.into());
    }
    let reserved = identity.cluster.proxy_dns_name();
    let mut names = Vec::new();
    if identity.kind == Kind::Proxy {
        names.push(reserved.clone());
    }
    for name in dns {
        let lower = name.to_ascii_lowercase();
        if DnsName::try_from(lower.as_str()).is_err() || lower.ends_with('.') {
            return Err(AltNameError::InvalidDns {
                name: truncated(name, 260),
            }
            .into());
        }
        if lower == reserved && identity.kind != Kind::Proxy {
            return Err(AltNameError::Reserved { name: lower }.into());
        }
        if !names.contains(&lower) {
            names.push(lower);
        }
    }
    let mut sans = vec![SanType::URI(identity.to_string().try_into()?)];
    for name in names {
        sans.push(SanType::DnsName(name.try_into()?));
    }
    for ip in ips {
        let san = SanType::IpAddress(*ip);
        if !sans.contains(&san) {
            sans.push(san);
        }
    }
    Ok(sans)
}

/// The parameters of a leaf, without its key.
pub(crate) fn params(
    identity: &Identity,
    sans: Vec<SanType>,
    validity: &Validity,
    terms: &Terms,
) -> Result<CertificateParams, LeafError> {
    if terms.groups.len() > USER_GROUPS_MAX {
        return Err(LeafError::TooManyGroups);
    }
    let mut params = base_params(validity)?;
    params.custom_extensions = terms.extensions();
    params.subject_alt_names = sans;
    params.distinguished_name = common_name(identity.name.as_str());
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = match identity.kind {
        // A proxy is also a client of its peers.
        Kind::Proxy => vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ],
        Kind::User if terms.is_sso => {
            vec![ExtendedKeyUsagePurpose::Other(Oid::SsoUserUsage.numbers())]
        }
        Kind::Agent | Kind::User => vec![ExtendedKeyUsagePurpose::ClientAuth],
    };
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// The parameters of an enrolment certificate, without its key.
pub(crate) fn enrolment_params(
    prefix: &Identity,
    validity: &Validity,
    terms: &Terms,
) -> Result<CertificateParams, LeafError> {
    let sans = vec![SanType::URI(enrolment::uri(prefix).try_into()?)];
    let mut params = params(prefix, sans, validity, terms)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Other(
        Oid::EnrolmentUsage.numbers(),
    )];
    Ok(params)
}

/// The common parameters of leaves and authorities: validity and a random serial number.
pub(crate) fn base_params(validity: &Validity) -> Result<CertificateParams, LeafError> {
    let time = |secs| {
        OffsetDateTime::from_unix_timestamp(secs).map_err(|_| LeafError::Time { unix_secs: secs })
    };
    let mut params = CertificateParams::default();
    params.not_before = time(validity.not_before())?;
    params.not_after = time(validity.not_after())?;
    params.serial_number = Some(random_serial()?);
    Ok(params)
}

/// A distinguished name with only this common name.
pub(crate) fn common_name(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    subject
}

/// A serial number of 126 random bits. The first byte is in 0x40..=0x7f, so that the number is positive and always
/// has 16 bytes.
fn random_serial() -> Result<SerialNumber, LeafError> {
    let mut bytes = [0_u8; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| LeafError::NoRandomness)?;
    bytes[0] = bytes[0] & 0x3f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

/// Why the parameters of a leaf could not be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LeafError {
    #[error(transparent)]
    AltName(#[from] AltNameError),
    #[error("a certificate cannot represent the time {unix_secs} (Unix seconds)")]
    Time { unix_secs: i64 },
    #[error("the system's random number generator failed")]
    NoRandomness,
    #[error("a prefix may have at most {PREFIX_BYTES_MAX} characters")]
    LongPrefix,
    #[error("a user may have at most {USER_GROUPS_MAX} groups")]
    TooManyGroups,
    #[error(transparent)]
    Rcgen(#[from] rcgen::Error),
}
