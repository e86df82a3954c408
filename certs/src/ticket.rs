//! Tickets, with which a browser shows a site who has logged in.
//!
//! A ticket is a certificate, so deny lists and rotations of the authority apply, and proxies share no secret. Its key
//! is discarded, and its key usage is its own. It therefore passes nowhere else, and no other certificate passes as one.

use mesh_proto::name::{NodeName, UserGroup};
use rcgen::{CustomExtension, ExtendedKeyUsagePurpose};
use rustls_pki_types::{CertificateDer, UnixTime};

use crate::chain::{from_der_sequence, to_der_sequence};
use crate::terms::{Oid, Terms};
use crate::{
    Authority, AuthorityError, Credentials, Identity, KeyKind, Kind, Validity, identity, leaf,
};

/// What the signer states about the visitor of a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// The name of the user.
    pub name: NodeName,
    /// Only those that the sites of `host` name.
    pub groups: Vec<UserGroup>,
    /// The email address. It is empty if the provider has confirmed none.
    pub address: String,
    /// Whom to ask for access. It may be empty.
    pub contact: String,
    /// The only host name at which the ticket counts.
    pub host: String,
    /// The digest of the cookie beside which the ticket counts.
    pub browser: String,
}

/// A ticket that the cluster's authority has signed. Its host, its browser and the deny list are not yet checked.
#[derive(Debug)]
pub struct VerifiedTicket {
    /// Its content.
    pub ticket: Ticket,
    /// The certificate, for deny lists.
    pub leaf: CertificateDer<'static>,
    /// Its last second, in Unix time.
    pub not_after: i64,
}

/// Why some bytes are not a valid ticket.
#[derive(Debug, PartialEq, thiserror::Error)]
pub enum TicketError {
    /// They are something else, such as another certificate.
    #[error("it is not a ticket of this cluster")]
    Malformed,
    /// The time or the issuer is wrong.
    #[error("{0}")]
    Untrusted(#[from] rustls::Error),
}

impl Ticket {
    /// Returns the certificate and its intermediates, in PEM.
    ///
    /// # Errors
    /// Returns an error if the authority is not valid during `validity`.
    pub fn sign(
        &self,
        authority: &Authority,
        validity: &Validity,
    ) -> Result<String, AuthorityError> {
        let identity = Identity {
            cluster: authority.cluster().clone(),
            kind: Kind::User,
            name: self.name.clone(),
        };
        let terms = Terms::default().with_groups(self.groups.clone());
        let validity = authority.limit(validity, &terms)?;
        let names = leaf::alt_names(&identity, &[], &[])?;
        let mut params = leaf::params(&identity, names, &validity, &terms)?;
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::Other(Oid::TicketUsage.numbers())];
        let texts = [&self.address, &self.contact, &self.host, &self.browser].map(String::clone);
        let content = yasna::encode_der(&texts.to_vec());
        let extension = CustomExtension::from_oid_content(&Oid::Ticket.numbers(), content);
        params.custom_extensions.push(extension);
        let key = KeyKind::default().generate()?;
        Ok(authority.leaf_issuer().sign(&params, &key)?)
    }

    /// Converts the result of [`Self::sign`] to the input of [`Self::verify`]: a sequence of certificates in DER.
    #[must_use]
    pub fn pem_to_der(pem: &str) -> Option<Vec<u8>> {
        to_der_sequence(pem)
    }

    /// Verifies a ticket against the authorities and the cluster of `own`.
    ///
    /// # Errors
    /// Returns an error if `der` is not a ticket, is of another authority, or is not valid at `now`.
    pub fn verify(
        der: &[u8],
        own: &Credentials,
        now: UnixTime,
    ) -> Result<VerifiedTicket, TicketError> {
        let chain = from_der_sequence(der).ok_or(TicketError::Malformed)?;
        let (leaf, intermediates) = chain.split_first().ok_or(TicketError::Malformed)?;
        let claimed = read(leaf, own.identity()).ok_or(TicketError::Malformed)?;
        own.anchors().verify_path(leaf, intermediates, now)?;
        Ok(claimed)
    }
}

fn read(leaf: &CertificateDer<'static>, own: &Identity) -> Option<VerifiedTicket> {
    let parsed = identity::parse(leaf).ok()?;
    let who = Identity::from_parsed(&parsed).ok()?;
    if !Oid::TicketUsage.is_usage_of(&parsed)
        || who.kind != Kind::User
        || who.cluster != own.cluster
    {
        return None;
    }
    let extension = parsed
        .extensions()
        .iter()
        .find(|it| Oid::Ticket.is(&it.oid))?;
    let texts: Vec<String> = yasna::decode_der(extension.value).ok()?;
    let [address, contact, host, browser] = texts.first_chunk::<4>()?.clone();
    Some(VerifiedTicket {
        ticket: Ticket {
            name: who.name,
            groups: Terms::from_parsed(&parsed).groups,
            address,
            contact,
            host,
            browser,
        },
        leaf: leaf.clone(),
        not_after: parsed.validity().not_after.timestamp(),
    })
}

/// Returns the credentials of a proxy, and a ticket of its authority in DER.
#[cfg(any(test, mesh_fuzz))]
fn sample() -> Option<(Credentials, Vec<u8>)> {
    let validity = Validity::days(1).ok()?;
    let authority = Authority::create("example.com".parse().ok()?, &validity).ok()?;
    let ticket = Ticket {
        name: "sso-bob".parse().ok()?,
        groups: vec!["ops".parse().ok()?],
        address: "bob@example.com".into(),
        contact: String::new(),
        host: "wiki.example.com".into(),
        browser: "digest".into(),
    };
    let der = Ticket::pem_to_der(&ticket.sign(&authority, &validity).ok()?)?;
    let request = crate::Request::new(Kind::Proxy, "p1".parse().ok()?, validity);
    let issued = authority.issue(&request).ok()?;
    let [ca, cert, key] = [
        authority.ca_pem(),
        &issued.cert_pem,
        issued.key_pem.as_str(),
    ]
    .map(str::as_bytes);
    Some((Credentials::from_pem(ca, cert, key).ok()?, der))
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    site_ticket,
    [sample().map(|(_, der)| der).unwrap_or_default()],
    |data: &[u8]| {
        static OTHER: std::sync::OnceLock<Option<(Credentials, Vec<u8>)>> =
            std::sync::OnceLock::new();
        if let Some((own, _)) = OTHER.get_or_init(sample) {
            assert!(Ticket::verify(data, own, UnixTime::now()).is_err());
        }
    }
);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_ticket_counts_until_its_end_and_only_as_a_ticket() {
        let (own, der) = sample().unwrap();
        let found = Ticket::verify(&der, &own, UnixTime::now()).unwrap();
        assert_eq!(found.ticket.host, "wiki.example.com");
        assert_eq!(found.ticket.groups, ["ops".parse::<UserGroup>().unwrap()]);
        assert!(
            own.anchors()
                .verify_client(&found.leaf, &[], UnixTime::now())
                .is_err()
        );

        let later =
            UnixTime::since_unix_epoch(Duration::from_secs(found.not_after.unsigned_abs() + 1));
        assert!(matches!(
            Ticket::verify(&der, &own, later),
            Err(TicketError::Untrusted(_))
        ));
    }

    #[test]
    fn no_byte_of_a_ticket_can_be_changed() {
        let (own, der) = sample().unwrap();
        for index in 0..der.len() {
            let mut changed = der.clone();
            changed[index] ^= 1;
            assert!(
                Ticket::verify(&changed, &own, UnixTime::now()).is_err(),
                "{index}"
            );
        }
    }
}
