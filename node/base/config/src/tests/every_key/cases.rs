//! Finds for each declared key two valid configs that differ in it.

use std::fs;

use certs::{Authority, Kind, Request, Validity};
use serde_json::Value;

use crate::join::JoinFile;
use crate::key::{Key, Shape, full_key};
use crate::sections::ROOT;
use crate::testing::Files;
use crate::{Loaded, Sources, load};

const PROXY: &str =
    "role = 'proxy'\ntls = { ca = 'ca.pem', cert = 'proxy.pem', key = 'proxy.key' }\n";

const AGENT: &str = "role = 'agent'\ntls = { ca = 'ca.pem', cert = 'agent.pem', key = 'agent.key' }
    agent = { proxies = 'p1:7443', allow = ['127.0.0.0/8:*', 'udp:127.0.0.0/8:*'] }\n";

/// The configs in which a key is changed, each in two parts. The first one that accepts the change is used.
const BASES: [(&str, &str); 19] = [
    (
        PROXY,
        "quic = {}\nproxy = {}\nlog = {}\nsets = {}\nmetrics.listen = '127.0.0.1:1'\nadmin.listen = '127.0.0.1:2'
        store.url = 'redb:/store'\ngrant = [{ who = 'user:bob', may = ['dial'] }]
        trust = [{ cluster = 'a.example.com', ca = 'a/ca.pem' }]",
    ),
    (PROXY, "ingress = [{ kind = 'http', listen = '127.0.0.1:1', tls = { cert = 'proxy.pem', key = 'proxy.key' } }]"),
    (PROXY, "ingress = [{ kind = 'http', listen = '127.0.0.1:1', auth.forward_auth = 'http://127.0.0.1:2/' }]"),
    (PROXY, "proxy.state_dir = 'state'\ningress = [{ kind = 'sites', listen = '127.0.0.1:1', tls.acme = 'letsencrypt' }]"),
    (PROXY, "ingress = [{ kind = 'sites', listen = '127.0.0.1:1' }]"),
    (PROXY, "ingress = [{ kind = 'tcp', listen = '127.0.0.1:1', agent = 'web-*', target = 'db:1' }]"),
    (PROXY, "ingress = [{ kind = 'udp', listen = '127.0.0.1:1', agent = 'web-*', target = 'udp:db:1' }]"),
    (SITES, "site = [{ name = 'a.test', agent = 'web-*', target = 'web:1', scheme = 'https' }]"),
    (SITES, "site = [{ name = 'a.test', agent = 'web-*', target = 'web:1', auth.forward_auth = 'http://127.0.0.1:2/' }]"),
    (SITES, "site = [{ name = 'a.test', agent = 'web-*', target = 'web:1', scheme = 'passthrough', open = true }]"),
    (SITES, "site = [{ name = '*.a.test', agent = '{}', target = 'service:web' }]"),
    (SITES, "site = [{ name = 'proxy.example.com', path = '/.well-known/mesh', agent = 's', target = 'service:sso' }]"),
    (
        SITES,
        "site = [{ name = 'a.test', agent = 'a1', target = 'web:1', auth.sso = 'user:*' },
            { name = 'b.test', path = '/.well-known/mesh', agent = 's', target = 'service:sso', login_url = 'https://b.test' }]",
    ),
    (SITES, "site = [{ name = 'a.test', redirect_to = 'https://b.test' }]"),
    (
        AGENT,
        "service = [{ name = 'db', address = '127.0.0.1:1', check = '/' }, { name = 'app', address = '127.0.0.1:2' }]
        workload = [{ name = 'app', who = 'user:bob', volumes = [{ name = 'logs', path = 'a', mount = '/logs' }] }]",
    ),
    (
        AGENT,
        "kubernetes = { namespace = 'first', tap = true, tap_image = 'mesh:1', access = [{ who = 'user:bob' }] }
        workload = [{ name = 'app', who = 'user:bob' }]",
    ),
    (AGENT, "kubernetes.namespace = 'first'\nworkload = [{ name = '*', who = 'user:bob' }]"),
    (
        AGENT,
        "[sso]\nissuer = 'https://a.test'\nclient_id = 'a'\ndomain = 'a.test'\nproxies = 'p1:7443'
        web_client_id = 'b'\nweb_client_secret_file = 'secret.txt'
        group = [{ name = 'a', claims = { a = 'b' } }]
        workload = [{ name = 'a', issuer = 'https://a.test', claims = { a = 'b' } }]",
    ),
    ("", "join = 'proxy.join'"),
];

