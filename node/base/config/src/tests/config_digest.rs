//! The digest by which operators compare the configs of nodes.

use std::fs;

use certs::{Authority, Kind, Request, Validity};

use crate::join::JoinFile;
use crate::testing::{Files, ingress};
use crate::{
    AuthFiles, ConfigDigest, ConfigFiles, ProxySpec, ReplacedCertificates, RoleSpec, Settings,
    Sources, load_from,
};

const AGENT: &str = "agent.proxies = 'p1:7443'\n";

pub(super) fn load_as_binary(sources: &Sources) -> Settings {
    let loaded = load_from(sources, &ConfigFiles::Disk, ReplacedCertificates::default());
    loaded.unwrap_or_else(|errors| panic!("{errors}")).settings
}

fn digest(files: &Files, role: &str, text: &str) -> ConfigDigest {
    let settings = load_as_binary(&files.sources(role, text, &[]));
    settings.config_digest().unwrap()
}

fn proxy(files: &Files, text: &str) -> ProxySpec {
    match load_as_binary(&files.sources("proxy", text, &[]))
        .0
        .into_role()
    {
        RoleSpec::Proxy(spec) => *spec,
        RoleSpec::Agent(_) => panic!("an agent"),
    }
}

/// Returns the digest of the node with this number, whose files are named as in a fleet. `{name}` and `{ip}` in `text`
/// stand for its own.
fn sibling(files: &Files, kind: Kind, number: u8, text: &str) -> ConfigDigest {
    let name = format!("n{number}");
    let root = files.0.path();
    let request = Request::new(kind, name.parse().unwrap(), Validity::days(30).unwrap());
    let issued = Authority::load(root).unwrap().issue(&request).unwrap();
    let ca = fs::read_to_string(root.join("ca.pem")).unwrap();
    let join = JoinFile::new(vec!["lb:7443".into()], ca, issued.cert_pem, issued.key_pem);
    files.write(&format!("{name}.join"), &join.to_text("A node").unwrap());
    files.write(&format!("{name}.denied"), "");
    files.write(&format!("{name}.agents"), "a1\na2\n");
    files.write(&format!("{name}.tokens"), "ci:0123456789abcdef");
    let own = format!(
        "join = '{name}.join'\ntls.deny = '{name}.denied'\n{kind}.state_dir = '{name}'\nlog.file = '{name}.log'
        admin.listen = 'unix:/run/mesh/{name}/admin.sock'\nmetrics.listen = '{{ip}}:7481'\n{text}"
    );
    let own = own
        .replace("{name}", &name)
        .replace("{ip}", &format!("10.0.0.{number}"));
    files.write("node.toml", &own);
    let sources = Sources {
        file: Some(root.join("node.toml")),
        ..Sources::default()
    };
    load_as_binary(&sources).config_digest().unwrap()
}

#[test]
fn siblings_are_equal() {
    let files = Files::new();
    let proxy = "quic = { listen = '{ip}:7443', advertise = '{name}:7443', peer_advertise = '{name}:7443' }
        proxy.peers = 'not-{name}:7443'\nproxy.expected_agents_file = '{name}.agents'\nstore.url = 'redb:tunnels'
        ingress = [{ kind = 'sites', listen = '{ip}:8080', auth.tokens_file = '{name}.tokens' }]
        site = [{ name = 'a.test', agent = 'a1', target = 'service:web', ingresses = '{ip}:8080' }]
        grant = [{ who = 'ingress:{ip}:8080', may = 'dial' }]";
    let agent = "service = [{ name = 'web', address = '127.0.0.1:80', listen = '{ip}:8080' }]";
    for (kind, text) in [(Kind::Proxy, proxy), (Kind::Agent, agent)] {
        let first = sibling(&files, kind, 1, text);
        assert_eq!(first, sibling(&files, kind, 2, text));
        for other in ["{ip}:8081", "127.0.0.1:8080", "0.0.0.0:8080", "[::]:8080"] {
            assert_ne!(
                first,
                sibling(&files, kind, 2, &text.replace("{ip}:8080", other))
            );
        }
    }
}

