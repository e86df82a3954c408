use super::permissions::SCANNED_GRANTS_MAX;
use super::*;

fn parse<T: FromStr<Err: fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

fn all<T: FromStr<Err: fmt::Debug>>(texts: &[&str]) -> Vec<T> {
    texts.iter().map(|text| parse(text)).collect()
}

fn grant(who: Vec<PrincipalPattern>, agents: Option<Vec<AgentPattern>>) -> Grant {
    Grant {
        who,
        may: [Permission::Dial].into(),
        agents,
        targets: None,
    }
}

fn policy(grants: Vec<Grant>) -> Policy {
    Policy::new(parse("example.com"), grants)
}

fn allows(policy: &Policy, principal: &str, agent: &str) -> bool {
    policy
        .may_dial(&parse(principal), &parse(agent), &parse("service:web"))
        .is_ok()
}

#[test]
fn an_empty_set_matches_nothing_and_removes_the_default() {
    let principals = ["user:alice", "token:ci", "ingress:127.0.0.1:80"];
    for kind in ["user", "token", "ingress"] {
        let policy = policy(vec![grant(
            vec![PrincipalPattern::set(kind, "none", &[])],
            None,
        )]);
        for principal in principals {
            let has_default = principal.starts_with("ingress") && kind != "ingress";
            assert_eq!(
                allows(&policy, principal, "a1"),
                has_default,
                "{principal}, {kind}"
            );
            assert_eq!(policy.may(&parse(principal), Permission::Dial), has_default);
        }
    }
    let no_agents = Some(vec![AgentPattern::set("none", &[])]);
    assert!(!allows(
        &policy(vec![grant(all(&["user:*"]), no_agents)]),
        "user:alice",
        "a1"
    ));
}

#[test]
fn a_set_decides_like_its_members() {
    let users = all(&["user:alice", "user:dev-*", "user:ab*ba"]);
    let principals = [
        "user:alice",
        "user:dev-1",
        "user:aba",
        "user:abba",
        "user:bob",
        "agent:alice",
    ];
    let agents = [
        "db-1",
        "db-1.example.com",
        "web",
        "db-1.b.example.com",
        "x.db.b.example.com",
        "b.example.com",
    ];
    for members in [
        &["*"][..],
        &["db-*", "db-1"],
        &["*.example.com"],
        &["db-1.example.com", "web"],
        &["*.b.example.com"],
        &["b.example.com", "w*b"],
    ] {
        let members = all(members);
        let set = grant(
            vec![PrincipalPattern::set("user", "users", &users)],
            Some(vec![AgentPattern::set("agents", &members)]),
        );
        let listed = policy(vec![grant(users.clone(), Some(members.clone()))]);
        // With many grants of the principal, the search begins at the agent.
        for others in [0, 2 * SCANNED_GRANTS_MAX] {
            let mut grants = vec![grant(set.who.clone(), Some(all(&["other"]))); others];
            grants.push(set.clone());
            let with_sets = policy(grants);
            for (principal, agent) in principals
                .iter()
                .flat_map(|it| agents.map(|agent| (it, agent)))
            {
                assert_eq!(
                    allows(&with_sets, principal, agent),
                    allows(&listed, principal, agent),
                    "{principal} dials {agent} with {members:?} and {others} other grants"
                );
            }
        }
    }
}

#[test]
fn sets_are_equal_if_their_names_and_members_are() {
    let set = |name, members| AgentPattern::set(name, &all(members));
    assert_eq!(set("s", &["a", "b"]), set("s", &["b", "a", "b"]));
    for other in [set("t", &["a", "b"]), set("s", &["ab"]), set("s", &["a"])] {
        assert_ne!(set("s", &["a", "b"]), other);
    }
}

#[test]
fn grants_share_the_members_of_a_set() {
    let users: Vec<_> = (0..1000).map(|n| parse(&format!("user:u{n}"))).collect();
    let agents: Vec<_> = (0..1000).map(|n| parse(&format!("a{n}"))).collect();
    let grant = grant(
        vec![PrincipalPattern::set("user", "users", &users)],
        Some(vec![AgentPattern::set("agents", &agents)]),
    );
    let measured = allocation_counter::measure(|| {
        assert!(allows(
            &policy(vec![grant.clone(); 1000]),
            "user:u999",
            "a999"
        ));
    });
    // One byte for each pair of a grant and a member would be 2 MB.
    assert!(measured.bytes_total < 2_000_000, "{measured:?}");
}
