//! The former certificates that a renewal keeps.

use super::*;
use crate::validity::{unix_secs, unix_time};

fn secs(number: u64) -> i64 {
    unix_secs(day(number))
}

fn long_authority() -> Authority {
    Authority::create("example.com".parse().unwrap(), &days(9000)).unwrap()
}

/// A certificate for the days 0 to 90.
fn first(authority: &Authority) -> (Issued, Credentials) {
    let request = Request::new(Kind::Proxy, "p1".parse().unwrap(), days(90));
    let issued = authority.issue(&request).unwrap();
    let credentials = read(authority.ca_pem(), &issued.cert_pem, &issued.key_pem);
    (issued, credentials)
}

fn read(ca: &str, cert: &str, key: &str) -> Credentials {
    Credentials::from_pem(ca.as_bytes(), cert.as_bytes(), key.as_bytes()).unwrap()
}

/// Renews for `life_days`, while both clocks show `now`.
fn renew_at(authority: &Authority, current: &Credentials, now: i64, life_days: u32) -> Renewed {
    let current = current.at(now);
    let now = unix_time(now);
    let renewal = Renewal::new(&current).unwrap();
    let validity = Validity::starting(now, life_days).unwrap();
    let signed = authority.renew(renewal.request(), now, &validity, |_, _| Ok(()));
    renewal
        .accept(&current, &signed.unwrap().cert_pem, now)
        .unwrap()
}

#[test]
fn the_choice_follows_the_clock_in_both_directions() {
    let authority = long_authority();
    let (issued, old) = first(&authority);
    let renewed = renew_at(&authority, &old, secs(45), 90);
    let new = read(authority.ca_pem(), &renewed.cert_pem, &renewed.key_pem);

    let returned = new.at(secs(1));
    assert_eq!(returned.to_pem(), (issued.cert_pem, issued.key_pem));
    assert_eq!(returned.latest_leaf(), new.chain().first());
    assert_eq!(returned.at(new.not_before() - 1).chain(), old.chain());
    assert_eq!(returned.at(new.not_before()).chain(), new.chain());
    assert_eq!(returned.at(0).chain(), new.chain(), "none is valid");
}

#[test]
fn the_signer_refuses_a_certificate_that_is_not_valid_yet() {
    let authority = long_authority();
    let new = renew_at(&authority, &first(&authority).1, secs(45), 90).credentials;
    let error = sign(&authority, Renewal::new(&new).unwrap().request()).unwrap_err();
    assert!(error.to_string().contains("not valid yet"), "{error}");
}

#[test]
fn repeated_renewals_leave_a_certificate_for_the_true_time() {
    let authority = long_authority();
    for (count, interval_secs) in [(40, 3600), (8, 30 * 86_400)] {
        let mut current = first(&authority).1;
        // The cluster has renewed on time for years.
        for month in 1..=30 {
            current = renew_at(&authority, &current, secs(30 * month), 90).credentials;
        }
        for index in 0..count {
            let now = secs(945) + index * interval_secs;
            let renewed = renew_at(&authority, &current, now, 90);
            assert_eq!(renewed.key_pem.matches("BEGIN MESH FORMER KEY").count(), 6);
            current = renewed.credentials;
            current.at(secs(901)).check_time(day(901)).unwrap();
        }
    }
}

#[test]
fn an_expiry_revives_no_older_certificate() {
    let authority = long_authority();
    let short = renew_at(&authority, &first(&authority).1, secs(30), 1).credentials;
    assert_eq!(short.at(secs(32)).chain(), short.chain());
}

#[test]
fn a_renewal_at_the_true_time_drops_the_key_from_the_future() {
    let authority = long_authority();
    let future = renew_at(&authority, &first(&authority).1, secs(80), 90).credentials;
    let repaired = renew_at(&authority, &future.at(secs(30)), secs(30), 90);
    assert_eq!(repaired.key_pem.matches("BEGIN MESH FORMER KEY").count(), 1);
    let repaired = repaired.credentials;
    assert_eq!(repaired.at(secs(121)).chain(), repaired.chain());
}

#[test]
fn a_former_certificate_needs_a_current_authority_and_the_same_identity() {
    let old_authority = long_authority();
    let new_authority = long_authority();
    let both = [new_authority.ca_pem(), old_authority.ca_pem()].concat();
    let signer = Authority::from_pem(both.as_bytes(), new_authority.key_pem().as_bytes()).unwrap();
    let (issued, _) = first(&old_authority);
    let old = read(&both, &issued.cert_pem, &issued.key_pem);
    let new = renew_at(&signer, &old, secs(45), 90);
    assert_eq!(new.credentials.at(secs(1)).chain(), old.chain());

    let (_, other) = issue(&new_authority, "p2", KeyKind::Ed25519);
    let keys = new.key_pem + &other.former_pem(i64::MAX);
    let rotated = read(new_authority.ca_pem(), &new.cert_pem, &keys);
    assert_eq!(rotated.at(secs(1)).chain(), new.credentials.chain());
}

#[test]
fn a_damaged_former_certificate_does_not_affect_the_current_one() {
    let authority = long_authority();
    let new = renew_at(&authority, &first(&authority).1, secs(45), 90);
    let keys = new
        .key_pem
        .replace("FORMER KEY-----\nM", "FORMER KEY-----\nA");
    let damaged = read(authority.ca_pem(), &new.cert_pem, &keys);
    assert_eq!(damaged.at(secs(1)).chain(), new.credentials.chain());
}

#[test]
fn separate_files_work_at_the_true_time_after_each_write() {
    let authority = long_authority();
    let (issued, old) = first(&authority);
    let dir = tempfile::tempdir().unwrap();
    let cert = dir.path().join("p1.pem");
    let key = dir.path().join("p1.key");
    fs::write(&cert, &issued.cert_pem).unwrap();
    fs::write(&key, &issued.key_pem).unwrap();
    let second = renew_at(&authority, &old, secs(45), 90);
    second.save(&cert, &key).unwrap();
    let third = renew_at(&authority, &second.credentials, secs(100), 90);
    third.save(&cert, &key).unwrap();

    let keys = fs::read_to_string(&key).unwrap();
    // A crash between the writes leaves the second certificate.
    for cert in [second.cert_pem, third.cert_pem] {
        let loaded = read(authority.ca_pem(), &cert, &keys);
        assert_eq!(loaded.at(secs(1)).chain(), old.chain());
    }
}