#[test]
fn spelling_order_and_defaults_make_no_difference() {
    let files = Files::new();
    let [web, db] = [
        "{ name = 'web', address = 'web:80' }",
        "{ name = 'db', address = 'db:1' }",
    ];
    let plain = format!("{AGENT}agent.drain_deadline = '60s'\nservice = [{web}, {db}]");
    let other =
        format!("{AGENT}agent.drain_deadline = '1m'\nlog.level = 'info'\nservice = [{db}, {web}]");
    let expected = digest(&files, "agent", &plain);
    assert_eq!(digest(&files, "agent", &other), expected);

    let mut sources = files.sources("agent", &plain, &[]);
    sources
        .env
        .push(("HTTPS_PROXY".into(), "http://squid:3128".into()));
    assert_eq!(load_as_binary(&sources).config_digest(), Some(expected));
}

#[test]
fn a_drain_deadline_that_is_set_to_its_default_is_fixed() {
    let files = Files::new();
    let unset = proxy(&files, "");
    let set = proxy(&files, "proxy.drain_deadline = '30s'");
    assert!(unset.has_default_drain_deadline());
    assert!(!set.has_default_drain_deadline());
    assert_ne!(unset.config_digest(), set.config_digest());

    let (applied, report) = unset.apply_reload(set);
    assert_eq!(report.changed, ["proxy.drain_deadline"]);
    assert!(!applied.has_default_drain_deadline());
}

#[test]
fn the_order_of_an_agents_proxies_counts() {
    let files = Files::new();
    assert_ne!(
        digest(&files, "agent", "agent.proxies = ['p1:7443', 'p2:7443']"),
        digest(&files, "agent", "agent.proxies = ['p2:7443', 'p1:7443']")
    );
}

/// Nodes of two releases must agree, and so must hosts with other cores and memory.
#[test]
fn digests_are_pinned() {
    let files = Files::new();
    let proxy = ingress("tcp", "127.0.0.1:1", "agent = 'a1'\ntarget = 'db:1'");
    let digests = [
        digest(&files, "proxy", &proxy),
        digest(&files, "agent", AGENT),
    ];
    assert_eq!(
        digests.map(|digest| digest.to_string()),
        ["0f28e9da5a706240", "5ff9c31532490ac7"]
    );
}

#[test]
fn no_secret_has_an_effect() {
    let files = Files::new();
    let with = |secret: &str| {
        files.write("tokens.txt", &format!("ci:{secret}"));
        files.write("secret.txt", secret);
        let mut proxy = format!(
            "quic.http_proxy = 'http://me:{secret}@squid:3128'
            admin = {{ listen = '127.0.0.1:2', auth.tokens_file = 'tokens.txt' }}
            ingress = [{{ kind = 'sites', listen = '127.0.0.1:1', auth.tokens_file = 'tokens.txt' }}]
            site = [{{ name = 'a.test', agent = 'a1', target = 'web:1', request_headers.X-Key = '{secret}' }}]\n"
        );
        if cfg!(feature = "etcd") {
            proxy += &format!("store.url = 'etcd://me:{secret}@etcd:2379'");
        }
        let agent = format!(
            "{AGENT}quic.http_proxy = 'http://me@squid:3128?password_file=secret.txt'
            workload = [{{ name = 'app', who = 'user:bob', env.DATABASE_URL = 'postgres://me:{secret}@db' }}]
            [sso]\nissuer = 'https://a.test'\nclient_id = 'a'\ndomain = 'a.test'\nproxies = 'p1:7443'
            client_secret_file = 'secret.txt'"
        );
        [
            digest(&files, "proxy", &proxy),
            digest(&files, "agent", &agent),
        ]
    };
    assert_eq!(with("first-secret-first"), with("other-secret-other"));
}

