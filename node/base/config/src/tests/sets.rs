//! `[sets]`: where they apply, their layers and their errors.

use mesh_proto::grant::Policy;

use super::sites::{Files, ingress};
use crate::{ProxySpec, Resolved, RoleSpec};

const SETS: &str =
    "[sets.user]\ndevelopers = ['alice', 'dev-*']\n[sets.agent]\nstaging = ['db-7', 'web-1']\n";

fn grant(who: &str, more: &str) -> String {
    format!("[[grant]]\nwho = ['{who}']\nmay = ['dial']\n{more}\n")
}

fn proxy(loaded: Resolved) -> ProxySpec {
    let RoleSpec::Proxy(spec) = loaded.settings.0.into_role() else {
        panic!("an agent")
    };
    *spec
}

fn allows(spec: &ProxySpec, principal: &str, agent: &str) -> bool {
    let policy = Policy::new(spec.common.cluster.clone(), spec.grants.clone());
    let target = "service:web".parse().unwrap();
    policy
        .may_dial(
            &principal.parse().unwrap(),
            &agent.parse().unwrap(),
            &target,
        )
        .is_ok()
}

#[test]
fn misused_sets_are_errors() {
    let files = Files::new();
    files.write("unknown.txt", "@stagin");
    files.write("wide.txt", "@wide");
    let tcp = ingress(
        "tcp",
        "127.0.0.1:1",
        "agent = '@staging'\ntarget = 'service:web'",
    );
    let expected = |file: &str| format!("wide = 'web-*'\n[proxy]\nexpected_agents_file = '{file}'");
    for (text, key, remedy) in [
        (
            grant("@develoeprs", ""),
            "grant[0].who[0]",
            "did you mean \"@developers\"?",
        ),
        (grant("@", ""), "grant[0].who[0]", "define it"),
        (
            grant("user:@developers", ""),
            "grant[0].who[0]",
            "without a kind",
        ),
        (
            grant("user:*", "agents = ['@developers']"),
            "grant[0].agents[0]",
            "[sets.agent]",
        ),
        (
            grant("user:*", "targets = ['@staging']"),
            "grant[0].targets[0]",
            "accepts no set",
        ),
        (
            format!("far = '*.b.example.com'\n{}", grant("@far", "")),
            "grant[0].who[0]",
            "has a cluster",
        ),
        (
            format!("developers = 'a1'\n{}", grant("@developers", "")),
            "sets.agent.developers",
            "rename",
        ),
        (
            format!("all = ['@staging']\n{}", grant("@all", "")),
            "sets.agent.all[0]",
            "cannot contain sets",
        ),
        (
            "[sets.ingress]\nlocal = ['ingress:*']".into(),
            "sets.ingress.local[0]",
            "without \"ingress:\"",
        ),
        (
            "[sets.token]\nci = ['a**']".into(),
            "sets.token.ci[0]",
            "several stars",
        ),
        (
            "'a.b' = ['a1']".into(),
            "sets.agent.\"a.b\"",
            "lower-case letters",
        ),
        (tcp, "ingress[0].agent", "a pattern such as"),
        (
            expected("unknown.txt"),
            "proxy.expected_agents_file",
            "did you mean \"@staging\"?",
        ),
        (
            expected("wide.txt"),
            "proxy.expected_agents_file",
            "without stars",
        ),
    ] {
        let errors = files
            .load("proxy", &format!("{SETS}{text}"), &[])
            .unwrap_err();
        let [error] = errors.iter().collect::<Vec<_>>()[..] else {
            panic!("{text}: {errors}")
        };
        assert!(
            error.key == key && error.remedy.to_string().contains(remedy),
            "{text}: {error}"
        );
    }
    files.write("deny.toml", "tls.deny = 'wide.txt'");
    let deny = files.load("proxy", &format!("include = 'deny.toml'\n{SETS}"), &[]);
    assert!(deny.unwrap_err().to_string().contains("accepts no set"));
}

#[test]
fn later_layers_add_and_replace_sets() {
    let files = Files::new();
    files.write("more.toml", "[sets.user]\ndevelopers = []\non-call = 'bob'");
    let grants = grant("@developers", "") + &grant("@on-call", "agents = '@staging'");
    let text = format!("include = 'more.toml'\n{SETS}{grants}");
    let spec = proxy(files.load("proxy", &text, &[]).unwrap());
    assert!(!allows(&spec, "user:alice", "db-7") && allows(&spec, "user:bob", "db-7"));
    let flags = [
        ("sets.user.developers", "carol"),
        ("sets.agent", "{ staging = ['db-8'] }"),
    ];
    let changed = proxy(files.load("proxy", &text, &flags).unwrap());
    assert!(allows(&changed, "user:carol", "a1") && allows(&changed, "user:bob", "db-8"));
    assert!(!allows(&changed, "user:bob", "db-7"));

    assert_eq!(spec.apply_reload(changed).1.changed, ["grant", "sets"]);
    let same = proxy(files.load("proxy", &text, &[]).unwrap());
    assert!(spec.apply_reload(same).1.changed.is_empty());
}

#[test]
fn sets_name_expected_agents_and_agents_that_dial() {
    let files = Files::new();
    files.write("agents.txt", "a1\n@staging # all of them\ndb-7");
    let text = format!(
        "proxy.expected_agents_file = 'agents.txt'\n{SETS}{}",
        grant("@staging", "")
    );
    let spec = proxy(files.load("proxy", &text, &[]).unwrap());
    let expected = spec.expected_agents.iter().map(ToString::to_string);
    assert_eq!(expected.collect::<Vec<_>>(), ["a1", "db-7", "web-1"]);
    assert!(allows(&spec, "agent:web-1", "a1") && !allows(&spec, "agent:web-2", "a1"));
}

#[test]
fn workloads_accept_sets_of_users() {
    let files = Files::new();
    let load = |keys: &str| {
        let text = format!("agent.proxies = 'p1:7443'\n{SETS}[[workload]]\nname = 'web'\n{keys}");
        files.load("agent", &text, &[])
    };
    let loaded = load("who = ['@developers']\nsecrets_for = '@developers'").unwrap();
    let workload = &loaded.settings.sessions().workloads[0];
    for list in [&workload.who, &workload.secrets_for] {
        let matches = |user: &str| list.iter().any(|who| who.matches(&user.parse().unwrap()));
        assert!(matches("user:dev-1") && !matches("user:bob"));
    }
    let errors = load("who = ['@staging']").unwrap_err().to_string();
    assert!(errors.contains("\"@staging\" matches no user"), "{errors}");
}

#[test]
fn a_replaced_grant_has_no_place() {
    let text = grant("user:alice", "") + &grant("user:bob", "");
    let spec = proxy(Files::new().load("proxy", &text, &[]).unwrap());
    let place = spec
        .grant_origins
        .of(1, &spec.grants[1])
        .unwrap()
        .to_string();
    assert!(place.ends_with("node.toml:6"), "{place}");
    assert_eq!(spec.grant_origins.of(0, &spec.grants[1]), None);
}
