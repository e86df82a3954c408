#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

use super::*;
use crate::csr::RequestedLeaf;
use crate::{Authority, Identity, Inspection, Issued, Kind, Request, Signed, Terms, Validity};

mod former;
mod terms;

fn day(number: u64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000 + number * 86_400))
}

fn days(count: u32) -> Validity {
    Validity::starting(day(0), count).unwrap()
}

fn authority() -> Authority {
    Authority::create("example.com".parse().unwrap(), &days(100)).unwrap()
}

fn issue(authority: &Authority, name: &str, key: KeyKind) -> (Issued, Credentials) {
    let mut request = Request::new(Kind::Proxy, name.parse().unwrap(), days(2));
    request.dns = vec!["own.example.com".into()];
    request.ips = vec!["192.0.2.1".parse().unwrap()];
    request.key = key;
    let issued = authority.issue(&request).unwrap();
    let (cert, key) = (issued.cert_pem.as_bytes(), issued.key_pem.as_bytes());
    let credentials = Credentials::from_pem(authority.ca_pem().as_bytes(), cert, key).unwrap();
    (issued, credentials)
}

fn sign(authority: &Authority, request: &RenewalRequest) -> Result<Signed, RenewalError> {
    authority.renew(request, day(1), &days(30), |_, _| Ok(()))
}

fn renew(authority: &Authority, current: &Credentials) -> Renewed {
    let renewal = Renewal::new(current).unwrap();
    let signed = sign(authority, renewal.request()).unwrap();
    renewal.accept(current, &signed.cert_pem, day(1)).unwrap()
}

/// A correctly signed request for `identity`, with an additional name.
fn request_for(current: &Credentials, identity: &Identity) -> RenewalRequest {
    let csr = Csr::generate(
        identity.clone(),
        &["added.example.com".into()],
        &[],
        KeyKind::Ed25519,
    )
    .unwrap();
    let signer = current.certified().key.choose_scheme(&SCHEMES).unwrap();
    let signature = signer.sign(&signed_bytes(csr.csr_pem()).unwrap()).unwrap();
    RenewalRequest::new(
        csr.csr_pem().into(),
        chain::to_pem(current.chain()),
        signature,
    )
}

#[test]
fn names_and_kind_of_key_are_those_of_the_current_certificate() {
    let authority = authority();
    for kind in [KeyKind::Ed25519, KeyKind::EcdsaP256] {
        let (_, current) = issue(&authority, "p1", kind);
        let renewed = renew(&authority, &current).credentials;
        let [old, new] =
            [&current, &renewed].map(|it| Inspection::from_der(&it.chain()[0]).unwrap());
        assert_eq!(
            (old.uris, old.dns, old.ips, old.key),
            (new.uris, new.dns, new.ips, new.key)
        );
        assert_eq!(new.not_after, days(30).not_after());
        let signed = sign(&authority, &request_for(&current, current.identity())).unwrap();
        assert_eq!(signed.dns, ["own.example.com"]);
    }
}

#[test]
fn requests_need_a_valid_certificate_and_its_key() {
    let (own, other) = (authority(), authority());
    let [p1, p2] = ["p1", "p2"].map(|name| issue(&own, name, KeyKind::Ed25519).1);
    let valid = request_for(&p1, p1.identity());
    let mut swapped = valid.clone();
    swapped.request = request_for(&p1, p1.identity()).request;
    for (result, expected) in [
        (sign(&own, &swapped), "the key that signed"),
        (
            sign(&own, &request_for(&p1, p2.identity())),
            "cannot be renewed as",
        ),
        (sign(&other, &valid), "UnknownIssuer"),
        (
            own.renew(&valid, day(3), &days(30), |_, _| Ok(())),
            "expired",
        ),
        (
            own.renew(&valid, day(1), &days(30), |_, _| Err("denied".into())),
            "denied",
        ),
    ] {
        assert!(
            matches!(&result, Err(RenewalError::Refused(why)) if why.contains(expected)),
            "{result:?}"
        );
    }
}

#[test]
fn answers_need_the_identity_the_key_and_the_authority() {
    let own = authority();
    let (issued, current) = issue(&own, "p1", KeyKind::Ed25519);
    let renewal = Renewal::new(&current).unwrap();
    let csr = renewal.request().request.as_bytes();
    let mut renamed = RequestedLeaf::from_pem(csr).unwrap();
    renamed.identity.name = "p2".parse().unwrap();
    let valid = sign(&own, renewal.request()).unwrap().cert_pem;
    let appended = format!("{valid}{}{}", own.ca_pem(), issued.cert_pem);
    assert_eq!(
        renewal
            .accept(&current, &appended, day(1))
            .unwrap()
            .cert_pem,
        valid
    );
    for (answer, expected) in [
        (issued.cert_pem, "does not match"),
        (
            authority()
                .sign(current.identity(), csr, &days(30))
                .unwrap()
                .cert_pem,
            "not issued by",
        ),
        (
            own.sign(current.identity(), csr, &days(1))
                .unwrap()
                .cert_pem,
            "expired",
        ),
        (
            own.sign_requested(renamed, &days(30), &Terms::default())
                .unwrap()
                .cert_pem,
            "proxy/p2",
        ),
    ] {
        let error = renewal.accept(&current, &answer, day(2)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn saved_keys_fit_both_certificates_and_keep_mode_and_links() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let (issued, current) = issue(&authority, "p1", KeyKind::Ed25519);
    let [cert, key] = issued.save(dir.path()).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o640)).unwrap();
    let link = dir.path().join("link");
    symlink(&key, &link).unwrap();
    for _ in 0..2 {
        let renewed = renew(&authority, &current);
        renewed.save(&cert, &link).unwrap();
        assert_eq!(fs::read_to_string(&cert).unwrap(), renewed.cert_pem);
        let keys = fs::read_to_string(&key).unwrap();
        assert_eq!(keys.matches("BEGIN PRIVATE KEY").count(), 2);
        for cert in [&issued.cert_pem, &renewed.cert_pem] {
            Credentials::from_pem(
                authority.ca_pem().as_bytes(),
                cert.as_bytes(),
                keys.as_bytes(),
            )
            .unwrap();
        }
        // As after a crash between the two writes.
        fs::write(&cert, &issued.cert_pem).unwrap();
    }
    assert_eq!(key.metadata().unwrap().permissions().mode() & 0o777, 0o640);
}
