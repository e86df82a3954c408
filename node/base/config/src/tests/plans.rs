//! Plans of reloads, and the digests that peers compare.

use super::sites::{Files, LOGIN, TLS, TOKENS, ingress, site};
use crate::ReloadPlan;
use crate::plan::STEPS;
use crate::secret::digest_of;

fn plan(files: &Files, role: &str, old: &str, new: &str) -> String {
    let [old, new] = [old, new].map(|text| files.load(role, text, &[]).unwrap().settings);
    ReloadPlan::new(old, new).to_string()
}

fn access(plan: &str) -> Vec<&str> {
    let lines = plan.lines().skip_while(|line| *line != "access:").skip(1);
    lines.map_while(|line| line.strip_prefix("  ")).collect()
}

fn grant(who: &str, agents: &str) -> String {
    format!("[[grant]]\nwho = ['{who}']\nmay = ['dial']\nagents = [{agents}]\n")
}

#[test]
fn a_plan_reports_that_people_are_renamed() {
    let files = Files::new();
    let old = "[sso]\nissuer = 'https://a.test'\nclient_id = 'a'\nproxies = 'p1:7443'\nname_claim = 'sub'\n";
    let config = |sso: &str| format!("agent.proxies = 'p1:7443'\n{sso}");
    let renames = |new: &str| {
        plan(&files, "agent", &config(old), &config(new)).contains("changes people's names")
    };
    assert!(renames(&old.replace("a.test", "b.test")));
    assert!(!renames(&old.replace("'a'", "'b'")));
}

#[test]
fn a_deleted_denial_is_no_certain_gain() {
    let files = Files::new();
    let bob = "spiffe://example.com/user/bob";
    files.write("with.txt", bob);
    files.write("without.txt", "");
    let load = |name: &str| {
        let path = files.0.path().join(name);
        let set = [("tls.deny", path.to_str().unwrap())];
        files.load("proxy", "", &set).unwrap().settings
    };
    let plan = |old, new| ReloadPlan::new(load(old), load(new)).to_string();
    let change = format!("{bob}: connections to this node (tls.deny)");
    assert_eq!(
        access(&plan("without.txt", "with.txt")),
        [format!("lost by {change}")]
    );
    assert_eq!(
        access(&plan("with.txt", "without.txt")),
        [format!(
            "may change for {change}, which stay denied while the cluster's deny list has the entry"
        )]
    );
}

#[test]
fn a_plan_names_gained_and_lost_rights() {
    let files = Files::new();
    let check = |old: &str, new: &str, expected: &[&str]| {
        assert_eq!(access(&plan(&files, "proxy", old, new)), expected);
    };
    let (bob, eve) = (grant("user:bob", "'a1', 'a2'"), grant("user:eve", "'a1'"));
    let of_bob = "user:bob: dial every target of a1, a2";
    check("", &bob, &[&format!("gained by {of_bob}")]);
    check(&bob, "", &[&format!("lost by {of_bob}")]);
    check(&format!("{bob}{eve}"), &format!("{eve}{bob}"), &[]);
    check(
        &bob,
        &grant("user:bob", "'a2', 'a3'"),
        &[
            "lost by user:bob: dial every target of a1",
            "gained by user:bob: dial every target of a3",
        ],
    );
    let set = |members: &str| format!("sets.user.ops = [{members}]\n{}", grant("@ops", "'a1'"));
    check(
        &set("'bob', 'eve'"),
        &set("'bob'"),
        &["lost by user:eve: membership of @ops"],
    );
    check(
        &set("'bob'"),
        &set("'bob', 'group:dev'"),
        &["gained by group:dev: membership of @ops"],
    );
    let readers = "[[grant]]\nwho = ['group:ops']\nmay = ['read']\n";
    check("", readers, &["gained by group:ops: the right \"read\""]);
    check(readers, "", &["lost by group:ops: the right \"read\""]);
    check("", "proxy.read_needs_grant = true", &[]);
    check(
        "",
        "proxy.dial_needs_grant = true",
        &["lost by ingress:*: dial the fixed targets of sites and ports without a grant"],
    );
}