const SITES: &str = "role = 'proxy'\ntls = { ca = 'ca.pem', cert = 'proxy.pem', key = 'proxy.key' }
    ingress = [{ kind = 'sites', listen = '127.0.0.1:8126', tls = { cert = 'proxy.pem', key = 'proxy.key' } }]\n";

/// Changes of the keys whose declarations suggest no valid value, or that need a file or a second key.
const CHANGES: [(&str, &str); 42] = [
    ("role", "role = 'agent'\njoin = 'agent.join'"),
    (
        "name",
        "name = 'other'\ntls = { cert = 'other.pem', key = 'other.key' }",
    ),
    (
        "cluster",
        "cluster = 'a.example.com'\ntrust = []\ntls = { ca = 'a/ca.pem', cert = 'a/proxy.pem', key = 'a/proxy.key' }",
    ),
    ("join", "join = 'renewed.join'"),
    ("include", "include = 'more.toml'"),
    ("tls.ca", "tls.ca = 'two-cas.pem'"),
    (
        "tls.cert tls.key",
        "tls = { cert = 'renewed/proxy.pem', key = 'renewed/proxy.key' }",
    ),
    ("tls.deny", "tls.deny = 'denied.txt'"),
    ("sso.ca", "sso.ca = 'a/ca.pem'"),
    (
        "sso.client_secret_file",
        "sso.client_secret_file = 'agents.txt'",
    ),
    (
        "sso.web_client_secret_file",
        "sso.web_client_secret_file = 'agents.txt'",
    ),
    (
        "sso.workload.jwks_file",
        "sso.workload.jwks_file = 'keys.json'",
    ),
    ("sso.ssh_ca_file", "sso.ssh_ca_file = 'ssh-ca.key'"),
    ("tls.renew", "tls.renew = 'off'"),
    ("quic.listen", "quic.listen = '127.0.0.1:9'"),
    ("quic.advertise", "quic.advertise = 'p1:1'"),
    ("quic.peer_advertise", "quic.peer_advertise = 'p1:1'"),
    ("log.level", "log.level = 'debug'"),
    ("proxy.group", "proxy.group = 'blue'"),
    ("proxy.peers", "proxy.peers = 'p2:1'"),
    (
        "proxy.expected_agents_file",
        "proxy.expected_agents_file = 'agents.txt'",
    ),
    ("proxy.state_dir", "proxy.state_dir = 'state'"),
    (
        "proxy.follow",
        "proxy = { state_dir = 'state', follow = 'p1' }\ntls.deny = 'denied.txt'",
    ),
    (
        "proxy.serve_config",
        "include = 'a'\nproxy = { state_dir = 'state', serve_config = 'a' }\ntls.deny = 'denied.txt'",
    ),
    ("proxy.allow", "proxy.allow = 'db:1'"),
    ("agent.allow", "agent.allow = '127.0.0.0/8:1-9'"),
    ("store.url", "store.url = 'redb:/other'"),
    (
        "trust.cluster",
        "trust = { cluster = 'b.example.com', ca = 'b/ca.pem' }",
    ),
    ("trust.ca", "trust.ca = 'a2/ca.pem'"),
    ("trust.allow", "trust.allow = 'db:1'"),
    ("grant.may", "grant.may = 'admin'"),
    ("ingress.hosts", "ingress.hosts = 'a.test'"),
    ("ingress.upstream_ca", "ingress.upstream_ca = 'ca.pem'"),
    (
        "ingress.tls.cert ingress.tls.key",
        "ingress.tls = { cert = 'other.pem', key = 'other.key' }",
    ),
    (
        "ingress.tls.acme",
        "ingress.tls.acme = 'https://ca.test/directory'",
    ),
    (
        "ingress.tls.contact",
        "ingress.tls.contact = 'ops@example.com'",
    ),
    ("ingress.tls.acme_ca", "ingress.tls.acme_ca = 'ca.pem'"),
    (
        "ingress.tls.eab_kid ingress.tls.eab_key_file",
        "ingress.tls = { eab_kid = 'a', eab_key_file = 'agents.txt' }",
    ),
    ("site.path", "site.path = '/app'"),
    ("workload.intercept", "workload.intercept = 'db'"),
    ("workload.volumes.path", "workload.volumes.path = 'b'"),
    ("kubernetes.namespace", "kubernetes.namespace = 'second'"),
];

