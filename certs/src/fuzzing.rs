//! The fuzz targets of this crate, which share generated certificates as seeds.

use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use crate::csr::RequestedLeaf;
use crate::sso::AuthorityPin;
use crate::{
    Authority, Credentials, Csr, Enrolment, Identity, Inspection, KeyKind, Kind, Request, Subject,
    Terms, Validity, inspect_pem,
};

fuzz_target!(
    identity_uri,
    [
        "spiffe://example.com/agent/a1",
        "spiffe://example.com/enrol/a"
    ],
    |text: &str| {
        if let Ok(identity) = text.parse::<Identity>() {
            assert_eq!(identity.to_string(), text);
        }
    }
);

fuzz_target!(
    certificate_der,
    [
        leaf(false).unwrap_or_default(),
        leaf(true).unwrap_or_default()
    ],
    |data: &[u8]| {
        let certificate = CertificateDer::from(data);
        std::hint::black_box(crate::pinned::public_key(&certificate).is_ok());
        let identity = Identity::from_certificate(&certificate).ok();
        assert!(Enrolment::of(&certificate).is_none() || identity.is_none());
        let Ok(inspection) = Inspection::from_der(&certificate) else {
            return;
        };
        let terms = Terms::of(&certificate);
        assert!(terms.renewable_until(inspection.not_after) <= terms.until.unwrap_or(i64::MAX));
        if let Subject::Identity(shown) = inspection.subject {
            assert_eq!(identity, Some(shown));
        }
    }
);

fuzz_target!(
    pem_files,
    [
        credential_files(false).unwrap_or_default(),
        signing_request().unwrap_or_default()
    ],
    |data: &[u8]| {
        let mut files = data.split(|byte| *byte == 0);
        let [cert, key, ca] = [(); 3].map(|()| files.next().unwrap_or_default());
        std::hint::black_box((
            inspect_pem(cert).is_ok(),
            RequestedLeaf::from_pem(cert).is_ok(),
        ));
        let is_authority = Authority::from_pem(cert, key).is_ok();
        if let Ok(credentials) = Credentials::from_pem(ca, cert, key) {
            assert!(!is_authority);
            let earlier = credentials.at(credentials.not_before() - 1);
            assert_eq!(earlier.identity(), credentials.identity());
        }
    }
);

/// Returns a certificate, its key and its authority in PEM, separated by NUL.
fn credential_files(is_enrolment: bool) -> Option<String> {
    let validity = Validity::days(1).ok()?;
    let authority = Authority::create("example.com".parse().ok()?, &validity).ok()?;
    let terms = Terms {
        until: Some(validity.not_after()),
        grace_secs: 60,
        groups: vec!["ops".parse().ok()?],
        ..Terms::default()
    };
    let request = Request::new(Kind::Agent, "a1".parse().ok()?, validity);
    let issued = if is_enrolment {
        authority.issue_enrolment(&request.name, &request.validity, request.key, &terms)
    } else {
        authority.issue_with(&request, &terms)
    };
    let issued = issued.ok()?;
    let texts = [authority.ca_pem(), &issued.cert_pem, &issued.key_pem];
    let [ca, cert, key] = texts.map(str::as_bytes);
    let former =
        Credentials::from_pem(ca, cert, key).map(|credentials| credentials.former_pem(i64::MAX));
    let keys = issued.key_pem + &former.unwrap_or_default();
    Some([issued.cert_pem.as_str(), &keys, authority.ca_pem()].join("\0"))
}

fn leaf(is_enrolment: bool) -> Option<Vec<u8>> {
    let files = credential_files(is_enrolment)?;
    Some(
        CertificateDer::from_pem_slice(files.as_bytes())
            .ok()?
            .to_vec(),
    )
}

fn signing_request() -> Option<String> {
    let identity = "spiffe://example.com/agent/a1".parse().ok()?;
    let csr = Csr::generate(identity, &[], &[], KeyKind::default()).ok()?;
    Some(csr.csr_pem().to_owned())
}

fuzz_target!(
    authority_pin,
    [format!("sha256:{}", "0aF9".repeat(16))],
    |text: &str| {
        if let Ok(pin) = text.parse::<AuthorityPin>() {
            assert_eq!(pin.to_string(), text.trim().to_ascii_lowercase());
        }
    }
);
