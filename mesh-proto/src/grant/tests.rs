use super::*;
use crate::actor::Actor;

fn own() -> Cluster {
    "example.com".parse().unwrap()
}

fn patterns<T: FromStr<Err = InvalidPattern>>(texts: &[&str]) -> Vec<T> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// A grant as in a config file. Empty `agents` and `targets` are left out of it.
fn grant(who: &[&str], may: &[Permission], agents: &[&str], targets: &[&str]) -> Grant {
    Grant {
        who: patterns(who),
        may: may.iter().copied().collect(),
        agents: (!agents.is_empty()).then(|| patterns(agents)),
        targets: (!targets.is_empty()).then(|| patterns(targets)),
    }
}

fn policy(grants: Vec<Grant>) -> Policy {
    Policy::new(own(), grants)
}

fn dials(policy: &Policy, who: &str, agent: &str, target: &str) -> bool {
    let (who, agent, target) = (
        who.parse().unwrap(),
        agent.parse().unwrap(),
        target.parse().unwrap(),
    );
    policy.may_dial(&who, &agent, &target).is_ok()
}

const PRINCIPALS: [&str; 5] = [
    "user:alice",
    "token:ci",
    "ingress:127.0.0.1:8123",
    "agent:a1",
    "cluster:b.example.org",
];

#[test]
fn defaults_match_the_documentation() {
    let policy = policy(Vec::new());
    for (who, rights) in [
        ("user:alice", &[][..]),
        ("token:ci", &[]),
        ("ingress:127.0.0.1:8123", &[Permission::Dial]),
        ("agent:a1", &[]),
        ("cluster:b.example.org", &[]),
    ] {
        for may in Permission::ALL {
            let principal = who.parse().unwrap();
            assert_eq!(
                policy.may(&principal, may),
                rights.contains(&may),
                "{who} {may}"
            );
        }
        for agent in ["db-1", "db-1.example.com", "x.b.example.org", "example.com"] {
            assert_eq!(
                dials(&policy, who, agent, "service:db"),
                rights.contains(&Permission::Dial),
                "{who} {agent}"
            );
        }
    }
}

#[test]
fn a_dial_grant_replaces_the_default_only_of_its_kind() {
    for (granted, kind) in [
        ("user:bob", "user"),
        ("token:deploy", "token"),
        ("ingress:127.0.0.1:8124", "ingress"),
        ("agent:a2", "agent"),
        ("cluster:c.example.org", "cluster"),
    ] {
        let before = policy(Vec::new());
        let after = policy(vec![grant(&[granted], &[Permission::Dial], &["db-*"], &[])]);
        for who in PRINCIPALS {
            let of_kind = who.starts_with(kind);
            let expected = dials(&before, who, "db-1", "service:db") && !of_kind;
            assert_eq!(
                dials(&after, who, "db-1", "service:db"),
                expected,
                "{granted} {who}"
            );
        }
        assert!(dials(&after, granted, "db-1", "service:db"));
        assert!(!dials(&after, granted, "web-1", "service:db"));
        // A grant without `Permission::Dial` changes no permission to dial.
        let other = policy(vec![grant(
            &[granted],
            &[Permission::Read, Permission::Tunnel, Permission::Admin],
            &[],
            &[],
        )]);
        for who in PRINCIPALS {
            let (without, with) = (
                dials(&before, who, "a", "b:1"),
                dials(&other, who, "a", "b:1"),
            );
            assert_eq!(without, with, "{granted} {who}");
        }
    }
}

#[test]
fn grants_only_add_other_permissions() {
    let policy = policy(vec![grant(
        &["user:alice", "token:ci"],
        &[Permission::Read, Permission::Admin],
        &[],
        &[],
    )]);
    for (who, may, expected) in [
        ("user:alice", Permission::Read, true),
        ("user:alice", Permission::Dial, false),
        ("user:alice", Permission::Tunnel, false),
        ("user:alice", Permission::Admin, true),
        ("user:bob", Permission::Read, false),
        ("user:bob", Permission::Dial, false),
        ("user:bob", Permission::Admin, false),
        ("token:ci", Permission::Read, true),
        ("token:ci", Permission::Admin, true),
        ("token:other", Permission::Read, false),
        ("agent:alice", Permission::Admin, false),
    ] {
        assert_eq!(
            policy.may(&who.parse().unwrap(), may),
            expected,
            "{who} {may}"
        );
    }
}