/// Values for the keys of all `auth` tables.
const AUTH_VALUES: [(&str, &str); 4] = [
    ("tokens_file", "'tokens.txt'"),
    ("client_ca", "'a/ca.pem'"),
    ("forward_auth", "'http://127.0.0.1:3/'"),
    ("copy_headers", "'Remote-User'"),
];

/// Two configs that differ in one key.
pub(super) struct Case {
    /// Without indexes, as in `ingress.auth.users`.
    pub(super) key: String,
    pub(super) declared: &'static Key,
    pub(super) old: Loaded,
    pub(super) new: Loaded,
    /// The two configs as they were written.
    pub(super) old_values: Value,
    pub(super) new_values: Value,
}

/// Returns a case for each key, and panics if a key has none.
pub(super) fn cases(files: &Files) -> Vec<Case> {
    write_files(files);
    let mut bases = Vec::new();
    for (head, rest) in BASES {
        let base: Value = toml::from_str(&format!("{head}{rest}")).unwrap();
        if cfg!(feature = "kubernetes") || base.get("kubernetes").is_none() {
            let loaded =
                load_value(files, &base).unwrap_or_else(|errors| panic!("{rest}\n{errors}"));
            bases.push((base, loaded));
        }
    }
    let (mut keys, mut cases, mut missing) = (Vec::new(), Vec::new(), Vec::new());
    add_leaves(&ROOT, "", &mut keys);
    // Its default is its only valid value, so it cannot change.
    keys.retain(|(key, _)| key != "proxy.end_revoked");
    for (key, declared) in keys {
        let needs_kubernetes = key.starts_with("kubernetes.") || key == "workload.extra_kinds";
        if cfg!(feature = "kubernetes") || !needs_kubernetes {
            match find_case(files, &bases, &key, declared) {
                Ok(case) => cases.push(case),
                Err(errors) => missing.push(format!("{key}\n{errors}")),
            }
        }
    }
    assert!(
        missing.is_empty(),
        "give these keys an example, or add them to CHANGES or BASES:\n{}",
        missing.join("\n")
    );
    cases
}

fn add_leaves(shape: &'static Shape, table: &str, leaves: &mut Vec<(String, &'static Key)>) {
    for key in shape.keys() {
        let name = full_key(table, key.name);
        if key.shape.is_section() {
            add_leaves(&key.shape, &name, leaves);
        } else {
            leaves.push((name, key));
        }
    }
}

/// Returns the errors of the last attempt if no change is valid.
fn find_case(
    files: &Files,
    bases: &[(Value, Loaded)],
    key: &str,
    declared: &'static Key,
) -> Result<Case, String> {
    let mut errors = String::new();
    let section = key.split_once('.').map(|(section, _)| section);
    for (base, old) in bases {
        if section.is_some_and(|section| base.get(section).is_none()) {
            continue;
        }
        for change in changes(key, declared) {
            let mut changed = base.clone();
            merge(&mut changed, toml::from_str(&change).expect(&change));
            match load_value(files, &changed) {
                Ok(new) if new.to_toml() != old.to_toml() => {
                    let (key, old) = (key.to_owned(), old.clone());
                    return Ok(Case {
                        key,
                        declared,
                        old,
                        new,
                        old_values: base.clone(),
                        new_values: changed,
                    });
                }
                Ok(_) => {}
                Err(error) => errors = error,
            }
        }
    }
    Err(errors)
}

