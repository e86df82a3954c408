use super::DisconnectCause::{AtPeer, Forgotten, ProxyStopped, WithPeer};
use super::disconnect::EndedConnection;
use super::*;

const TIMED_OUT: DisconnectCause = DisconnectCause::Connection(DisconnectReason::IdleTimeout);

fn name(text: &str) -> NodeName {
    text.parse().unwrap()
}

fn end(cause: DisconnectCause, seen: i64) -> Disconnect {
    Disconnect::new(cause, &name("p1"), seen)
}

fn detailed(cause: DisconnectCause, seen: i64) -> Disconnect {
    Disconnect {
        certificate_end: Some(99),
        connection: Some(EndedConnection {
            remote: "192.0.2.1:4000".parse().unwrap(),
            version: "1".into(),
            lasted_ms: 9,
            host: Some("till".into()),
            problems: vec!["config".into()],
        }),
        ..end(cause, seen)
    }
}

fn with(records: Disconnects) -> AbsentAgents {
    let agents = AbsentAgents::new(BTreeSet::new(), WallClock::system());
    agents.import(records);
    agents
}

#[test]
fn pods_and_shares_do_not_displace_machines() {
    let mut table = Disconnects::new();
    let machines = Vec::from_iter(
        (0..10_000)
            .map(|it| name(&format!("shop-{it}")))
            .chain([name("nas")]),
    );
    table.extend(machines.iter().map(|it| (it.clone(), end(AtPeer, 0))));
    let share = Disconnect {
        is_share: true,
        ..end(AtPeer, i64::MAX)
    };
    insert(&mut table, name("demo"), share);
    for number in 1..=41_500 {
        insert(
            &mut table,
            name(&format!("web-{number}")),
            end(AtPeer, number),
        );
        assert!(table.len() <= DISCONNECTS_MAX);
    }
    assert!(machines.iter().all(|it| table.contains_key(it)));
    let kept =
        ["demo", "web-1999", "web-2000", "web-41500"].map(|it| table.contains_key(&name(it)));
    assert_eq!(kept, [false, false, true, true]);
}

#[tokio::test(start_paused = true)]
async fn late_reports_of_peers_are_ignored() {
    let agents = with([(name("a1"), detailed(TIMED_OUT, 0))].into());
    let cause = || agents.last_disconnect(&name("a1")).unwrap().cause;
    agents.lost(name("a1"), &name("p2"), AtPeer, Duration::ZERO);
    assert_eq!(cause(), TIMED_OUT);
    // After this time, the report is about another connection.
    tokio::time::sleep(LATE_REPORT_WINDOW).await;
    agents.lost(name("a1"), &name("p2"), AtPeer, Duration::ZERO);
    assert_eq!(cause(), AtPeer);
    agents.connected(&AgentName::from(name("a1")));
    assert!(agents.last_disconnect(&name("a1")).is_none());
}

#[test]
fn an_expired_agent_keeps_its_host_and_its_problems() {
    let agents = with([(name("a1"), detailed(TIMED_OUT, 0))].into());
    assert!(agents.expired(&name("a1"), &name("p1"), 99));
    let end = agents.last_disconnect(&name("a1")).unwrap();
    assert_eq!(
        (end.cause, end.connection),
        (DisconnectCause::Expired, detailed(TIMED_OUT, 0).connection)
    );
}

#[test]
fn two_proxies_agree_on_the_better_record() {
    for (a, b, expected) in [
        (detailed(TIMED_OUT, 0), end(AtPeer, 5), (TIMED_OUT, 0)),
        (detailed(TIMED_OUT, 0), end(AtPeer, 500), (AtPeer, 500)),
        (
            detailed(ProxyStopped, 0),
            detailed(TIMED_OUT, 5),
            (TIMED_OUT, 5),
        ),
        (
            detailed(ProxyStopped, 0),
            end(WithPeer, 3000),
            (ProxyStopped, 3000),
        ),
        (detailed(ProxyStopped, 0), end(AtPeer, 9000), (AtPeer, 9000)),
        (detailed(ProxyStopped, 0), end(Forgotten, 0), (Forgotten, 0)),
        (detailed(TIMED_OUT, 5), end(Forgotten, 0), (Forgotten, 0)),
        (
            detailed(TIMED_OUT, 500),
            end(Forgotten, 0),
            (TIMED_OUT, 500),
        ),
    ] {
        for merged in [a.clone().merge(b.clone()), b.merge(a)] {
            assert_eq!((merged.cause, merged.seen), expected);
        }
    }
}

#[test]
fn pages_have_forgotten_agents_and_no_shares() {
    let record = |it| {
        (
            name(it),
            Disconnect {
                is_share: it == "b",
                ..end(AtPeer, 0)
            },
        )
    };
    let agents = with(["a", "b", "c", "d"].map(record).into());
    assert!(agents.forget(&name("c")) && !agents.forget(&name("c")));
    assert_eq!(agents.disconnected(), ["a", "b", "d"].map(name));
    assert!(agents.export(None, 2).into_keys().eq(["a", "c"].map(name)));
    assert!(
        agents
            .export(Some(&name("c")), 2)
            .into_keys()
            .eq([name("d")])
    );
}

#[test]
fn the_format_is_pinned_and_accepts_later_additions() {
    let record = r#"{"seen":7,"cause":"idle_timeout","proxy":"p1","certificate_end":99,"connection":{"remote":"192.0.2.1:4000","version":"1","lasted_ms":9,"host":"till","problems":["config"]}}"#;
    assert_eq!(
        serde_json::to_string(&detailed(TIMED_OUT, 7)).unwrap(),
        record
    );
    let later = r#"{"seen":8,"cause":"new","proxy":"p1","new":1}"#;
    let stored = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &stored,
        format!(r#"{{"agents":{{"a":{record},"b":{later}}},"new":1}}"#),
    )
    .unwrap();
    let expected = [detailed(TIMED_OUT, 7), end(AtPeer, 8)].map(|it| Disconnect { at: None, ..it });
    assert_eq!(
        Vec::from_iter(file::read(stored.path()).unwrap().agents.into_values()),
        expected
    );
}
