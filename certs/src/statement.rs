//! Statements that the key of an authority signs, such as the denial of a proxy.
//!
//! A statement is a certificate without an identity, so rotations and intermediates need no rules of their own. Its key
//! is discarded, and its key usage is its own. It therefore passes nowhere else, and no other certificate passes as one.

use std::time::Duration;

use rcgen::{CustomExtension, ExtendedKeyUsagePurpose, IsCa};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::chain::{from_der_sequence, to_der_sequence};
use crate::credentials::TrustAnchors;
use crate::terms::{Oid, Terms};
use crate::{
    Authority, AuthorityError, Credentials, ForeignAuthority, KeyKind, Validity, identity, leaf,
};

/// The longest statement with its intermediates, in bytes. Others can append certificates that its chain does not need.
const BYTES_MAX: usize = 48 << 10;

/// A statement whose signature has not been checked.
#[derive(Debug)]
pub struct SignedStatement {
    /// The cluster for which it was made.
    pub cluster: String,
    /// What the authority states.
    pub content: Vec<u8>,
    /// All that the signature covers. Unlike the signature and the intermediates, no other party can vary it.
    pub signed_bytes: Vec<u8>,
    chain: Vec<CertificateDer<'static>>,
    /// The time at which its chain must have been valid. It counts for as long as its authority does.
    made_at: UnixTime,
}

impl SignedStatement {
    /// Returns the certificate and its intermediates, as a sequence in DER.
    ///
    /// # Errors
    /// Returns an error if the authority is not valid during `validity`.
    pub fn sign(
        content: &[u8],
        authority: &Authority,
        validity: &Validity,
    ) -> Result<Vec<u8>, AuthorityError> {
        let mut params = leaf::base_params(&authority.limit(validity, &Terms::default())?)?;
        params.distinguished_name = leaf::common_name("statement");
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Other(
            Oid::StatementUsage.numbers(),
        )];
        let value = yasna::encode_der(&(authority.cluster().to_string(), content.to_vec()));
        let extension = CustomExtension::from_oid_content(&Oid::Statement.numbers(), value);
        params.custom_extensions.push(extension);
        let key = KeyKind::default().generate()?;
        let pem = authority.leaf_issuer().sign(&params, &key)?;
        to_der_sequence(&pem).ok_or_else(|| AuthorityError::Generate {
            why: "the signed statement cannot be read".to_owned(),
        })
    }

    /// Parses the result of [`Self::sign`].
    #[must_use]
    pub fn parse(der: &[u8]) -> Option<Self> {
        let chain = from_der_sequence(der).filter(|_| der.len() <= BYTES_MAX)?;
        let leaf = identity::parse(chain.first()?).ok()?;
        if !Oid::StatementUsage.is_usage_of(&leaf) {
            return None;
        }
        let mut extensions = leaf.extensions().iter();
        let extension = extensions.find(|extension| Oid::Statement.is(&extension.oid))?;
        let (cluster, content) = yasna::decode_der(extension.value).ok()?;
        let signed_bytes = leaf.tbs_certificate.as_ref().to_vec();
        let seconds = leaf.validity().not_before.timestamp().try_into().ok()?;
        Some(Self {
            cluster,
            content,
            signed_bytes,
            made_at: UnixTime::since_unix_epoch(Duration::from_secs(seconds)),
            chain,
        })
    }

    /// Whether one of the authorities of `own` has signed it.
    #[must_use]
    pub fn is_of_own(&self, own: &Credentials) -> bool {
        self.is_of(own.anchors())
    }

    /// Whether the authority of another cluster has signed it.
    #[must_use]
    pub fn is_of_foreign(&self, authority: &ForeignAuthority) -> bool {
        self.is_of(authority.anchors())
    }

    fn is_of(&self, anchors: &TrustAnchors) -> bool {
        self.chain
            .split_first()
            .is_some_and(|(leaf, intermediates)| {
                let path = anchors.verify_path(leaf, intermediates, self.made_at);
                path.is_ok()
            })
    }
}

#[cfg(any(test, mesh_fuzz))]
fn sample() -> Option<(Credentials, Vec<u8>)> {
    let validity = Validity::days(1).ok()?;
    let authority = Authority::create("example.com".parse().ok()?, &validity).ok()?;
    let request = crate::Request::new(crate::Kind::Proxy, "p1".parse().ok()?, validity);
    let issued = authority.issue(&request).ok()?;
    let pem = [authority.ca_pem(), &issued.cert_pem, &issued.key_pem].map(str::as_bytes);
    let signed = SignedStatement::sign(b"content", &authority, &validity).ok()?;
    Some((Credentials::from_pem(pem[0], pem[1], pem[2]).ok()?, signed))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    signed_statement,
    [sample().map(|(_, der)| der).unwrap_or_default()],
    |data: &[u8]| {
        static OTHER: std::sync::OnceLock<Option<(Credentials, Vec<u8>)>> =
            std::sync::OnceLock::new();
        if let Some((own, _)) = OTHER.get_or_init(sample)
            && let Some(statement) = SignedStatement::parse(data)
        {
            assert!(!statement.is_of_own(own));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Identity;

    #[test]
    fn a_statement_is_no_identity_and_no_identity_is_a_statement() {
        let (own, der) = sample().unwrap();
        let statement = SignedStatement::parse(&der).unwrap();
        assert_eq!(statement.content, b"content");
        assert_eq!(statement.cluster, "example.com");
        assert!(statement.is_of_own(&own));
        assert!(Identity::from_certificate(&statement.chain[0]).is_err());

        let certificate = yasna::construct_der(|writer| {
            writer.write_sequence(|fields| fields.next().write_der(&own.chain()[0]));
        });
        assert!(SignedStatement::parse(&certificate).is_none());

        let mut changed = der;
        let content = changed.windows(7).position(|bytes| bytes == b"content");
        changed[content.unwrap()] ^= 1;
        assert!(!SignedStatement::parse(&changed).unwrap().is_of_own(&own));
    }
}