/// Returns possible changes of a key: to its example, to the limits of its range, and to each of its words.
fn changes(key: &str, declared: &Key) -> Vec<String> {
    let is_listed = |keys: &str| keys.split(' ').any(|listed| listed == key);
    if let Some((_, change)) = CHANGES.iter().find(|(keys, _)| is_listed(keys)) {
        return vec![(*change).to_owned()];
    }
    let auth = AUTH_VALUES.iter().find(|(name, _)| *name == declared.name);
    let mut values = vec![auth.map_or(declared.example, |(_, value)| value).to_owned()];
    let limits = declared.accepts.rsplit(", ").next().unwrap().split(" to ");
    match declared.shape {
        Shape::Boolean => values.extend(["true".into(), "false".into()]),
        Shape::Integer => values.extend(limits.map(str::to_owned)),
        Shape::Duration | Shape::Size => values.extend(limits.map(|limit| format!("'{limit}'"))),
        Shape::String => values.extend(
            declared
                .accepts
                .split('"')
                .skip(1)
                .step_by(2)
                .map(|word| format!("'{word}'")),
        ),
        Shape::List(_) | Shape::OneOrMore(_) | Shape::Table(_) | Shape::Map(_) => {}
    }
    values.retain(|value| !value.is_empty());
    values
        .iter()
        .map(|value| format!("{key} = {value}"))
        .collect()
}

/// A table in `change` applies to the first one of a list.
fn merge(base: &mut Value, change: Value) {
    match (base, change) {
        (Value::Array(list), change @ Value::Object(_)) => merge(&mut list[0], change),
        (Value::Object(table), Value::Object(change)) => {
            for (name, value) in change {
                merge(table.entry(name).or_insert(Value::Null), value);
            }
        }
        (base, change) => *base = change,
    }
}

/// Writes a config into the directory of `files`.
pub(super) fn sources_of(files: &Files, config: &Value) -> Sources {
    files.write("node.toml", &toml::to_string(config).unwrap());
    Sources {
        file: Some(files.0.path().join("node.toml")),
        ..Sources::default()
    }
}

fn load_value(files: &Files, config: &Value) -> Result<Loaded, String> {
    load(&sources_of(files, config)).map_err(|errors| errors.to_string())
}

fn write_files(files: &Files) {
    let (root, days) = (files.0.path(), Validity::days(30).unwrap());
    let read = |name: &str| fs::read_to_string(root.join(name)).unwrap();
    let issue = |authority: &Authority, name: &str, directory: &str| {
        let request = Request::new(Kind::Proxy, name.parse().unwrap(), days);
        authority
            .issue(&request)
            .unwrap()
            .save(&root.join(directory))
            .unwrap();
    };
    for (directory, cluster) in [
        ("a", "a.example.com"),
        ("a2", "a.example.com"),
        ("b", "b.example.com"),
        ("next", "example.com"),
    ] {
        let authority =
            Authority::create(cluster.parse().unwrap(), &Validity::days(90).unwrap()).unwrap();
        fs::create_dir(root.join(directory)).unwrap();
        authority.save(&root.join(directory)).unwrap();
        issue(&authority, "proxy", directory);
    }
    let own = Authority::load(root).unwrap();
    fs::create_dir(root.join("renewed")).unwrap();
    issue(&own, "proxy", "renewed");
    issue(&own, "other", "");
    for (name, identity) in [
        ("proxy", "proxy"),
        ("agent", "agent"),
        ("renewed", "renewed/proxy"),
    ] {
        let (cert, key) = (
            read(&format!("{identity}.pem")),
            read(&format!("{identity}.key")),
        );
        let file = JoinFile::new(vec!["p1:7443".into()], read("ca.pem"), cert, key);
        files.write(&format!("{name}.join"), &file.to_text("A node").unwrap());
    }
    files.write("two-cas.pem", &(read("ca.pem") + &read("next/ca.pem")));
    files.write("more.toml", "log.level = 'debug'");
    files.write("denied.txt", "user:eve\nserial 4f");
    files.write("agents.txt", "a1");
    let ssh_ca = certs::ssh::SshKey::generate().unwrap();
    files.write("ssh-ca.key", &ssh_ca.to_text().unwrap());
    files.write("secret.txt", "0123456789abcdef");
    files.write("error.html", "{{status}}");
    files.write(
        "keys.json",
        r#"{"keys":[{"kty":"RSA","n":"AQ","e":"AQAB"}]}"#,
    );
}
