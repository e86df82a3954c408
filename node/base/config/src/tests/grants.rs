//! The grants that a load suggests, and the keys and grants that it rejects because they look safer than they are.

use std::sync::Arc;

use crate::snapshot::SharedFiles;
use crate::testing::{Files, ingress};
use crate::{ProxySpec, RoleSpec};

const PORT: &str = "agent = 'a1'\ntarget = 'service:db'";

const SITES: &str = "[[site]]\nname = 'shop.test'\nagent = 'a1'\ntarget = 'service:shop'\n\
    [[site]]\nname = '*.apps.test'\nagent = 'apps-*'\ntarget = 'service:app-{}'\n";

/// Returns the grants in the warnings of a config, each on one line.
fn suggested(text: &str) -> Vec<String> {
    let warnings = Files::new().load("proxy", text, &[]).unwrap().warnings;
    let grants = warnings.iter().filter_map(|warning| {
        let text = warning.to_string();
        let (_, grant) = text.split_once("proxy: [[grant]] ")?;
        Some(grant.to_owned())
    });
    grants.collect()
}

fn error(text: &str) -> String {
    let errors = Files::new().load("proxy", text, &[]).err();
    errors.expect(text).to_string()
}

/// Returns a follower whose source has sent this file.
fn follower_with(shared: &str) -> ProxySpec {
    let files = Files::new();
    files.write("denied", "");
    let denied = files.0.path().join("denied");
    let own = "proxy = { state_dir = 'state', follow = 'p1' }";
    let loaded = files.load("proxy", own, &[("tls.deny", denied.to_str().unwrap())]);
    let RoleSpec::Proxy(follower) = loaded.unwrap().settings.0.into_role() else {
        panic!("an agent");
    };
    let copy = SharedFiles {
        configs: vec!["a.toml".to_owned()],
        texts: [("a.toml".to_owned(), shared.to_owned())].into(),
        ..SharedFiles::default()
    };
    follower.with_copy(&Arc::new(copy), 0).unwrap()
}

#[test]
fn a_missing_grant_comes_with_those_that_keep_sites_and_ports_open() {
    let port = ingress("tcp", "127.0.0.1:1", PORT);
    let gateway = ingress("socks5", "127.0.0.1:2", "agent = 'a1'");
    let sites = ingress("sites", "127.0.0.1:3", "") + SITES;
    let tokens = ingress("http", "127.0.0.1:4", "auth.tokens_file = 'tokens.txt'");
    let of_port = r#"who = ["ingress:127.0.0.1:1"], may = ["dial"]"#;
    let of_gateway = r#"who = ["ingress:127.0.0.1:2"], may = ["dial"], agents = ["a1"]"#;
    let of_apps = r#"who = ["ingress:127.0.0.1:3"], may = ["dial"], agents = ["apps-*"], targets = ["service:app-*"]"#;
    let of_shop = r#"who = ["ingress:127.0.0.1:3"], may = ["dial"], agents = ["a1"], targets = ["service:shop"]"#;
    let of_tokens = r#"who = ["token:*"], may = ["dial"]"#;
    for (text, expected) in [
        (port.clone(), &[][..]),
        (format!("{port}{gateway}"), &[of_gateway, of_port]),
        (format!("{port}{sites}"), &[of_apps, of_port, of_shop]),
        (format!("{port}{tokens}"), &[of_tokens]),
        // The port is closed already, so no grant keeps it open.
        (
            format!("proxy.dial_needs_grant = true\n{port}{gateway}"),
            &[of_gateway],
        ),
    ] {
        assert_eq!(suggested(&text), expected, "{text}");
        let grants = expected
            .iter()
            .map(|grant| format!("[[grant]]\n{}\n", grant.replace("], ", "]\n")));
        let amended = text + &grants.collect::<String>();
        assert!(suggested(&amended).is_empty(), "{amended}");
    }
}

#[test]
fn a_right_for_the_cluster_cannot_seem_limited() {
    for right in ["admin", "tunnel", "read"] {
        for limit in [r#"agents = ["red-*"]"#, r#"targets = ["service:web"]"#] {
            let grant =
                format!("[[grant]]\nwho = ['user:lead']\nmay = ['dial', '{right}']\n{limit}");
            let two_grants = format!(
                r#"[[grant]] who = ["user:lead"], may = ["dial"], {limit} [[grant]] who = ["user:lead"], may = ["{right}"]"#
            );
            let error = error(&grant);
            assert!(
                error.contains("grant[0].may") && error.ends_with(&two_grants),
                "{error}"
            );
            assert_eq!(follower_with(&grant).grants.len(), 1);
        }
    }
}

#[test]
fn the_switches_of_safe_behaviour_cannot_be_turned_off() {
    for key in ["proxy.read_needs_grant", "proxy.end_revoked"] {
        Files::new()
            .load("proxy", &format!("{key} = true"), &[])
            .unwrap();
        let error = error(&format!("{key} = false"));
        assert!(
            error.contains(&format!("{key}: cannot be false")) && error.contains("remove the key"),
            "{error}"
        );
    }
    let policy = follower_with("proxy.read_needs_grant = false").policy();
    let read = mesh_proto::grant::Permission::Read;
    assert!(!policy.may(&"user:bob".parse().unwrap(), read));
}