#[test]
fn the_contents_of_public_files_count() {
    let files = Files::new();
    let http = |keys| ingress("http", "127.0.0.1:1", keys);
    let own_ca = fs::read_to_string(files.0.path().join("ca.pem")).unwrap();
    let other_ca = fs::read_to_string(Files::new().0.path().join("ca.pem")).unwrap();
    let client_ca = "auth.client_ca = 'file'\ntls = { cert = 'proxy.pem', key = 'proxy.key' }";
    for (role, text, contents) in [
        (
            "proxy",
            http("auth.tokens_file = 'file'"),
            ["ci:0123456789abcdef", "eve:0123456789abcdef"],
        ),
        ("proxy", http("error_page = 'file'"), ["Sorry", "Oops"]),
        ("proxy", http("upstream_ca = 'file'"), [&own_ca, &other_ca]),
        ("proxy", http(client_ca), [&own_ca, &other_ca]),
        (
            "proxy",
            "proxy.expected_agents_file = 'file'".into(),
            ["a1", "a2"],
        ),
    ] {
        let [first, second] = contents.map(|content| {
            files.write("file", content);
            digest(&files, role, &text)
        });
        assert_ne!(first, second, "{text}");
        files.write("copy", contents[1]);
        assert_eq!(
            second,
            digest(&files, role, &text.replace("'file'", "'copy'")),
            "{text}"
        );
    }
}

#[test]
fn a_token_that_was_removed_beside_a_rejected_config_counts() {
    let files = Files::new();
    let text = ingress("http", "127.0.0.1:1", "auth.tokens_file = 'tokens.txt'");
    let mut running = proxy(&files, &text);
    files.write("tokens.txt", "");
    let rejected = files.load("proxy", "nonsense = 1", &[]);
    assert!(running.limit_auth(&AuthFiles::read(
        running.auth_files(),
        rejected.as_ref().err(),
        &[]
    )));
    assert_eq!(
        running.config_digest(),
        Some(digest(&files, "proxy", &text))
    );
}

#[test]
fn a_pending_restart_equals_neither_config() {
    let files = Files::new();
    let old = proxy(&files, "");
    let new = proxy(&files, "log.format = 'json'");
    let (pending, _) = old.apply_reload(new.clone());
    assert_ne!(pending.config_digest(), old.config_digest());
    assert_ne!(pending.config_digest(), new.config_digest());

    let (again, _) = pending.apply_reload(new);
    assert_eq!(again.config_digest(), pending.config_digest());
    let (undone, _) = again.apply_reload(old.clone());
    assert_eq!(undone.config_digest(), old.config_digest());

    // These nodes have the same files, but run with different values.
    let [first, second] = [1, 2].map(|generation| {
        let started = proxy(&files, &format!("proxy.generation = {generation}"));
        started.apply_reload(old.clone()).0.config_digest()
    });
    assert_ne!(first, second);
}

#[test]
fn a_follower_equals_its_source_with_the_same_snapshot() {
    let files = Files::new();
    fs::create_dir(files.0.path().join("shared")).unwrap();
    files.write("shared/web.tokens", "ann:0123456789abcdef");
    files.write("shared/error.html", "Sorry");
    let own = "proxy.state_dir = 'state'\n";
    let source = |keys: &str| {
        let keys = format!("auth.tokens_file = 'web.tokens'\nerror_page = 'error.html'\n{keys}");
        files.write("shared/a.toml", &ingress("http", "127.0.0.1:1", &keys));
        let serving =
            "include = 'shared'\nproxy.serve_config = 'shared'\nproxy.dial_needs_grant = true";
        proxy(&files, &format!("{own}{serving}"))
    };
    let mut follower = proxy(&files, &format!("{own}proxy.follow = 'p1'"));
    for source in [source(""), source("connections_max = 7")] {
        assert_ne!(follower.config_digest(), source.config_digest());
        let copy = source.sharing.files.as_ref().unwrap();
        follower = follower.with_copy(copy, 0).unwrap();
        assert_eq!(follower.config_digest(), source.config_digest());
    }
}

#[test]
fn an_embedding_program_has_no_digest() {
    let settings = Files::new().load("proxy", "", &[]).unwrap().settings;
    assert_eq!(settings.config_digest(), None);
}
