//! The `ext` entries for shares, health checks and certificates.

use mesh_proto::name::AgentName;
use mesh_proto::wire::peer_update::{PeerList, PeerUpdate};
use mesh_proto::wire::{
    AgentFrame, AgentHello, Ext, Members, PeerChanged, PeerFrame, PeerHello, ProxyFrame, Services,
};

use super::{LEAVING_PROFILE, leaving_profile, pinned};

fn members(ext: Ext) -> Members {
    Members {
        members: Vec::new(),
        agent_connection_count: None,
        reconnect_spread_ms: 0,
        ext,
    }
}

#[test]
fn hello_of_a_share() {
    let hello = AgentHello {
        instance: [0; 16],
        version: String::new(),
        services: Vec::new(),
        ext: Ext::new(),
    };
    assert!(!hello.is_share());
    let hello = hello.for_share();
    assert!(hello.is_share());
    pinned(
        &AgentFrame::Hello(hello),
        &["00000015 0201", &"00".repeat(18), "01 01 00"],
    );
}

#[test]
fn hello_with_failing_services() {
    let healthy = AgentHello {
        instance: [0; 16],
        version: String::new(),
        services: Vec::new(),
        ext: Ext::new(),
    };
    let names = ["a".parse().unwrap(), "db".parse().unwrap()];
    assert_eq!(healthy.clone().with_failing(&[]), healthy);
    let failing = healthy.with_failing(&names);
    assert_eq!(failing.failing(), names);
    pinned(
        &AgentFrame::Hello(failing),
        &["00000019 0201", &"00".repeat(18), "01 04 04 61206462"],
    );
}

#[test]
fn failing_services() {
    let healthy = Services::new(Vec::new(), 0);
    let names = ["a".parse().unwrap(), "db".parse().unwrap()];
    let failing = healthy.clone().with_failing(&names);
    assert_eq!(failing.failing(), names);
    assert_eq!(failing.clone().with_failing(&[]), healthy);
    pinned(
        &AgentFrame::Services(failing),
        &[
            "00000012 0202",
            "00",
            "02 01 08 0000000000000000",
            "02 04 61206462",
        ],
    );
}

#[test]
fn certificate_of_a_proxy() {
    assert_eq!(members(vec![(2, vec![7; 31])]).certificate(), None);
    let frame = members(Ext::new()).with_certificate([7; 32]);
    assert_eq!(frame.certificate(), Some([7; 32]));
    pinned(
        &ProxyFrame::Members(frame),
        &["00000026 0304", "00 00 00", "01 02 20", &"07".repeat(32)],
    );
}

#[test]
fn members_ask_to_close_idle_streams() {
    let frame = Members {
        members: Vec::new(),
        agent_connection_count: None,
        reconnect_spread_ms: 0,
        ext: Vec::new(),
    };
    assert!(!frame.closes_idle_streams());
    let frame = frame.closing_idle_streams();
    assert!(frame.closes_idle_streams());
    pinned(
        &ProxyFrame::Members(frame),
        &["00000006 0304", "00 00 00", "01 04 00"],
    );
}

#[test]
fn members_without_rebalancing() {
    let frame = members(Ext::new()).with_rebalancing(false);
    assert!(!frame.allows_rebalancing());
    assert_eq!(frame.clone().with_rebalancing(true), members(Ext::new()));
    assert!(members(Ext::new()).allows_rebalancing());
    pinned(
        &ProxyFrame::Members(frame),
        &["00000006 0304", "00 00 00", "01 03 00"],
    );
}

#[test]
fn certificate_of_a_peer() {
    let changed = PeerChanged {
        profile: leaving_profile(),
        ext: Ext::new(),
    };
    assert_eq!(changed.certificate(), None);
    let changed = changed.with_certificate([7; 32]);
    assert_eq!(changed.certificate(), Some([7; 32]));
    pinned(
        &PeerFrame::Changed(changed),
        &[
            "00000044 0402",
            LEAVING_PROFILE,
            "01 02 20",
            &"07".repeat(32),
        ],
    );
}

#[test]
fn peer_that_accepts_single_sign_on() {
    let (profile, ext) = (leaving_profile(), Ext::new());
    let hello = PeerHello { profile, ext };
    assert!(!hello.accepts_sso());
    let hello = hello.accepting_sso();
    assert!(hello.accepts_sso());
    pinned(
        &PeerFrame::Hello(hello),
        &["00000024 0401", LEAVING_PROFILE, "01 09 00"],
    );
}

#[test]
fn grants_and_sites_of_a_peer() {
    let digests = [[8; 32], [9; 32]];
    let tags = format!("02 06 20 {} 07 20 {}", "08".repeat(32), "09".repeat(32));
    let (profile, ext) = (leaving_profile(), Ext::new());
    let hello = PeerHello { profile, ext };
    assert_eq!(hello.config_digests(), None);
    let hello = hello.with_config_digests(digests);
    assert_eq!(hello.config_digests(), Some(digests));
    pinned(
        &PeerFrame::Hello(hello),
        &["00000066 0401", LEAVING_PROFILE, &tags],
    );

    let (profile, ext) = (leaving_profile(), Ext::new());
    let changed = PeerChanged { profile, ext }.with_config_digests(digests);
    assert_eq!(changed.config_digests(), Some(digests));
    pinned(
        &PeerFrame::Changed(changed),
        &["00000066 0402", LEAVING_PROFILE, &tags],
    );
}

