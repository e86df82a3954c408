//! The control stream of users.

use mesh_proto::wire::{
    Answer, Draining, Ext, Frame as _, FrameHeader, Isolation, Opened, ProxyFrame, UserFrame,
};

use super::pinned;

#[test]
fn answer_of_an_isolated_proxy() {
    assert!(!Opened::default().is_by_isolated_proxy());
    let opened = Opened::default().by_isolated_proxy();
    assert!(opened.is_by_isolated_proxy());
    pinned(&Answer::Opened(opened), &["00000003 0101", "01 03 00"]);
}

#[test]
fn isolation() {
    for (is_isolated, body) in [(true, "01 00"), (false, "00 00")] {
        let ext = Ext::new();
        let frame = UserFrame::Isolation(Isolation { is_isolated, ext });
        pinned(&frame, &["00000002 8306", body]);
    }
}

/// Older users read the stream as [`ProxyFrame`].
#[test]
fn older_users_skip_isolation_and_read_draining() {
    let header = FrameHeader::decode([0, 0, 0, 2, 0x83, 0x06], 2).unwrap();
    assert_eq!(ProxyFrame::decode(header, &[1, 0]), Ok(None));
    let draining = Draining {
        deadline_ms: 7,
        ext: Ext::new(),
    };
    let bytes = ["00000002 0302", "07 00"];
    pinned(&ProxyFrame::Draining(draining.clone()), &bytes);
    pinned(&UserFrame::Draining(draining), &bytes);
}