#[test]
fn who_patterns_match_principals() {
    for (pattern, matching, others) in [
        (
            "user:alice",
            &["user:alice"][..],
            &["user:alice2", "agent:alice", "token:alice"][..],
        ),
        ("user:*", &["user:alice", "user:b"], &["agent:alice"]),
        (
            "agent:db-*",
            &["agent:db-1", "agent:db-x-y"],
            &["agent:db", "agent:adb-1", "user:db-1"],
        ),
        ("agent:*-db", &["agent:a-db"], &["agent:db", "agent:a-db2"]),
        (
            "agent:a*a",
            &["agent:aa", "agent:aba"],
            &["agent:a", "agent:ab"],
        ),
        (
            "ingress:127.0.0.1:*",
            &["ingress:127.0.0.1:80"],
            &["ingress:10.0.0.1:80"],
        ),
        (
            "ingress:*",
            &["ingress:[::1]:80", "ingress:embedded"],
            &["user:embedded"],
        ),
        ("cluster:*", &["cluster:b.example.org"], &["user:b"]),
        (
            "cluster:*.example.org",
            &["cluster:b.example.org", "cluster:a.b.example.org"],
            &["cluster:example.org", "cluster:b.example.com"],
        ),
    ] {
        let who: PrincipalPattern = pattern.parse().unwrap();
        assert_eq!(who.to_string(), pattern);
        for (texts, expected) in [(matching, true), (others, false)] {
            for text in texts {
                assert_eq!(
                    who.matches(&text.parse().unwrap()),
                    expected,
                    "{pattern} {text}"
                );
            }
        }
    }
}

#[test]
fn agent_patterns_match_with_and_without_the_cluster() {
    for (pattern, matching, others) in [
        (
            "db-1",
            &["db-1", "db-1.example.com"][..],
            &["db-2", "db-1.b.example.org", "example.com"][..],
        ),
        (
            "db-*",
            &["db-1", "db-2.example.com"],
            &["db", "db-1.b.example.org"],
        ),
        (
            "*",
            &["db-1", "web.example.com"],
            &["db-1.b.example.org", "b.example.org", "example.com"],
        ),
        (
            "db-1.example.com",
            &["db-1", "db-1.example.com"],
            &["db-2", "db-1.b.example.org"],
        ),
        (
            "*.example.com",
            &["db-1", "db-1.example.com"],
            &["example.com", "a.b.example.com", "db-1.b.example.org"],
        ),
        (
            "*.b.example.org",
            &["db-1.b.example.org"],
            &["db-1", "b.example.org"],
        ),
        (
            "b.example.org",
            &["b.example.org"],
            &["b", "a.b.example.org"],
        ),
    ] {
        let agents: AgentPattern = pattern.parse().unwrap();
        assert_eq!(agents.to_string(), pattern);
        for (texts, expected) in [(matching, true), (others, false)] {
            for text in texts {
                assert_eq!(
                    agents.matches(&text.parse().unwrap(), &own()),
                    expected,
                    "{pattern} {text}"
                );
            }
        }
    }
}

#[test]
fn target_patterns_match_targets_as_written() {
    for (pattern, matching, others) in [
        (
            "10.0.0.0/8:5432",
            &["10.1.2.3:5432", "[::ffff:10.1.2.3]:5432"][..],
            &[
                "10.1.2.3:80",
                "11.0.0.1:5432",
                "db.local:5432",
                "service:db",
            ][..],
        ),
        (
            "*.svc.local:80-443",
            &["web.svc.local:80", "a.b.svc.local:443"],
            &["svc.local:80", "web.svc.local:444", "10.0.0.1:80"],
        ),
        (
            "db.local:*",
            &["db.local:1", "DB.local.:5432"],
            &["a.db.local:1"],
        ),
        (
            "unix:/run/x.sock",
            &["unix:/run/x.sock"],
            &["unix:/run/x", "service:x"],
        ),
        ("service:web", &["service:web"], &["service:web2", "web:80"]),
        ("service:db-*", &["service:db-1"], &["service:db"]),
        (
            "service:*",
            &["service:web"],
            &["10.0.0.1:80", "unix:/run/x.sock"],
        ),
        (
            "0.0.0.0/0:*",
            &["127.0.0.1:1"],
            &["[::1]:1", "localhost:1", "service:web"],
        ),
    ] {
        let targets: TargetPattern = pattern.parse().unwrap();
        assert_eq!(targets.to_string(), pattern);
        for (texts, expected) in [(matching, true), (others, false)] {
            for text in texts {
                assert_eq!(
                    targets.matches(&text.parse().unwrap()),
                    expected,
                    "{pattern} {text}"
                );
            }
        }
    }
}