#[test]
fn a_plan_names_sites_and_tokens_without_secrets() {
    let files = Files::new();
    files.write("new.txt", "deploy:secret-secret-secret");
    let config = |keys: &str| ingress("sites", "127.0.0.1:1", TOKENS) + &site("a.test", keys);
    let keys = "auth.tokens_file = 'new.txt'\nrequest_headers.X-Key = 'secret'";
    assert_eq!(
        plan(&files, "proxy", &config(""), &config(keys)),
        "applies at once:\n  changed site a.test/: request_headers, auth\naccess:\n  \
         lost by token:ci: site a.test/ at 127.0.0.1:1\n  \
         gained by token:deploy: site a.test/ at 127.0.0.1:1\n"
    );
    assert_eq!(
        access(&plan(&files, "proxy", &config(""), &config("open = true"))),
        ["gained by clients without authentication: site a.test/ at 127.0.0.1:1"]
    );
}

#[test]
fn a_plan_names_the_tokens_of_an_added_or_removed_ingress() {
    let files = Files::new();
    let protected = ingress("http", "127.0.0.1:1", TOKENS);
    assert_eq!(
        access(&plan(&files, "proxy", "", &protected)),
        [
            "gained by clients with a token: ingress 127.0.0.1:1",
            "gained by token:ci: the sites and ingresses that use tokens.txt",
        ]
    );
    assert_eq!(
        access(&plan(&files, "proxy", &protected, "")),
        [
            "lost by clients with a token: ingress 127.0.0.1:1",
            "lost by token:ci: authentication with tokens.txt",
        ]
    );
}

#[test]
fn a_plan_names_the_rules_and_services_of_an_agent() {
    let files = Files::new();
    let config = |allow: &str, services: &str| {
        format!("agent = {{ proxies = 'p1:7443', allow = [{allow}] }}\nservice = [{services}]")
    };
    let old = config("'db:1'", "{ name = 'db', address = 'db:1' }");
    let new = config(
        "'db:2', 'udp:dns:53'",
        "{ name = 'db', address = 'db:2', listen = '0.0.0.0:3' }, { name = 'dns', address = 'dns:53', protocol = 'udp' }",
    );
    assert_eq!(
        access(&plan(&files, "agent", &old, &new)),
        [
            "lost by authorized clients: dial db:1 (agent.allow)",
            "gained by authorized clients: dial db:2 (agent.allow)",
            "gained by authorized clients: dial udp:dns:53 (agent.allow)",
            "lost by authorized clients: dial service:db at db:1",
            "gained by authorized clients: dial service:db at db:2",
            "gained by authorized clients: dial udp:service:dns at dns:53",
            "gained by clients without authentication: service:db at db:2, through 0.0.0.0:3",
        ]
    );
    let checked = config("'db:1'", "{ name = 'db', address = 'db:1', check = 'tcp' }");
    assert_eq!(access(&plan(&files, "agent", &old, &checked)), [""; 0]);
}

#[test]
fn removing_a_protected_site_opens_it_if_another_covers_it() {
    let files = Files::new();
    for (outer, path) in [("a.test", "/admin"), ("*.test", "/")] {
        let open = ingress("sites", "127.0.0.1:1", TOKENS) + &site(outer, "open = true");
        let protected = open.clone() + &site("a.test", &format!("path = '{path}'"));
        for (old, new, effect) in [(&protected, &open, "gained"), (&open, &protected, "lost")] {
            let line = format!(
                "{effect} by clients without authentication: site a.test{path} at 127.0.0.1:1"
            );
            assert_eq!(access(&plan(&files, "proxy", old, new)), [line]);
        }
    }
}

/// The lines about sites.
fn of_sites(files: &Files, old: &str, new: &str) -> Vec<String> {
    let plan = plan(files, "proxy", old, new);
    let lines = access(&plan).into_iter().filter(|it| it.contains("site "));
    lines.map(str::to_owned).collect()
}

fn site_at(name: &str, agent: &str, keys: &str) -> String {
    site(name, keys).replace("'a1'", &format!("'{agent}'"))
}

