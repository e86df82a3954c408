use proptest::prelude::*;

use super::*;

fn rule(flag: &str, all: bool, path: &str, header: &str) -> InterceptRule {
    InterceptRule {
        all,
        path: path.parse().ok(),
        header: header.parse().ok(),
        ..InterceptRule::new("web".parse().unwrap(), flag.parse().unwrap())
    }
}

#[test]
fn flags_name_exactly_one_user() {
    let flag = Flag::new(&"dev-1".parse().unwrap(), [0, 1, 31, 32, 64, 128, 254, 255]);
    assert_eq!(flag.as_str(), "dev-1-ab9aaa89");
    assert_eq!(flag.as_str().parse(), Ok(flag));
    for text in ["", "alice", "-12345678", "alice-1234567", "alice-1234567A"] {
        assert!(text.parse::<Flag>().is_err(), "{text}");
    }
}

#[test]
fn malformed_headers_and_paths_are_rejected() {
    let long = "a".repeat(1024);
    for text in [
        "a",
        "a=b",
        ":path:/",
        "a b:c",
        "a:b\r\nc:d",
        &format!("a:{long}"),
    ] {
        assert!(text.parse::<HeaderMatch>().is_err(), "{text}");
    }
    for text in [
        "",
        "api",
        "/a?b",
        "/api/*",
        "/a b",
        "/\u{1b}",
        &format!("/{long}"),
    ] {
        assert!(text.parse::<PathPrefix>().is_err(), "{text}");
    }
}

#[test]
fn flag_wins_over_path_and_path_over_header() {
    let mut table = InterceptTable::default();
    for rule in [
        rule("a-00000000", false, "", ""),
        rule("b-00000000", false, "/b", ""),
        rule("c-00000000", true, "/api/v2", ""),
        rule("d-00000000", true, "/api", "X-Tenant: t"),
        rule("e-00000000", true, "/api", ""),
        InterceptRule {
            copy: true,
            ..rule("f-00000000", true, "/api/v1", "")
        },
    ] {
        table.open(Time::ZERO, &rule, |id| id).unwrap();
    }
    for (path, head, expected) in [
        ("/", "", None),
        ("/api/v2", "x-mesh-session:a-00000000", Some(1)),
        ("/", "x-mesh-session:a-000000000", None),
        (
            "/",
            "baggage:x=1\nbaggage:y=2 , mesh-session = a-00000000 ;p=1",
            Some(1),
        ),
        (
            "/",
            "baggage:x-mesh-session=a-00000000,x=1;mesh-session=a-00000000",
            None,
        ),
        ("/", "tracestate:x=1,mesh=a-00000000", Some(1)),
        ("/", "tracestate:mesh-session=a-00000000", None),
        ("/", "x-mesh-session:b-00000000", None),
        ("/b/1", "x-mesh-session:b-00000000", Some(2)),
        (
            "/b/1",
            "baggage:mesh-session=b-00000000\nx-mesh-session:a-00000000",
            Some(1),
        ),
        ("/api/v2/x", "x-tenant:t", Some(3)),
        ("/api/v1", "x-tenant:t", Some(4)),
        ("/api/v1", "x-tenant:T", Some(5)),
    ] {
        let pairs = head.lines().map(|line| line.split_once(':').unwrap());
        let headers: Vec<_> = pairs
            .map(|(name, value)| (name, value.as_bytes()))
            .collect();
        let select = |service: &str| {
            table
                .select(&service.parse().unwrap(), path, &headers)
                .copied()
        };
        assert_eq!(
            (select("web"), select("db")),
            (expected, None),
            "{path} {head}"
        );
    }
}

#[test]
fn connections_and_intercepts_are_bounded() {
    let accepted = |flag: fn(usize) -> String| {
        let mut table = InterceptTable::default();
        let rules = (0..300).map(|index| rule(&flag(index), false, "", ""));
        rules
            .filter(|rule| table.open(Time::ZERO, rule, drop).is_ok())
            .count()
    };
    assert_eq!(accepted(|_| "a-00000000".into()), 2 * CONNECTIONS_MAX);
    assert_eq!(
        accepted(|index| format!("a-{index:08}")),
        USER_INTERCEPTS_MAX
    );
    assert_eq!(
        accepted(|index| format!("a{index}-00000000")),
        INTERCEPTS_MAX
    );
}