#[test]
fn invalid_patterns_are_rejected_with_the_rule() {
    fn assert_errors<T: FromStr<Err = InvalidPattern> + fmt::Debug>(rows: &[(&str, &str)]) {
        for (text, rule) in rows {
            let error = text.parse::<T>().unwrap_err().to_string();
            assert!(error.contains(rule), "{text}: {error}");
            assert!(error.starts_with("pattern \""), "{error}");
        }
    }
    assert_errors::<PrincipalPattern>(&[
        ("", "it has no colon"),
        ("*", "it has no colon"),
        ("alice", "it has no colon"),
        ("users:alice", "the kind is unknown"),
        ("use*r:alice", "the kind is unknown"),
        ("*:alice", "the kind is unknown"),
        ("user:", "a label is empty"),
        ("user:Al*", "'A' is upper case"),
        ("user:a.*", "'.' is not allowed"),
        ("user:-*", "begins or ends with '-'"),
        ("user:**", "several stars"),
        ("user:a*b*c", "several stars"),
        ("cluster:local", "it has no dot"),
        ("ingress:a b", "printable ASCII"),
    ]);
    assert_errors::<AgentPattern>(&[
        ("", "a label is empty"),
        ("Db-*", "'D' is upper case"),
        ("agent:a1", "':' is not allowed"),
        ("*-*", "several stars"),
        ("a..*", "a label is empty"),
    ]);
    assert_errors::<TargetPattern>(&[
        ("", "or service:name"),
        ("10.0.0.0/8", "the ports are missing"),
        ("10.0.0.1/8:80", "10.0.0.0/8:80"),
        ("*:80", "0.0.0.0/0:ports"),
        ("service:", "a label is empty"),
        ("service:*-*", "several stars"),
        ("service:web:80", "':' is not allowed"),
        ("unix:run/x.sock", "absolute"),
    ]);
    assert_eq!(
        "dail".parse::<Permission>().unwrap_err().to_string(),
        "\"dail\" is not a permission; write read, dial, tunnel or admin"
    );
}

#[test]
fn a_pattern_may_be_dialled_if_it_overlaps_a_grant() {
    let (agents, targets) = (
        ["web-*-eu", "db.example.com"],
        ["service:web", "udp:service:*"],
    );
    let policy = policy(vec![
        grant(&["token:a"], &[Permission::Dial], &agents, &targets),
        grant(&["token:b"], &[Permission::Dial], &[], &["10.0.0.1:80"]),
    ]);
    for (who, pattern, target, expected) in [
        ("token:a", "*", Some("service:web"), true),
        ("token:a", "web-1*", None, true),
        ("token:a", "d*", None, true),
        ("token:a", "w*u", Some("service:db"), false),
        ("token:a", "w*-us", None, false),
        ("token:a", "till-*", None, false),
        ("token:b", "till-*", Some("10.0.0.1:80"), true),
        ("token:b", "*", None, false),
        ("token:c", "*", None, false),
        ("user:alice", "*", None, false),
        ("ingress:127.0.0.1:80", "*", None, true),
    ] {
        let (principal, agents) = (who.parse().unwrap(), pattern.parse().unwrap());
        let target = target.map(|text| text.parse().unwrap());
        let permissions = policy.of(&principal, UserAttributes::NONE);
        let may_dial = permissions.may_dial_among(Some(&agents), IpProtocol::Tcp, target.as_ref());
        assert_eq!(may_dial, expected, "{who} {pattern} {target:?}");
    }
}

#[test]
fn a_star_matches_an_empty_text() {
    let longest = "x".repeat(63);
    let who: PrincipalPattern = format!("user:{longest}*").parse().unwrap();
    assert!(who.matches(&format!("user:{longest}").parse().unwrap()));
}

#[test]
fn denials_have_the_reason_and_the_missing_grant() {
    let deny = |policy: &Policy, who: &str, agent: &str, target: &str| {
        let (who, agent, target) = (
            who.parse().unwrap(),
            agent.parse().unwrap(),
            target.parse().unwrap(),
        );
        policy
            .may_dial(&who, &agent, &target)
            .unwrap_err()
            .to_string()
    };
    let none = policy(Vec::new());
    assert_eq!(
        deny(&none, "agent:a1", "db-1.example.com", "service:db"),
        "agent:a1 may not dial service:db of db-1.example.com: no grant of \"dial\" names it; to allow it, add to the config of every proxy: \
         [[grant]] who = [\"agent:a1\"], may = [\"dial\"], agents = [\"db-1\"], targets = [\"service:db\"]"
    );
    let some = policy(vec![
        grant(
            &["user:alice"],
            &[Permission::Dial],
            &["db-*"],
            &["10.0.0.0/8:5432"],
        ),
        grant(&["user:carol"], &[Permission::Dial], &[], &[]),
    ]);
    for (who, target, reason) in [
        (
            "user:bob",
            "10.0.0.1:5432",
            ": no grant of \"dial\" names it; ",
        ),
        (
            "user:alice",
            "10.0.0.1:80",
            ": no grant for user:alice covers that; ",
        ),
        (
            "user:alice",
            "db.local:5432",
            " covers that (network rules do not cover names); ",
        ),
        (
            "user:alice",
            "service:db",
            " covers that (only service: rules cover a service); ",
        ),
    ] {
        let text = deny(&some, who, "db-1", target);
        assert!(text.contains(reason), "{text}");
    }
}

