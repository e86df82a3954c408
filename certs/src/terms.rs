//! The terms of a certificate: facts that the authority signs, and that apply to its renewals.
//!
//! Each is an extension that is not critical, so other programs and earlier versions accept the certificate. The
//! exception is the mark of single sign-on, which is a key usage so that earlier versions reject it.

use mesh_proto::name::{USER_GROUPS_MAX, UserGroup};
use rcgen::CustomExtension;
use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use crate::identity;

/// The mesh's object identifiers: a GUID below the arc that Microsoft has opened for them. The arc 2.25 has the same
/// purpose, but Go rejects certificates with its large numbers.
const ARC: [u64; 14] = [
    1, 2, 840, 113_556, 1, 8000, 2554, 47_313, 20_876, 9_402, 18_711, 40_263, 7_204_519, 13_880_342,
];

/// The last number of an object identifier below [`ARC`].
#[derive(Clone, Copy)]
pub(crate) enum Oid {
    /// The extended key usage of enrolment certificates.
    EnrolmentUsage = 1,
    /// INTEGER, Unix seconds.
    Until = 2,
    /// INTEGER, seconds.
    Grace = 3,
    /// OCTET STRING, a serial number.
    EnrolledBy = 4,
    /// SEQUENCE OF UTF8String, the groups of a user.
    Groups = 5,
    /// The extended key usage of users with single sign-on, in place of `clientAuth`.
    SsoUserUsage = 6,
    /// The extended key usage of the signer's certificate in a login.
    SsoServerUsage = 7,
    /// The extended key usage of tickets for sites.
    TicketUsage = 8,
    /// SEQUENCE of four UTF8Strings: the address, the contact, the host and the browser of a ticket.
    Ticket = 9,
    /// The key usage of a signed statement.
    StatementUsage = 10,
    /// The content of a signed statement.
    Statement = 11,
    /// [`Terms::has_authority_key`].
    AuthorityKey = 12,
}

impl Oid {
    pub(crate) fn numbers(self) -> Vec<u64> {
        [&ARC[..], &[self as u64]].concat()
    }

    /// Its DER without the tag and the length, which have one byte each.
    pub(crate) fn bytes(self) -> Vec<u8> {
        yasna::encode_der(&yasna::models::ObjectIdentifier::new(self.numbers())).split_off(2)
    }

    pub(crate) fn is(self, oid: &x509_parser::oid_registry::Oid<'_>) -> bool {
        oid.iter().is_some_and(|numbers| numbers.eq(self.numbers()))
    }

    pub(crate) fn is_usage_of(self, certificate: &X509Certificate<'_>) -> bool {
        let usages = certificate.extended_key_usage().ok().flatten();
        usages.is_some_and(|usages| usages.value.other.iter().any(|usage| self.is(usage)))
    }
}

/// What a certificate records beyond its identity and validity. The default has no restriction and no grace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Terms {
    /// The final end, which no renewal passes, in Unix seconds.
    pub until: Option<i64>,
    /// How long after the expiry a renewal is possible, in seconds.
    pub grace_secs: u32,
    /// The serial number of the enrolment certificate from which this identity came.
    pub enrolled_by: Option<Vec<u8>>,
    /// The groups of a user.
    pub groups: Vec<UserGroup>,
    /// Whether the user has logged in with single sign-on.
    pub is_sso: bool,
    /// Whether a command with the key of the authority has issued it for its own use. It needs no grant to administer.
    #[doc(hidden)]
    pub has_authority_key: bool,
}

impl Terms {
    /// Returns the terms that a certificate claims. This function does not verify the certificate.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Self {
        identity::parse(certificate)
            .map_or_else(|_| Self::default(), |parsed| Self::from_parsed(&parsed))
    }

    pub(crate) fn from_parsed(certificate: &X509Certificate<'_>) -> Self {
        let value = |oid: Oid| {
            let mut extensions = certificate.extensions().iter();
            Some(extensions.find(|extension| oid.is(&extension.oid))?.value)
        };
        Self {
            // An unreadable end must not become an unlimited certificate.
            until: value(Oid::Until).map(|der| yasna::decode_der(der).unwrap_or(0)),
            grace_secs: value(Oid::Grace).map_or(0, |der| yasna::decode_der(der).unwrap_or(0)),
            enrolled_by: value(Oid::EnrolledBy).and_then(|der| yasna::decode_der(der).ok()),
            groups: value(Oid::Groups)
                .and_then(decode_groups)
                .unwrap_or_default(),
            is_sso: Oid::SsoUserUsage.is_usage_of(certificate),
            has_authority_key: value(Oid::AuthorityKey).is_some(),
        }
    }

    /// Sets the groups of a user. An authority rejects more than 32.
    #[must_use]
    pub fn with_groups(self, groups: Vec<UserGroup>) -> Self {
        Self { groups, ..self }
    }

    /// Sets the final end, in Unix seconds.
    #[must_use]
    pub fn with_until(self, until: i64) -> Self {
        Self {
            until: Some(until),
            ..self
        }
    }

    /// The last second in which a certificate that expires at `not_after` can be renewed.
    #[must_use]
    pub fn renewable_until(&self, not_after: i64) -> i64 {
        let end = not_after.saturating_add(self.grace_secs.into());
        self.until.map_or(end, |until| until.min(end))
    }

    pub(crate) fn extensions(&self) -> Vec<CustomExtension> {
        let grace = Some(self.grace_secs).filter(|secs| *secs > 0);
        [
            (Oid::Until, self.until.as_ref().map(yasna::encode_der)),
            (Oid::Grace, grace.as_ref().map(yasna::encode_der)),
            (
                Oid::EnrolledBy,
                self.enrolled_by.as_ref().map(yasna::encode_der),
            ),
            (Oid::Groups, encode_groups(&self.groups)),
            (
                Oid::AuthorityKey,
                self.has_authority_key.then(|| yasna::encode_der(&())),
            ),
        ]
        .into_iter()
        .filter_map(|(oid, der)| Some(CustomExtension::from_oid_content(&oid.numbers(), der?)))
        .collect()
    }
}

fn encode_groups(groups: &[UserGroup]) -> Option<Vec<u8>> {
    let names: Vec<String> = groups.iter().map(UserGroup::to_string).collect();
    (!names.is_empty()).then(|| yasna::encode_der(&names))
}

fn decode_groups(der: &[u8]) -> Option<Vec<UserGroup>> {
    let names: Vec<String> = yasna::decode_der(der).ok()?;
    let groups = names.iter().map(|name| name.parse().ok());
    (names.len() <= USER_GROUPS_MAX).then(|| groups.collect())?
}
