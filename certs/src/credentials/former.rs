//! The former certificates that a renewal keeps, and the choice among them.
//!
//! A signer whose clock is ahead issues certificates that are not valid yet once the clock is corrected. Their holder
//! cannot renew them, so it returns to a former one. It cannot tell this case from a clock that is behind, so the choice
//! changes no file, and follows the clock in both directions.
//!
//! Each former certificate is stored with its key in one PEM block, after the private key. It is thus saved by the same
//! atomic write as that key, and disappears when an operator replaces the key. Other programs skip the block.

use std::cmp::Reverse;
use std::sync::Arc;

use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::Credentials;
use super::pem::{CERTIFICATES_MAX, Pem};
use crate::terms::Terms;
use crate::{chain, identity};

/// The label of a block. Its content is a DER sequence of the certificates and then the key.
const LABEL: &str = "MESH FORMER KEY";

/// The most former certificates that are kept.
const FORMER_MAX: usize = 6;

/// This many of the newest former certificates always stay, because an older one is more likely to be denied.
const RECENT: usize = 3;

/// A certificate chain with its key. That of a former certificate is verified only when it is chosen.
pub(super) struct StoredCertificate {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    pub(super) not_before: i64,
    pub(super) not_after: i64,
    renewable_until: i64,
}

impl Credentials {
    /// Returns the credentials to use at `now`, in Unix seconds. They have the last issued certificate, unless it is not
    /// valid yet and a former one is valid. The result keeps all certificates, so it can choose again at another time.
    #[doc(hidden)]
    #[must_use]
    pub fn at(&self, now: i64) -> Self {
        self.changed_at(now).unwrap_or_else(|| self.clone())
    }

    /// Like [`Self::at`], but returns `None` if the certificate stays the same. That usually allocates nothing.
    #[doc(hidden)]
    #[must_use]
    pub fn changed_at(&self, now: i64) -> Option<Self> {
        let mut candidates = Vec::new();
        // An expiry revives no older certificate.
        if now < self.latest_not_before() {
            let all = self.stored.iter().enumerate();
            candidates.extend(
                all.filter(|(_, stored)| {
                    (stored.not_before..=stored.renewable_until).contains(&now)
                }),
            );
        }
        candidates.sort_by_key(|(_, stored)| {
            let is_in_grace = now > stored.not_after;
            (is_in_grace, Reverse(stored.not_before))
        });
        let indices = candidates.into_iter().map(|(index, _)| index);
        indices
            .chain([0])
            .take_while(|index| *index != self.selected)
            .find_map(|index| self.select(index))
    }

    /// The last issued certificate, which is the one that the files show to other programs.
    #[doc(hidden)]
    #[must_use]
    pub fn latest_leaf(&self) -> Option<&CertificateDer<'static>> {
        self.stored.first()?.chain.first()
    }

    /// When [`Self::latest_leaf`] becomes valid, in Unix seconds.
    #[doc(hidden)]
    #[must_use]
    pub fn latest_not_before(&self) -> i64 {
        let latest = self.stored.first();
        latest.map_or(self.not_before, |latest| latest.not_before)
    }

    /// The chain and the private key that are in use, in PEM.
    #[doc(hidden)]
    #[must_use]
    pub fn to_pem(&self) -> (String, String) {
        let selected = self.stored.get(self.selected);
        selected.map(StoredCertificate::to_pem).unwrap_or_default()
    }

    /// Returns the blocks that follow the key of a renewal of these credentials at `now`.
    ///
    /// Certificates from the future are left out. No problem would report them any more, and a denial with
    /// `issued-before` does not cover them.
    pub(crate) fn former_pem(&self, now: i64) -> String {
        let mut former: Vec<_> = self.stored.iter().collect();
        former.retain(|stored| stored.not_before <= now);
        former.sort_by_key(|stored| Reverse(stored.not_before));
        // After a crash between the writes of separate files, the current certificate is also among the former ones.
        former.dedup_by(|one, other| one.chain == other.chain);
        if former.len() > FORMER_MAX {
            former.remove(least_useful(&former));
        }
        former.into_iter().map(StoredCertificate::encode).collect()
    }

    /// Returns `None` if that certificate has another identity, or if the current authorities have not issued it.
    fn select(&self, index: usize) -> Option<Self> {
        let (cert, key) = self.stored.get(index)?.to_pem();
        let cert = Pem::new(&self.cert_path, cert.as_bytes());
        let key = Pem::new(&self.cert_path, key.as_bytes());
        let other = self.with_certificate(cert, key).ok()?;
        (other.identity == self.identity).then(|| Self {
            stored: self.stored.clone(),
            selected: index,
            ..other
        })
    }
}

/// Returns the index of the certificate to drop from `former`, which has the newest one first.
///
/// The clock cannot decide this, because it may be wrong. A certificate can go if its two neighbours leave no gap, so
/// that repeated renewals do not push out the only one that is valid at the true time.
fn least_useful(former: &[&StoredCertificate]) -> usize {
    let oldest = former.len() - 1;
    (RECENT..oldest)
        .rfind(|index| former[index + 1].not_after >= former[index - 1].not_before)
        .unwrap_or(oldest)
}

impl StoredCertificate {
    pub(super) fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, String> {
        let mut not_before = i64::MIN;
        let mut not_after = i64::MAX;
        for certificate in &chain {
            let parsed = identity::parse(certificate).map_err(|error| error.to_string())?;
            not_before = not_before.max(parsed.validity().not_before.timestamp());
            not_after = not_after.min(parsed.validity().not_after.timestamp());
        }
        let terms = Terms::of(chain.first().ok_or("it is empty")?);
        Ok(Self {
            renewable_until: terms.renewable_until(not_after),
            chain,
            key,
            not_before,
            not_after,
        })
    }

    /// Returns this certificate, followed by the former ones in the file of its key. Damaged ones are left out, because
    /// they must not stop a node whose current certificate works.
    pub(super) fn with_former(self, key: Pem<'_>) -> Arc<[Self]> {
        let blocks = pem::parse_many(key.content).unwrap_or_default();
        let former = blocks
            .iter()
            .filter(|block| block.tag() == LABEL)
            .take(FORMER_MAX)
            .filter_map(|block| Self::decode(block.contents()));
        std::iter::once(self).chain(former).collect()
    }

    fn decode(der: &[u8]) -> Option<Self> {
        let fields = yasna::parse_der(der, |reader| {
            reader.collect_sequence_of(|field| field.read_der())
        });
        let mut fields = fields.ok()?;
        let key = PrivateKeyDer::try_from(fields.pop()?).ok()?;
        let chain = fields.into_iter().take(CERTIFICATES_MAX);
        Self::new(chain.map(CertificateDer::from).collect(), key).ok()
    }

    fn encode(&self) -> String {
        let der = yasna::construct_der(|writer| {
            writer.write_sequence(|fields| {
                for certificate in &self.chain {
                    fields.next().write_der(certificate);
                }
                fields.next().write_der(self.key.secret_der());
            });
        });
        chain::encode(LABEL, &der)
    }

    fn to_pem(&self) -> (String, String) {
        (chain::to_pem(&self.chain), chain::der_key_to_pem(&self.key))
    }
}