#[test]
fn a_plan_names_the_sites_that_a_narrowed_grant_closes() {
    let files = Files::new();
    files.write(
        "two.txt",
        "ci:secret-secret-secret\nbob:hidden-hidden-hidden",
    );
    let (tokens, users) = ("auth.tokens_file = 'two.txt'", "auth.users = true");
    for (who, keys, named) in [
        ("ingress:127.0.0.1:1", "", "all clients"),
        ("ingress:127.0.0.1:1", LOGIN, "all clients"),
        ("token:ci", tokens, "token:ci"),
        ("token:*", tokens, "token:bob, token:ci"),
        ("user:dev-*", users, "user:dev-*"),
        ("group:ops", users, "group:ops"),
        ("user:bob", "auth.client_ca = 'ca.pem'", "user:bob"),
        (
            "ingress:127.0.0.1:1",
            "auth.client_ca = 'ca.pem'",
            "clients that are not users of the cluster",
        ),
    ] {
        let sites = ingress("sites", "127.0.0.1:1", TLS)
            + &site_at("a.test", "a1", keys)
            + &site_at("b.test", "a2", keys);
        let [wide, narrow] = ["'a*'", "'a1'"].map(|agents| sites.clone() + &grant(who, agents));
        let line = |effect| format!("{effect} by {named}: site b.test/ at 127.0.0.1:1 (grants)");
        assert_eq!(of_sites(&files, &wide, &narrow), [line("lost")]);
        assert_eq!(of_sites(&files, &narrow, &wide), [line("gained")]);
        let other = narrow + &grant(who, "'a2'");
        assert!(of_sites(&files, &wide, &other).is_empty(), "{who}");
    }
}

#[test]
fn defaults_sets_and_targets_close_sites_too() {
    let files = Files::new();
    let sites = ingress("sites", "127.0.0.1:1", "")
        + &ingress("sites", "127.0.0.1:2", "")
        + &site("a.test", "");
    let lost = |at: &str| {
        [format!(
            "lost by all clients: site a.test/ at {at} (grants)"
        )]
    };
    let first = sites.clone() + &grant("ingress:127.0.0.1:1", "'a1'");
    assert_eq!(of_sites(&files, &sites, &first), lost("127.0.0.1:2"));
    let strict = format!("proxy.dial_needs_grant = true\n{sites}");
    assert_eq!(
        of_sites(&files, &sites, &strict),
        lost("127.0.0.1:1, 127.0.0.1:2")
    );
    let other_target = first.clone() + "targets = ['service:db']";
    assert_eq!(of_sites(&files, &first, &other_target), lost("127.0.0.1:1"));
    let [old, new] = ["a1", "a2"].map(|agent| {
        let grant = grant("ingress:127.0.0.1:1", "'@web'");
        format!("sets.agent.web = ['{agent}']\n{sites}{grant}")
    });
    assert_eq!(of_sites(&files, &old, &new), lost("127.0.0.1:1"));
}

#[test]
fn a_site_with_several_agents_may_stay_open() {
    let files = Files::new();
    let sites = ingress("sites", "127.0.0.1:1", "") + &site_at("a.test", "web-*", "");
    let config = |agents: &str| sites.clone() + &grant("ingress:127.0.0.1:1", agents);
    for (agents, effect) in [("'web-1'", "may change for"), ("'db-1'", "lost by")] {
        assert_eq!(
            of_sites(&files, &config("'web-*'"), &config(agents)),
            [format!(
                "{effect} all clients: site a.test/ at 127.0.0.1:1 (grants)"
            )]
        );
    }
}

#[test]
fn only_ingresses_with_the_same_change_share_a_line() {
    let files = Files::new();
    let config = |keys: [&str; 3]| {
        let ingresses = (1..).zip(keys);
        let ingresses =
            ingresses.map(|(port, keys)| ingress("sites", &format!("127.0.0.1:{port}"), keys));
        let all = "ingresses = ['127.0.0.1:1', '127.0.0.1:2', '127.0.0.1:3']";
        String::from_iter(ingresses) + &site("a.test", all)
    };
    assert_eq!(
        of_sites(&files, &config([TOKENS; 3]), &config(["", TOKENS, ""])),
        ["gained by clients without authentication: site a.test/ at 127.0.0.1:1, 127.0.0.1:3"]
    );
}

