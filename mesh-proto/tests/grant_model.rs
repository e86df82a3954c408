//! Compares a proxy's policy with a naive model of the documented rules, for random grants.

use mesh_proto::actor::Actor;
use mesh_proto::grant::{AgentPattern, DialScope, PrincipalPattern, TargetPattern};
use mesh_proto::grant::{Grant, Permission, Policy};
use mesh_proto::{AgentRef, AllowList, AllowRule, Cluster, IpProtocol, Principal, Target};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};

use crate::depth;

const OWN: &str = "example.com";

const PRINCIPALS: [&str; 11] = [
    "user:a",
    "user:ab",
    "user:b",
    "agent:a",
    "agent:ab",
    "token:a",
    "token:b",
    "ingress:127.0.0.1:80",
    "ingress:127.0.0.1:81",
    "cluster:b.example.org",
    "cluster:c.example.org",
];

/// Users with groups, and logins by single sign-on.
const ACTORS: [&str; 6] = [
    "user:c,group:a",
    "user:d,group:ab,group:b",
    "user:d,group:none",
    "user:a,sso",
    "user:d,sso",
    "user:d,group:a,sso",
];

const WHO: [&str; 20] = [
    "group:a",
    "group:b",
    "group:a*",
    "group:*",
    "user:a",
    "user:a*",
    "user:*b",
    "user:*",
    "user:c",
    "agent:a",
    "agent:*",
    "agent:a*b",
    "token:b",
    "token:*",
    "ingress:127.0.0.1:80",
    "ingress:127.0.0.1:*",
    "ingress:*",
    "cluster:b.example.org",
    "cluster:*.org",
    "cluster:*",
];

/// Names of agents, each with the agent that it refers to: a plain name in the own cluster, otherwise the
/// full name.
const AGENTS: [(&str, &str); 6] = [
    ("db-1", "db-1"),
    ("db-1.example.com", "db-1"),
    ("web", "web"),
    ("web.b.example.org", "web.b.example.org"),
    ("b.example.org", "b.example.org"),
    ("example.com", "example.com"),
];

const AGENT_PATTERNS: [&str; 9] = [
    "db-1",
    "db-*",
    "*",
    "w*b",
    "db-1.example.com",
    "*.example.com",
    "*.b.example.org",
    "web.*",
    "b.example.org",
];

const TARGETS: [&str; 7] = [
    "10.0.0.7:5432",
    "10.0.0.7:80",
    "db.svc.local:5432",
    "svc.local:80",
    "service:db",
    "service:web",
    "unix:/run/db.sock",
];

/// Patterns of targets, each with the entries of [`TARGETS`] that it covers.
const TARGET_PATTERNS: [(&str, &[&str]); 9] = [
    ("10.0.0.0/8:*", &["10.0.0.7:5432", "10.0.0.7:80"]),
    ("10.0.0.7:5432", &["10.0.0.7:5432"]),
    ("0.0.0.0/0:80", &["10.0.0.7:80"]),
    ("*.svc.local:*", &["db.svc.local:5432"]),
    ("svc.local:80-443", &["svc.local:80"]),
    ("service:db", &["service:db"]),
    ("service:*", &["service:db", "service:web"]),
    ("service:w*", &["service:web"]),
    ("unix:/run/db.sock", &["unix:/run/db.sock"]),
];