#[test]
fn parts_of_an_access_summary() {
    let (profile, ext) = (leaving_profile(), Ext::new());
    let hello = PeerHello { profile, ext }.with_access_part("", true);
    assert_eq!(hello.access_part(), Some(("", true)));
    pinned(
        &PeerFrame::Hello(hello),
        &["00000025 0401", LEAVING_PROFILE, "01 0d 01 01"],
    );

    let (profile, ext) = (leaving_profile(), Ext::new());
    let changed = PeerChanged { profile, ext }.with_access_part("a\n", false);
    assert_eq!(changed.access_part(), Some(("a\n", false)));
    pinned(
        &PeerFrame::Changed(changed),
        &["00000027 0402", LEAVING_PROFILE, "01 0d 03 00 610a"],
    );
}

#[test]
fn a_part_of_the_relayed_denials() {
    let changed = PeerChanged {
        profile: leaving_profile(),
        ext: Ext::new(),
    };
    let changed = changed.with_relayed_part("serial 8f\n", false);
    assert_eq!(changed.relayed_part(), Some(("serial 8f\n", false)));
    assert_eq!(changed.deny_part(), None);
    pinned(
        &PeerFrame::Changed(changed),
        &[
            "0000002f 0402",
            LEAVING_PROFILE,
            "01 0f 0b 00 73657269616c2038660a",
        ],
    );
}

#[test]
fn parts_of_a_deny_list() {
    let (profile, ext) = (leaving_profile(), Ext::new());
    let hello = PeerHello { profile, ext };
    assert_eq!(hello.deny_part(), None);
    let hello = hello.with_deny_part("", true);
    assert_eq!(hello.deny_part(), Some(("", true)));
    pinned(
        &PeerFrame::Hello(hello),
        &["00000025 0401", LEAVING_PROFILE, "01 08 01 01"],
    );

    let (profile, ext) = (leaving_profile(), Ext::new());
    let changed = PeerChanged { profile, ext }.with_deny_part("serial 8f\n", false);
    assert_eq!(changed.deny_part(), Some(("serial 8f\n", false)));
    pinned(
        &PeerFrame::Changed(changed),
        &[
            "0000002f 0402",
            LEAVING_PROFILE,
            "01 08 0b 00 73657269616c2038660a",
        ],
    );
}

#[test]
fn failing_services_at_a_peer() {
    let (agent, services) = ("a1".parse().unwrap(), vec!["web".parse().unwrap()]);
    let withdrawn = PeerChanged::of_failing(leaving_profile(), &agent, &[]);
    assert_eq!(withdrawn.failing(), Some((agent.clone(), Vec::new())));
    let changed = PeerChanged::of_failing(leaving_profile(), &agent, &services);
    assert_eq!(changed.failing(), Some((agent, services)));
    pinned(
        &PeerFrame::Changed(changed),
        &["0000002a 0402", LEAVING_PROFILE, "01 05 06 613120776562"],
    );
}

#[test]
fn round_trips_at_a_peer() {
    let request = PeerChanged::wanting_round_trips(leaving_profile(), true);
    assert_eq!(request.wants_round_trips(), Some(true));
    pinned(
        &PeerFrame::Changed(request),
        &["00000025 0402", LEAVING_PROFILE, "01 0a 01 01"],
    );
    let agents = [("a1".parse().unwrap(), 120), ("a2".parse().unwrap(), 0)];
    let report = PeerChanged::of_round_trips(leaving_profile(), &agents);
    assert_eq!(Vec::from_iter(report.round_trips()), agents);
    pinned(
        &PeerFrame::Changed(report),
        &[
            "0000002f 0402",
            LEAVING_PROFILE,
            "01 0b 0b 61313d3132302061323d30",
        ],
    );
}

#[test]
fn addresses_of_clones() {
    let addresses = ["1.1.1.1:1", "[::1]:2"].map(|it| it.parse().unwrap());
    let agent = "a1".parse().unwrap();
    let processes = vec![(0x1f_u128.to_be_bytes(), addresses[0])];
    let report = PeerChanged::of_clones(leaving_profile(), &agent, &processes);
    assert_eq!(report.clones(), Some((agent, processes)));
    pinned(
        &PeerFrame::Changed(report),
        &[
            "00000033 0402",
            LEAVING_PROFILE,
            "01 0c 0f 61312031663d312e312e312e313a31",
        ],
    );
    let frame = members(Ext::new()).with_clones(&addresses);
    assert_eq!(frame.clones(), addresses);
    pinned(
        &ProxyFrame::Members(frame),
        &[
            "00000017 0304",
            "00 00 00",
            "01 06 11 312e312e312e313a31205b3a3a315d3a32",
        ],
    );
}

