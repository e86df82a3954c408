//! Probes, and the round trips between proxies.

use std::time::Duration;

use mesh_proto::wire::{
    AgentFrame, Answer, Connections, Members, Open, OpenControl, Opened, ProxyFrame,
};

use super::pinned;

#[test]
fn a_probe_is_a_check() {
    let probe = OpenControl::probe();
    assert!(probe.is_probe() && probe.is_check_only());
    assert!(!OpenControl::check_only().is_probe());
    pinned(&Open::Control(probe), &["00000005 0001 02 01 00 02 00"]);
}

#[test]
fn round_trips() {
    let peers = [("p", 12), ("q", 3)];
    let peers = peers.map(|(name, micros)| (name.parse().unwrap(), Duration::from_micros(micros)));
    let opened = Opened::default().with_round_trips(&peers);
    assert_eq!(opened.round_trips(), peers);
    pinned(
        &Answer::Opened(opened),
        &["0000000b 0101 01 0a 08 703d3132 20 713d33"],
    );
    let members = Members {
        members: Vec::new(),
        agent_connection_count: None,
        reconnect_spread_ms: 0,
        ext: Vec::new(),
    };
    assert_eq!(members.round_trips(), None);
    let members = members.with_round_trips(&[]);
    assert_eq!(members.round_trips(), Some(Vec::new()));
    let members = members.with_round_trips(&peers);
    assert_eq!(members.round_trips().unwrap(), peers);
    pinned(
        &ProxyFrame::Members(members),
        &["0000000e 0304 00 00 00 01 07 08 703d3132 20 713d33"],
    );
    let ext = vec![(10, b"p =1 p=-1 p=4294967296 q=3".to_vec())];
    assert_eq!(Opened { ext }.round_trips(), peers[1..]);
}

#[test]
fn failover() {
    let plain = Connections::default().with_failover(false);
    assert!(!plain.has_failed_over());
    let frame = plain.with_failover(true);
    assert!(frame.has_failed_over());
    pinned(
        &AgentFrame::Connections(frame),
        &["00000005 8204 00 00 01 02 00"],
    );
}
