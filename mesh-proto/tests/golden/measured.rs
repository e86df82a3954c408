//! Times, loss and rates.

use std::time::Duration;

use mesh_proto::wire::measured::{AgentLink, DialReport, LinkQuality, OnwardPath};
use mesh_proto::wire::{AgentFrame, Answer, Connections, Opened};

use super::pinned;

const QUALITY: LinkQuality = LinkQuality {
    loss_per_million: Some(4),
    bytes_per_second: Some(0x0102_0304),
};

#[test]
fn report_of_a_dial() {
    let [connect_time, rtt, link_rtt] = [1, 3, 2].map(Duration::from_micros);
    let link = AgentLink {
        rtt: link_rtt,
        to_agent: LinkQuality::default(),
        from_agent: QUALITY,
    };
    let report = DialReport {
        connect_time,
        onward: Some(OnwardPath { rtt, link }),
    };
    let opened = Opened::default().with_report(report);
    assert_eq!(opened.report(), report);
    pinned(
        &Answer::Opened(opened),
        &[
            "00000021 0101 02 08 04 00000001",
            "09 18 00000003 00000002 ffffffff ffffffff 00000004 01020304",
        ],
    );
    let ext = vec![(8, vec![1; 3]), (9, vec![1; 23])];
    assert_eq!(Opened { ext }.report(), DialReport::default());
}

#[test]
fn quality_of_a_link() {
    let plain = Connections {
        desired: 2,
        connected: 1,
        ext: Vec::new(),
    };
    assert_eq!(plain.quality(), None);
    let frame = plain.with_quality(QUALITY);
    assert_eq!(frame.quality(), Some(QUALITY));
    pinned(
        &AgentFrame::Connections(frame),
        &["0000000d 8204 02 01 01 01 08 00000004 01020304"],
    );
}
