//! The problems and the config digest that an agent reports.

use mesh_proto::wire::problems::{AgentProblem, AgentProblems};
use mesh_proto::wire::{AgentFrame, Connections};

use super::pinned;

#[test]
fn each_kind_has_its_bit() {
    for (name, bits) in [
        ("config", "01"),
        ("deny_list", "02"),
        ("proxy_addresses", "04"),
        ("renewal_failed", "08"),
        ("renewal_unsaved", "10"),
        ("signer_unreachable", "20"),
        ("restart_pending", "40"),
        ("future_certificate", "80"),
    ] {
        let problems = AgentProblems::from_iter(AgentProblem::named(name));
        let frame = Connections::default().with_problems(problems);
        assert_eq!(frame.problems().names(), [name]);
        pinned(
            &AgentFrame::Connections(frame),
            &["00000009 8204 00 00 01 03 04 000000", bits],
        );
    }
}

#[test]
fn the_config_digest_has_eight_bytes() {
    assert_eq!(Connections::default().config_digest(), None);
    let frame = Connections::default().with_config_digest(0x0102_0304_0506_0708);
    assert_eq!(frame.config_digest(), Some(0x0102_0304_0506_0708));
    pinned(
        &AgentFrame::Connections(frame),
        &["0000000d 8204 00 00 01 04 08 0102030405060708"],
    );
}

#[test]
fn a_healthy_agent_sends_no_further_bytes() {
    let frame = Connections::default().with_problems(AgentProblems::default());
    assert_eq!(frame, Connections::default());
}

#[test]
fn later_kinds_and_invalid_values_are_ignored() {
    for (value, count) in [
        (vec![0xff, 0, 0, 1], 1),
        (vec![0xff, 0, 0, 0], 0),
        (vec![1; 500], 0),
    ] {
        let frame = Connections {
            ext: vec![(3, value)],
            ..Connections::default()
        };
        assert_eq!(frame.problems().kinds().count(), count);
        assert_eq!(frame.problems().is_empty(), count == 0);
    }
}