#[test]
fn share_urls() {
    let urls = ["http://a".to_owned(), "http://b".to_owned()];
    let frame = members(Ext::new()).with_share_urls(&urls);
    assert_eq!(frame.share_urls(), urls);
    pinned(
        &ProxyFrame::Members(frame),
        &[
            "00000017 0304",
            "00 00 00",
            "01 01 11 687474703a2f2f61 20 687474703a2f2f62",
        ],
    );
}

#[test]
fn the_wait_of_a_share_for_its_certificate() {
    use mesh_proto::wire::members::CertificateWait::{Failed, Forbidden, Limited, Ordering};
    for (wait, code) in [(Ordering, 1), (Failed, 2), (Limited, 3), (Forbidden, 4)] {
        let frame = members(Ext::new()).with_certificate_wait(Some(wait));
        assert_eq!(frame.ext, [(5, vec![code])]);
        assert_eq!(frame.certificate_wait(), Some(wait));
    }
    assert_eq!(members(Ext::new()).certificate_wait(), None);
    assert_eq!(
        members(vec![(5, vec![9])]).certificate_wait(),
        Some(Ordering)
    );
}

#[test]
fn share_urls_are_bounded_and_printable() {
    let longest = "a".repeat(256);
    let mut urls = vec!["a".repeat(257), "\x1b[2J".into(), String::new()];
    urls.extend(vec![longest.clone(); 17]);
    let expected = vec![longest; 16];
    let received = members(vec![(1, urls.join(" ").into_bytes())]);
    assert_eq!(received.share_urls(), expected);
    let sent = members(Ext::new()).with_share_urls(&urls);
    assert_eq!(sent.ext, [(1, expected.join(" ").into_bytes())]);
}

#[test]
fn client_of_a_dial() {
    let dial = mesh_proto::wire::Dial {
        target: "service:web".parse().unwrap(),
        agent: "a1".parse().unwrap(),
        principal: "token:ci".parse().unwrap(),
        hops_left: 0,
        deadline_ms: 0,
        trace: None,
        ext: Ext::new(),
    };
    assert_eq!(dial.client(), None);
    let of_site = dial.clone().with_application(0x0102);
    assert_eq!(of_site.ext.last(), Some(&(6, vec![0, 0, 0, 0, 0, 0, 1, 2])));
    assert_eq!(
        (dial.application(), of_site.application()),
        (None, Some(0x0102))
    );
    let mut of_wildcard = dial.clone();
    of_wildcard.forbid_alias();
    assert_eq!(of_wildcard.ext, [(11, vec![])]);
    assert!(of_wildcard.forbids_alias() && !dial.forbids_alias());
    assert_eq!(dial.has_published_target(), None);
    for (is_published, byte) in [(false, 0), (true, 1)] {
        let dial = dial.clone().with_published_target(is_published);
        assert_eq!(dial.ext, [(12, vec![byte])]);
        assert_eq!(dial.has_published_target(), Some(is_published));
    }
    let connect_only = dial.clone().as_connect_only();
    assert_eq!(connect_only.ext, [(13, Vec::new())]);
    assert!(connect_only.is_connect_only() && !dial.is_connect_only());
    let mut v6 = vec![0; 16];
    v6[15] = 1;
    for (address, bytes) in [("192.0.2.7", vec![192, 0, 2, 7]), ("::1", v6)] {
        let dial = dial.clone().with_client(address.parse().unwrap());
        assert_eq!(dial.client(), address.parse().ok());
        assert_eq!(dial.ext, [(2, bytes)]);
    }
}

#[test]
fn each_update_of_a_peer_arrives_alone_and_unchanged() {
    let agent: AgentName = "a1".parse().unwrap();
    let part = |list| PeerUpdate::ListPart {
        list,
        lines: "a\n".to_owned(),
        has_more: true,
    };
    for update in [
        part(PeerList::Denied),
        part(PeerList::Relayed),
        part(PeerList::Access),
        PeerUpdate::Digests {
            certificate: Some([1; 32]),
            config: Some([[3; 32], [4; 32]]),
        },
        PeerUpdate::Digests {
            certificate: Some([1; 32]),
            config: None,
        },
        PeerUpdate::SnapshotReport(b"{}".to_vec()),
        PeerUpdate::Silence {
            agent: agent.clone(),
            is_silent: false,
        },
        PeerUpdate::Failing {
            agent: agent.clone(),
            services: Vec::new(),
        },
        PeerUpdate::WantsRoundTrips(false),
        PeerUpdate::RoundTrips(vec![(agent.clone(), 7)]),
        PeerUpdate::Clones {
            agent,
            processes: Vec::new(),
        },
        PeerUpdate::Reconfigured(Vec::new()),
    ] {
        let frame = update.clone().into_frame(leaving_profile());
        assert_eq!(PeerUpdate::all_of(&frame), [update]);
    }
}
