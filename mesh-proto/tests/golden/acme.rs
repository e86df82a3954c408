//! The frames with which proxies share ACME certificates and read reports.

use mesh_proto::wire::acme::{
    AcmeQuery, AcmeReport, AcmeSubject, CertificatePem, CertificateVersion, NameReport, PeerOpening,
};
use mesh_proto::wire::read::PeerRead;

use super::{EXT, ext, pinned};

#[test]
fn acme_queries() {
    for (subject, length, hex) in [
        (AcmeSubject::Challenges, "0000000d", "00"),
        (AcmeSubject::Versions(7), "0000000e", "01 07"),
        (AcmeSubject::Name("a".into()), "0000000f", "02 01 61"),
        (AcmeSubject::Announcement, "0000000d", "03"),
    ] {
        let query = AcmeQuery {
            directory: "ca".into(),
            subject,
            ext: ext(),
        };
        pinned(
            &PeerOpening::Acme(query),
            &[length, "0009 02 6361", hex, EXT],
        );
    }
}

#[test]
fn peer_read() {
    let read = PeerRead {
        caller: "user:a".into(),
        is_own_view: true,
        query: "{}".into(),
        ext: ext(),
    };
    pinned(
        &PeerOpening::Read(read),
        &["00000014 000a 06 757365723a61 01 02 7b7d", EXT],
    );
}

#[test]
fn acme_report() {
    let name = NameReport {
        name: "a".into(),
        is_claimed: true,
        challenge: Some([0xcc; 32]),
        failures: 2,
        wait_secs: 3,
        sequence: 4,
        version: Some(CertificateVersion {
            not_before: 5,
            serial: "0f".into(),
        }),
        pem: Some(CertificatePem {
            chain: "c".into(),
            key: "secret".into(),
        }),
    };
    let report = AcmeReport {
        names: vec![name],
        ext: ext(),
    };
    assert!(!format!("{report:?}").contains("secret"));
    pinned(
        &report,
        &[
            "00000040 0801 01 0161 01 01",
            &"cc".repeat(32),
            "02 03 04 01 0a 023066 01 0163 06736563726574",
            EXT,
        ],
    );
}

#[test]
fn entries_of_a_report_keep_their_bytes() {
    let mut report = AcmeReport::default();
    report.set_http_answers(&[["a", "t.k"], ["b", "u.k"]]);
    report.set_failed_challenges(3);
    assert_eq!(
        report.ext,
        [(1, b"a t.k b u.k".to_vec()), (2, vec![0, 0, 0, 3])]
    );
    assert!(report.http_answers().eq([("a", "t.k"), ("b", "u.k")]));
    assert_eq!(report.failed_challenges(), Some(3));
}