#[test]
fn a_new_site_is_gained_only_where_the_networks_leave_an_address() {
    let files = Files::new();
    let ingresses = ingress("sites", "127.0.0.1:1", "")
        + &ingress("sites", "127.0.0.1:2", "allow_from = ['10.0.0.0/8']")
        + &ingress("sites", "[::1]:3", "");
    let clients = "gained by clients without authentication";
    for (keys, expected) in [
        (
            "",
            vec![
                format!(
                    "{clients}, from the networks that the ingress admits: site a.test/ at 127.0.0.1:2"
                ),
                format!("{clients}: site a.test/ at 127.0.0.1:1, [::1]:3"),
            ],
        ),
        (
            "deny_from = ['0.0.0.0/0']",
            vec![format!(
                "{clients} outside 0.0.0.0/0: site a.test/ at [::1]:3"
            )],
        ),
    ] {
        let mut found = of_sites(
            &files,
            &ingresses,
            &(ingresses.clone() + &site("a.test", &format!("open = true\n{keys}"))),
        );
        found.sort();
        assert_eq!(found, expected, "{keys}");
    }
}

#[test]
fn the_work_of_a_plan_grows_with_the_sum_of_sites_and_ingresses() {
    let files = Files::new();
    let work = |sites: usize, ingresses: usize| {
        let [old, new] = ["'a*'", "'b*'"].map(|agents| {
            let mut text = String::new();
            for port in 1..=ingresses {
                let listen = format!("127.0.0.1:{port}");
                text += &ingress("sites", &listen, "");
                text += &grant(&format!("ingress:{listen}"), agents);
            }
            text.extend(
                (0..sites).map(|it| site_at(&format!("s{it}.test"), &format!("a{it}"), "")),
            );
            text
        });
        STEPS.set(0);
        let lines = of_sites(&files, &old, &new);
        assert_eq!(lines.len(), sites);
        assert_eq!(lines[0].contains(" and 24 more"), ingresses == 32);
        STEPS.get()
    };
    let of_more_sites = |ingresses| work(60, ingresses) - work(20, ingresses);
    assert!(of_more_sites(1) >= 40);
    assert_eq!(of_more_sites(32), of_more_sites(1));
}

#[test]
fn a_narrowed_listener_loses_its_clients_at_once() {
    let old = ingress("http", "0.0.0.0:1", TOKENS);
    let new = ingress("http", "127.0.0.1:1", TOKENS);
    assert_eq!(
        plan(&Files::new(), "proxy", &old, &new),
        "applies at once:\n  added ingress 127.0.0.1:1\n  removed ingress 0.0.0.0:1\naccess:\n  \
         lost by clients with a token: ingress 0.0.0.0:1\n  \
         gained by clients with a token: ingress 127.0.0.1:1\n"
    );
}

#[test]
fn config_digests_are_pinned_and_ignore_order_hosts_and_secrets() {
    let files = Files::new();
    let grants = "@ops\tuser:bob\ndefault\ttoken\ndial\t@ops, ingress:*:1\ta1, a2\t\n";
    let sites = "a.test/\tagent\ta1\na.test/\tingresses\ttrue\na.test/\tmonitor\ttrue\n\
                 a.test/\trequest_headers\tx-key\na.test/\tscheme\thttp\na.test/\ttarget\tservice:web\n";
    for (listen, agents) in [("127.0.0.1:1", "'a1', 'a2'"), ("127.0.0.2:1", "'a2', 'a1'")] {
        let keys = format!("ingresses = ['{listen}']\nrequest_headers.X-Key = '{listen}'");
        let proxy = files.proxy(&[
            "sets.user = { ops = ['bob'], unused = ['eve'] }\n".to_owned(),
            grant(&format!("ingress:{listen}"), agents),
            grant("@ops", agents),
            ingress("sites", listen, TOKENS),
            site("a.test", &keys),
        ]);
        assert_eq!(
            proxy.config.config_digests(),
            [grants, sites].map(|lines| digest_of(lines.as_bytes()))
        );
    }
}

#[test]
fn a_plan_names_the_ingress_that_a_cdn_reaches_through_a_redirect() {
    let files = Files::new();
    let at = |port: u16, more: &str| {
        let head = format!("[[ingress]]\nkind = 'sites'\nlisten = '127.0.0.1:{port}'\n");
        format!("{head}trusted_proxies = ['192.0.2.0/24']\n{more}\n")
    };
    let new = at(8080, "redirect = true") + &at(9443, TLS);
    let plan = plan(&files, "proxy", &(new.clone() + &at(8443, TLS)), &new);
    let gained = "gained by clients without authentication: \
        ingress 127.0.0.1:9443 through the trusted proxies of ingress 127.0.0.1:8080";
    assert!(access(&plan).contains(&gained), "{plan}");
}
