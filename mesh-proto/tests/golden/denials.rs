//! The exchange of deny lists.

use mesh_proto::denials::{Denial, Digests, Record, Scope, Statement, Summary};
use mesh_proto::wire::denials::{DenialFrame, DenialStatus, DenialStorage};
use mesh_proto::wire::peer_update::PeerUpdate;
use mesh_proto::wire::{AgentHello, Answer, Ext, Members, Open, OpenControl, Opened, PeerHello};

use super::{from_hex, leaving_profile, pinned};

const ONE: &str = "00000000000000000000000000000001";
const TWO: &str = "00000000000000000000000000000002";

fn denial() -> Denial {
    Denial::new("serial 4f".to_owned(), 300, "p1")
}

#[test]
fn the_request_is_a_probe_with_a_flag() {
    let open = OpenControl::for_denials();
    assert!(open.is_for_denials() && !OpenControl::probe().is_for_denials());
    pinned(
        &Open::Control(open),
        &["00000007 0001", "03 0100 0200 0300"],
    );
    let opened = Opened::default().exchanging_denials();
    assert!(opened.exchanges_denials() && !Opened::default().exchanges_denials());
    pinned(&Answer::Opened(opened), &["00000003 0101", "01 0c00"]);
}

#[test]
fn the_flag_of_an_agent() {
    let hello = AgentHello {
        instance: [0; 16],
        version: "1.2.3".to_owned(),
        services: Vec::new(),
        ext: Ext::new(),
    };
    assert!(!hello.keeps_denials());
    let hello = hello.keeping_denials();
    assert!(hello.keeps_denials());
    assert_eq!(hello.ext, [(5, Vec::new())]);
}

#[test]
fn frames() {
    let summary = |scope, is_lost, buckets: &[(u16, u128)]| {
        let buckets = buckets.iter().copied().collect();
        let summary = Summary { scope, buckets };
        DenialFrame::Summary { summary, is_lost }
    };
    pinned(
        &summary(Scope::Signed, true, &[]),
        &["00000003 0a01", "00 01 00"],
    );
    pinned(
        &summary(Scope::All, false, &[(7, 1), (511, 2)]),
        &["00000027 0a01", "01 00 24", "0007", ONE, "01ff", TWO],
    );
    pinned(
        &DenialFrame::Record(Record::Unsigned(denial())),
        &[
            "00000010 0a02",
            "09 73657269616c203466",
            "fb2c01",
            "02 7031",
        ],
    );
    pinned(
        &DenialFrame::Record(Record::Signed(vec![0x30, 0xff])),
        &["00000003 0a03", "02 30ff"],
    );
    pinned(&DenialFrame::End, &["00000000 0a04"]);
}

#[test]
fn the_status_in_each_frame() {
    for (storage, unsigned, hex) in [
        (DenialStorage::Saved, None, ["00", ONE, ""]),
        (DenialStorage::Saving, Some(2), ["01", ONE, TWO]),
        (DenialStorage::Unsaved, Some(2), ["02", ONE, TWO]),
        (DenialStorage::Lost, Some(2), ["03", ONE, TWO]),
    ] {
        let digests = Digests {
            signed: 1,
            unsigned,
        };
        let status = DenialStatus { digests, storage };
        let bytes = from_hex(&hex.concat());

        let members = Members {
            members: Vec::new(),
            agent_connection_count: None,
            reconnect_spread_ms: 0,
            ext: Ext::new(),
        };
        let members = members.with_denial_status(status);
        assert_eq!(members.ext, [(8, bytes.clone())]);
        assert_eq!(members.denial_status(), Some(status));

        let hello = PeerHello {
            profile: leaving_profile(),
            ext: Ext::new(),
        };
        let hello = hello.with_denial_status(status);
        assert_eq!(hello.ext, [(16, bytes.clone())]);
        assert_eq!(hello.denial_status(), Some(status));

        let changed = PeerUpdate::Denials(status).into_frame(leaving_profile());
        assert_eq!(changed.ext, [(16, bytes)]);
        assert_eq!(PeerUpdate::all_of(&changed), [PeerUpdate::Denials(status)]);
    }
}

/// Liftings name these ids, and signatures cover this JSON.
#[test]
fn ids_and_statements() {
    let is_pinned = |bytes: &[u8]| u128::from(bytes == b"denial 300 serial 4f");
    assert_eq!(denial().id(is_pinned), 1);
    let is_pinned = |bytes: &[u8]| u128::from(bytes == b"signed denial 300 serial 4f");
    assert_eq!(denial().signed_id(is_pinned), 1);
    for (statement, json) in [
        (
            Statement::Deny(denial()),
            r#"{"deny":{"entry":"serial 4f","nonce":300,"origin":"p1"}}"#,
        ),
        (
            Statement::Lift(vec![1, u128::MAX]),
            r#"{"lift":[1,340282366920938463463374607431768211455]}"#,
        ),
    ] {
        assert_eq!(serde_json::to_string(&statement).unwrap(), json);
        assert_eq!(serde_json::from_str::<Statement>(json).unwrap(), statement);
    }
}
