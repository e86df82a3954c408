//! `auth.users` of an ingress, and `[[kubernetes.access]]`.

use super::sites::{Files, TLS, ingress, site};

const USERS: &str = "auth = { users = true }";

#[test]
fn the_authority_of_the_mesh_as_client_ca_causes_a_warning() {
    let files = Files::new();
    let other = rcgen::generate_simple_self_signed(["other.test".to_owned()]).unwrap();
    files.write("other.pem", &other.cert.pem());
    for (authority, granted, warns) in [
        ("ca.pem", "user:alice", true),
        ("ca.pem", "ingress:127.0.0.1:80", false),
        ("ca.pem", "ingress:*", true),
        ("other.pem", "user:alice", false),
    ] {
        let auth = format!("auth = {{ client_ca = '{authority}' }}");
        let grant = format!("[[grant]]\nwho = ['{granted}']\nmay = ['dial']\n");
        let with = |kind, keys: &str| ingress(kind, "0.0.0.0:8443", &format!("{TLS}\n{keys}"));
        for tables in [
            with("http", &auth),
            with("connect", &auth),
            with("tcp", &format!("{auth}\nagent = 'a1'\ntarget = 'db:1'")),
            with("sites", "") + &site("a.test", &auth),
        ] {
            let text = tables + &grant;
            let warnings = files.load("proxy", &text, &[]).unwrap().warnings;
            let has_warning = warnings
                .iter()
                .any(|it| it.text.to_string().contains("users = true"));
            assert_eq!(has_warning, warns, "{text}");
        }
    }
}

#[test]
fn a_plain_listener_gets_tls_for_users() {
    let files = Files::new();
    let mut running = files.proxy(&[ingress("http", "127.0.0.1:1", "")]);
    let report = running.reload(files.proxy(&[ingress("http", "127.0.0.1:1", USERS)]));
    assert_eq!(report.changed, ["ingress[0].tls", "ingress[0].auth"]);
    assert!(running.config.ingresses[0].has_tls());
}

#[test]
fn invalid_ingresses_for_users_are_rejected() {
    let files = Files::new();
    let with = |kind, keys: &str| ingress(kind, "127.0.0.1:1", keys);
    for (text, expected) in [
        (with("sites", USERS), "needs tls"),
        (with("socks5", USERS), "present no certificate"),
        (
            with("sites", TLS) + &site("a.test", USERS) + &site("a.test", "path = '/open'"),
            "the TLS handshake comes before the path",
        ),
        (
            with("sites", "") + &site("a.test", USERS),
            "site[0].auth.users",
        ),
        (
            with("http", "auth = { users = true, client_ca = 'ca.pem' }"),
            "keep only one",
        ),
        (with("http", "auth = { users = false }"), "ingress[0].auth"),
        (
            with("http", "public_url = 'http://a.test'"),
            "write https://",
        ),
    ] {
        let errors = files.load("proxy", &text, &[]).err().unwrap().to_string();
        assert!(errors.contains(expected), "{text}: {errors}");
    }
}

#[cfg(feature = "kubernetes")]
#[test]
fn access_rules_are_checked() {
    let files = Files::new();
    let load = |text: &str| files.load("agent", &format!("agent.proxies = ['a:1']\n{text}"), &[]);
    let rule = |keys: &str| format!("[[kubernetes.access]]\n{keys}\n");
    let valid = rule("who = ['user:*']");
    let warnings = load(&valid).unwrap().warnings;
    assert!(warnings.is_empty(), "{warnings:?}");
    // A reload must be able to remove the last rule.
    assert!(load("[kubernetes]").is_ok() && load("kubernetes.access = []").is_ok());
    for (text, expected) in [
        (rule("who = ['token:ci']"), "matches no user"),
        (rule("groups = ['devs']"), "kubernetes.access[0].who"),
        (
            rule("who = ['user:*']\ngroups = [\"a\\nb\"]"),
            "not the name of a group",
        ),
        (
            valid + "[[service]]\nname = 'kube'\naddress = '127.0.0.1:1'",
            "is reserved",
        ),
    ] {
        let errors = load(&text).err().unwrap().to_string();
        assert!(errors.contains(expected), "{text}: {errors}");
    }
}