/// A session with one intercept. Times are in seconds.
#[derive(Debug, Default, Clone, Copy)]
struct ModelSession {
    id: Option<u64>,
    connections: usize,
    silent_for: u64,
    disconnected_for: u64,
    is_skipped: bool,
    is_ended: bool,
}

impl ModelSession {
    fn is_active(&self) -> bool {
        self.id.is_some() && !self.is_skipped && self.disconnected_for < 3
    }
}

proptest! {
    #[test]
    fn table_matches_a_model(steps in prop::collection::vec((0..40_u8, 0..4_usize), 0..120)) {
        // The first three compete for all requests, and the first two have the same user.
        let rules = [("a-00000000", true), ("a-11111111", true), ("b-00000000", true), ("c-00000000", false)]
            .map(|(flag, all)| rule(flag, all, "", ""));
        let (mut table, mut model) = (InterceptTable::default(), [ModelSession::default(); 4]);
        let (mut now, mut last_id) = (Time::ZERO, 0);
        for (step, index) in steps {
            let (rule, before) = (&rules[index], model);
            match step {
                0..10 => {
                    if index < 2 && !model[index].is_ended && !model[1 - index].is_active() {
                        model[1 - index].id = None;
                    }
                    let rival = (0..3).filter(|other| rule.all && *other != index).find_map(|other| model[other].id);
                    let session = &mut model[index];
                    let expected = if session.is_ended {
                        Err(OpenError::Ended(EndReason::Operator))
                    } else if let Some(rival) = rival {
                        Err(OpenError::Conflict(rival))
                    } else {
                        last_id += u64::from(session.id.is_none());
                        let (id, connections) = session.id.map_or((last_id, 1), |id| (id, session.connections + 1));
                        *session = ModelSession { id: Some(id), connections, ..ModelSession::default() };
                        Ok(id)
                    };
                    prop_assert_eq!(table.open(now, rule, |id| id), expected);
                }
                10..24 => {
                    if let Some(id) = model[index].id.filter(|_| model[index].connections > 0) {
                        model[index].connections -= 1;
                        table.close(now, id);
                    }
                }
                24..29 => {
                    model[index].is_skipped |= model[index].silent_for >= 2;
                    table.missed(now, |other| other == rule);
                }
                29 => {
                    (model[index].id, model[index].is_ended) = (None, true);
                    table.end(rule, EndReason::Operator);
                }
                _ => {
                    let seconds = [1, 2, 15, 29][index];
                    for session in &mut model {
                        session.silent_for += seconds;
                        session.disconnected_for += if session.connections == 0 { seconds } else { 0 };
                        session.id = session.id.filter(|_| session.disconnected_for < 30);
                    }
                    now = now + Duration::from_secs(seconds);
                    table.expire(now);
                }
            }
            let mut ended: Vec<_> = before.iter().zip(&model).filter_map(|(old, new)| old.id.filter(|_| new.id.is_none())).collect();
            ended.sort_unstable();
            let reported: Vec<_> = std::iter::from_fn(|| table.poll_ended()).map(|(id, _)| id).collect();
            prop_assert_eq!(reported, ended);
            let takes_all = model[..3].iter().find_map(|session| session.id);
            for (rule, session) in rules.iter().zip(&model) {
                let selected = table.select(&rule.service, "/", &[(FLAG_HEADER, rule.flag.as_str().as_bytes())]);
                prop_assert_eq!(selected.copied(), session.id.or(takes_all));
                let state = session.id.map(|id| table.get(id).unwrap().state(now));
                prop_assert_eq!(state == Some(InterceptState::Active), session.is_active());
            }
        }
    }
}