/// The dialer chooses the target's text, which must not widen the grant that a denial suggests.
#[test]
fn quotes_in_a_path_are_escaped_in_the_suggested_grant() {
    let path = "unix:/run/a\", \"0.0.0.0/0:*\\";
    let denied = policy(Vec::new())
        .may_dial(
            &"agent:a1".parse().unwrap(),
            &"a2".parse().unwrap(),
            &path.parse().unwrap(),
        )
        .unwrap_err();
    let suggested = denied.missing.to_string();
    assert!(
        suggested.ends_with(r#"targets = ["unix:/run/a\", \"0.0.0.0/0:*\\"]"#),
        "{suggested}"
    );
}

/// If `a.example.com` is a cluster, a grant for agents of the cluster `example.com` must not cover it,
/// although its name looks like that of an agent.
#[test]
fn a_cluster_that_looks_like_an_agent_is_none() {
    let own: Cluster = "example.com".parse().unwrap();
    let (agent, text) = ("a".parse().unwrap(), "a.example.com".parse().unwrap());
    for (pattern, covers_agent, covers_cluster) in [
        ("a", true, false),
        ("*", true, false),
        ("b", false, false),
        ("a.example.com", true, false),
        ("*.example.com", true, false),
        ("a*.example.com", true, false),
        ("*.b.example.com", false, false),
    ] {
        let pattern: AgentPattern = pattern.parse().unwrap();
        assert_eq!(
            pattern.covers(DialScope::Agent(&agent), &own),
            covers_agent,
            "{pattern}"
        );
        assert_eq!(
            pattern.covers(DialScope::Cluster(&text), &own),
            covers_cluster,
            "{pattern}"
        );
    }
    // The suggested grant must be sufficient. No pattern covers this cluster, so it has none.
    let policy = policy(vec![grant(&["user:bob"], &[Permission::Dial], &["*"], &[])]);
    let (who, target) = ("user:bob".parse().unwrap(), "10.0.0.1:80".parse().unwrap());
    let dial = |policy: &Policy| {
        let permissions = policy.of(&who, UserAttributes::NONE);
        permissions.find_dial_grant(DialScope::Cluster(&text), &text, IpProtocol::Tcp, &target)
    };
    let amended = Policy::new(own, vec![dial(&policy).unwrap_err().grant]);
    assert!(dial(&amended).is_ok());
}

#[test]
fn a_dial_is_not_compared_with_the_grants_of_others() {
    for (who, agents, principal) in [
        ("agent:aN", "hub", "agent:a77"),
        ("agent:aN-*", "*", "agent:a77-till"),
        ("agent:*-aN", "*", "agent:till-a77"),
        ("ingress:127.0.0.1:N", "aN", "ingress:127.0.0.1:77"),
        ("user:*", "aN", "user:alice"),
        ("group:gN", "hub", "user:alice,group:g77,group:other"),
        ("group:ops", "aN", "user:alice,group:ops"),
        ("user:alice", "aN.example.com", "user:alice"),
    ] {
        let grants = (1..=10_000).map(|n| {
            let [who, agents] = [who, agents].map(|text| text.replace('N', &n.to_string()));
            grant(&[&who], &[Permission::Dial], &[&agents], &[])
        });
        let policy = policy(grants.collect());
        let agent = agents.replace(['N', '*'], "77");
        let agent = agent.trim_end_matches(".example.com");
        let actor = Actor::from_list(principal).unwrap();
        let permissions = policy.of(&actor.principal, &actor.attributes);
        let mut compared = 0;
        let name = agent.parse().unwrap();
        assert!(permissions.may_dial_any(DialScope::Agent(&name)), "{who}");
        permissions.find_candidate(DialScope::Agent(&name), |_| {
            compared += 1;
            false
        });
        assert_eq!(compared, 1, "{who} {agents}");
    }
}
