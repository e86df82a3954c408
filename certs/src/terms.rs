//! The terms of a certificate: facts that the authority signs, and that apply to its renewals.
//!
//! Each is an extension that is not critical, so other programs and earlier versions accept the certificate.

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
}

impl Oid {
    pub(crate) fn numbers(self) -> Vec<u64> {
        [&ARC[..], &[self as u64]].concat()
    }

    pub(crate) fn is(self, oid: &x509_parser::oid_registry::Oid<'_>) -> bool {
        oid.iter().is_some_and(|numbers| numbers.eq(self.numbers()))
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
        }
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
        ]
        .into_iter()
        .filter_map(|(oid, der)| Some(CustomExtension::from_oid_content(&oid.numbers(), der?)))
        .collect()
    }
}