/// A grant as texts.
#[derive(Debug, Clone)]
struct GrantText {
    who: Vec<&'static str>,
    may: Vec<Permission>,
    agents: Option<Vec<&'static str>>,
    targets: Option<Vec<(&'static str, &'static [&'static str])>>,
}

impl GrantText {
    fn parsed(&self) -> Grant {
        Grant {
            who: self.who.iter().map(|text| text.parse().unwrap()).collect(),
            may: self.may.iter().copied().collect(),
            agents: self
                .agents
                .as_ref()
                .map(|agents| agents.iter().map(|text| text.parse().unwrap()).collect()),
            targets: self.targets.as_ref().map(|targets| {
                targets
                    .iter()
                    .map(|(text, _)| text.parse().unwrap())
                    .collect()
            }),
        }
    }
}

fn grant_text() -> impl Strategy<Value = GrantText> {
    (
        vec(select(&WHO[..]), 1..4),
        subsequence(&Permission::ALL[..], 1..=4),
        option::weighted(0.6, vec(select(&AGENT_PATTERNS[..]), 1..3)),
        option::weighted(0.6, vec(select(&TARGET_PATTERNS[..]), 1..3)),
    )
        .prop_map(|(who, may, agents, targets)| GrantText {
            who,
            may,
            agents,
            targets,
        })
}

/// Many grants for few agents and one target each, so that the policy searches by agent, and still denies dials.
fn narrow_grants() -> impl Strategy<Value = Vec<GrantText>> {
    let narrow = (
        grant_text(),
        option::weighted(0.95, vec(select(&AGENT_PATTERNS[..]), 0..2)),
        select(&TARGET_PATTERNS[..]),
    );
    let narrow = narrow.prop_map(|(grant, agents, target)| GrantText {
        agents,
        targets: Some(vec![target]),
        ..grant
    });
    vec(narrow, 60..120)
}

/// Whether a pattern matches a text. The star matches any text.
fn glob(pattern: &[u8], text: &[u8]) -> bool {
    match (pattern, text) {
        ([], []) => true,
        ([b'*', rest @ ..], _) => {
            glob(rest, text) || (!text.is_empty() && glob(pattern, &text[1..]))
        }
        ([a, pattern @ ..], [b, text @ ..]) => a == b && glob(pattern, text),
        ([], _) | (_, []) => false,
    }
}

fn star(pattern: &str, text: &str) -> bool {
    glob(pattern.as_bytes(), text.as_bytes())
}

/// Like [`star`], label by label: the star matches no dot.
fn labels(pattern: &str, text: &str) -> bool {
    let (patterns, texts): (Vec<_>, Vec<_>) =
        (pattern.split('.').collect(), text.split('.').collect());
    patterns.len() == texts.len()
        && patterns
            .iter()
            .zip(texts)
            .all(|(one, other)| star(one, other))
}

fn kind(text: &str) -> &str {
    match text.split(':').next().unwrap() {
        "group" => "user",
        kind => kind,
    }
}

/// Whether a pattern matches the principal or one of its groups.
fn names(who: &str, actor: &str) -> bool {
    actor.split(',').any(|entry| star(who, entry))
}

/// Whether no grant of `dial` names the kind of this principal.
fn is_kind_unnamed(grants: &[GrantText], principal: &str) -> bool {
    !grants.iter().any(|grant| {
        grant.may.contains(&Permission::Dial)
            && grant.who.iter().any(|who| kind(who) == kind(principal))
    })
}

fn has_default(grants: &[GrantText], principal: &str) -> bool {
    kind(principal) == "ingress" && is_kind_unnamed(grants, principal)
}

/// The rights that needed no grant in version 0.6.0.
fn had_default(grants: &[GrantText], actor: &str, may: Permission) -> bool {
    let is_default = match may {
        Permission::Read => kind(actor) == "user",
        Permission::Dial => {
            matches!(kind(actor), "user" | "token" | "ingress") && is_kind_unnamed(grants, actor)
        }
        Permission::Tunnel | Permission::Admin => false,
    };
    is_default && !actor.ends_with(",sso")
}

/// The documented rules.
fn may_dial(grants: &[GrantText], principal: &str, agent: &str, target: &str) -> bool {
    has_default(grants, principal) || is_dial_granted(grants, principal, agent, target)
}

fn is_dial_granted(grants: &[GrantText], principal: &str, agent: &str, target: &str) -> bool {
    let mut dialling = grants
        .iter()
        .filter(|grant| grant.may.contains(&Permission::Dial));
    dialling.any(|grant| {
        let who = grant.who.iter().any(|who| names(who, principal));
        let agents = grant.agents.as_ref().is_none_or(|agents| {
            agents.iter().any(|pattern| {
                if !pattern.contains('.') {
                    !agent.contains('.') && star(pattern, agent)
                } else if agent.contains('.') {
                    // No name in this test is that of a cluster below the own one.
                    labels(pattern, agent)
                } else {
                    labels(pattern, &format!("{agent}.{OWN}"))
                }
            })
        });
        let targets = grant
            .targets
            .as_ref()
            .is_none_or(|targets| targets.iter().any(|(_, covered)| covered.contains(&target)));
        who && agents && targets
    })
}

fn may(grants: &[GrantText], principal: &str, may: Permission) -> bool {
    is_granted(grants, principal, may) || may == Permission::Dial && has_default(grants, principal)
}

fn is_granted(grants: &[GrantText], principal: &str, may: Permission) -> bool {
    let gives = |grant: &GrantText| {
        let includes_read = may == Permission::Read && kind(principal) == "user";
        grant.may.contains(&may) || (includes_read && grant.may.contains(&Permission::Admin))
    };
    grants
        .iter()
        .any(|grant| gives(grant) && grant.who.iter().any(|who| names(who, principal)))
}

fn policy(grants: &[GrantText]) -> Policy {
    let own: Cluster = OWN.parse().unwrap();
    Policy::new(own, grants.iter().map(GrantText::parsed).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(depth(48, 256)))]

    /// Checks all principals, agents and targets of this test for each random policy.
    #[test]
    fn the_policy_is_the_model(grants in prop_oneof![vec(grant_text(), 0..6), narrow_grants()]) {
        let policy = policy(&grants);
        for principal in PRINCIPALS {
            let who: Principal = principal.parse().unwrap();
            for right in Permission::ALL {
                prop_assert_eq!(policy.may(&who, right), may(&grants, principal, right), "{} {}", principal, right);
            }
            for (agent, resolved) in AGENTS {
                for target in TARGETS {
                    let dial: (AgentRef, Target) = (agent.parse().unwrap(), target.parse().unwrap());
                    let allowed = policy.may_dial(&who, &dial.0, &dial.1).is_ok();
                    prop_assert_eq!(allowed, may_dial(&grants, principal, resolved, target), "{} {} {}", principal, agent, target);
                }
            }
        }
    }

    /// The same for users with groups. With `in_sets`, each grant names its users and groups through a set.
    #[test]
    fn groups_and_single_sign_on_follow_the_model(
        grants in prop_oneof![vec(grant_text(), 0..6), narrow_grants()],
        in_sets: bool,
    ) {
        let mut parsed: Vec<Grant> = grants.iter().map(GrantText::parsed).collect();
        for grant in &mut parsed {
            if in_sets && grant.who.iter().any(|who| who.kind() == "user") {
                grant.who = vec![PrincipalPattern::set("user", "all", &grant.who)];
            }
        }
        let own: Cluster = OWN.parse().unwrap();
        let policy = Policy::new(own.clone(), parsed);
        for text in ACTORS {
            let actor = Actor::from_list(text).unwrap();
            let permissions = policy.of(&actor.principal, &actor.attributes);
            for right in Permission::ALL {
                prop_assert_eq!(permissions.may(right), may(&grants, text, right), "{} {}", text, right);
            }
            for (written, resolved) in AGENTS {
                let agent: AgentRef = written.parse().unwrap();
                let local = agent.local_name(&own);
                let scope = local.as_ref().map_or(DialScope::Cluster(&agent), DialScope::Agent);
                for target in TARGETS {
                    let found = permissions.find_dial_grant(scope, &agent, IpProtocol::Tcp, &target.parse().unwrap());
                    prop_assert_eq!(found.is_ok(), may_dial(&grants, text, resolved, target), "{} {} {}", text, written, target);
                }
            }
        }
    }

    /// No client has more than in version 0.6.0, and one that chooses its target has exactly its grants.
    #[test]
    fn access_never_exceeds_that_of_the_last_release(
        grants in vec(grant_text(), 0..4),
        dial_needs_grant: bool,
        chooses: bool,
    ) {
        let own: Cluster = OWN.parse().unwrap();
        let policy = policy(&grants).with_default_dial(!dial_needs_grant);
        for text in PRINCIPALS.into_iter().chain(ACTORS) {
            let actor = Actor::from_list(text).unwrap().choosing_target(chooses);
            let permissions = policy.of(&actor.principal, &actor.attributes);
            let had = |right| had_default(&grants, text, right) && !(dial_needs_grant && right == Permission::Dial);
            for right in Permission::ALL {
                prop_assert!(!permissions.may(right) || had(right) || is_granted(&grants, text, right), "{} {}", text, right);
            }
            for (written, resolved) in AGENTS {
                let agent: AgentRef = written.parse().unwrap();
                let local = agent.local_name(&own);
                let scope = local.as_ref().map_or(DialScope::Cluster(&agent), DialScope::Agent);
                for target in TARGETS {
                    let is_allowed = permissions.find_dial_grant(scope, &agent, IpProtocol::Tcp, &target.parse().unwrap()).is_ok();
                    let is_granted = is_dial_granted(&grants, text, resolved, target);
                    prop_assert!(!is_allowed || is_granted || had(Permission::Dial), "{} {} {}", text, written, target);
                    prop_assert!(!chooses || is_allowed == is_granted, "{} {} {}", text, written, target);
                }
            }
        }
    }

    /// The grant that a denial suggests can be written, allows this dial, and allows nothing else to other
    /// principals of the same kind.
    #[test]
    fn what_is_missing_is_enough(
        grants in vec(grant_text(), 0..6),
        principal in select(&PRINCIPALS[..]),
        agent in select(&AGENTS[..]),
        target in select(&TARGETS[..]),
    ) {
        let (who, whose, what): (Principal, AgentRef, Target) =
            (principal.parse().unwrap(), agent.0.parse().unwrap(), target.parse().unwrap());
        let Err(denied) = policy(&grants).may_dial(&who, &whose, &what) else {
            return Ok(());
        };
        prop_assert!(denied.why.ends_with(&format!("[[grant]] {}", denied.missing)), "{}", denied.why);
        let mut all: Vec<Grant> = grants.iter().map(GrantText::parsed).collect();
        let before = Policy::new(OWN.parse().unwrap(), all.clone());
        all.push(reread(&denied.missing));
        let after = Policy::new(OWN.parse().unwrap(), all);
        prop_assert!(after.may_dial(&who, &whose, &what).is_ok());
        for other in PRINCIPALS {
            for (text, resolved) in AGENTS {
                for target in TARGETS {
                    let this = other == principal && resolved == agent.1 && target == what.to_string();
                    let other: Principal = other.parse().unwrap();
                    let dial: (AgentRef, Target) = (text.parse().unwrap(), target.parse().unwrap());
                    if !this && after.may_dial(&other, &dial.0, &dial.1).is_ok() {
                        prop_assert!(before.may_dial(&other, &dial.0, &dial.1).is_ok(), "{} {} {}", other, text, target);
                    }
                }
            }
        }
    }

    /// Any text is rejected or written as it was parsed.
    #[test]
    fn patterns_survive_a_round_trip_or_are_rejected(text in "\\PC{0,12}|[a-c*.:/0-9-]{0,20}|(user|group|ingress|service|cluster):[a-c*.:-]{0,8}") {
        if let Ok(who) = text.parse::<PrincipalPattern>() {
            prop_assert_eq!(who.to_string(), text.as_str());
        }
        if let Ok(agents) = text.parse::<AgentPattern>() {
            prop_assert_eq!(agents.to_string(), text.as_str());
        }
        if let Ok(targets) = text.parse::<TargetPattern>() {
            prop_assert_eq!(targets.to_string().parse(), Ok(targets));
        }
    }

    /// A rule covers a target if an allow list with only that rule permits it.
    #[test]
    fn allow_rules_and_allow_lists_agree(pattern in select(&TARGET_PATTERNS[..]), text in select(&TARGETS[..])) {
        let parsed = pattern.0.parse::<AllowRule>();
        // Only grants can name services.
        if pattern.0.starts_with("service:") {
            prop_assert!(parsed.is_err());
            return Ok(());
        }
        let rule = parsed?;
        let target: Target = text.parse().unwrap();
        let covered = rule.covers(&target);
        prop_assert_eq!(covered, pattern.1.contains(&text));
        let list: AllowList = [rule].into_iter().collect();
        prop_assert_eq!(covered, match &target {
            Target::Address(address) => list.permits_address(*address),
            Target::Host { host, port } => list.permits_name(host, *port),
            Target::Unix(path) => list.permits_unix(path),
            Target::Service(_) => false,
        });
    }

    /// A grant is equal after it was written and parsed.
    #[test]
    fn grants_survive_a_round_trip(grant in grant_text()) {
        let parsed = grant.parsed();
        prop_assert_eq!(reread(&parsed), parsed);
    }
}

/// Formats and parses a grant.
fn reread(grant: &Grant) -> Grant {
    fn texts<T: std::fmt::Display, R: std::str::FromStr<Err: std::fmt::Debug>>(
        all: &[T],
    ) -> Vec<R> {
        all.iter()
            .map(|one| one.to_string().parse().unwrap())
            .collect()
    }
    Grant {
        who: texts(&grant.who),
        may: grant
            .may
            .iter()
            .map(|may| may.as_str().parse().unwrap())
            .collect(),
        agents: grant.agents.as_deref().map(texts),
        targets: grant.targets.as_deref().map(texts),
    }
}
