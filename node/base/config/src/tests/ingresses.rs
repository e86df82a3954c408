//! Reloads of the authentication of ingresses, and configs with thousands of ingresses and certificates.

use std::sync::Arc;

use super::sites::{Files, LOGIN, Running, TLS, TOKENS, ingress, site};
use crate::{IngressAuth, IngressConfig, Reloaded};

const CLIENT_CA: &str = "auth = { client_ca = 'ca.pem' }";
const TCP: &str = "agent = 'a1'\ntarget = 'service:db'";

fn specs(proxy: &Running) -> Vec<IngressConfig> {
    proxy.config.ingresses.clone()
}

/// Returns where the content of an `auth` is stored.
fn address(auth: &IngressAuth) -> *const () {
    match auth {
        IngressAuth::Tokens(tokens) => Arc::as_ptr(tokens).cast(),
        IngressAuth::ClientCa(authorities) => authorities.certificates().as_ptr().cast(),
        IngressAuth::Open | IngressAuth::Login(_) | IngressAuth::Users | IngressAuth::Sso(_) => {
            panic!("no file")
        }
    }
}

#[test]
fn no_change_of_an_ingress_waits_for_a_restart() {
    let files = Files::new();
    let networks = "allow_from = '10.0.0.0/8'\ndeny_from = '10.0.0.1'";
    let variants = [
        ingress("http", "0.0.0.0:1", "open = true"),
        ingress("http", "127.0.0.1:1", ""),
        ingress("http", "[::]:1", TOKENS),
        ingress("http", "0.0.0.0:1", &format!("{TLS}\n{CLIENT_CA}")),
        ingress("sites", "0.0.0.0:1", &format!("{LOGIN}\n{networks}")),
        ingress("sites", "0.0.0.0:1", "redirect = true"),
        ingress("tcp", "0.0.0.0:1", &format!("{TCP}\nopen = true")),
    ];
    for old in &variants {
        for new in &variants {
            let mut proxy = files.proxy(std::slice::from_ref(old));
            let written = files.proxy(std::slice::from_ref(new));
            let expected = specs(&written);
            let report = proxy.reload(written);
            assert_eq!(specs(&proxy), expected, "{old}{new}");
            assert!(report.needs_restart.is_empty(), "{old}{new}");
            assert_eq!(report.changed.is_empty(), old == new, "{old}{new}");
        }
    }
}

#[test]
fn ten_thousand_ingresses_share_their_files() {
    let files = Files::new();
    let tables: Vec<_> = (1..=10_000)
        .map(|port| {
            let (kind, keys) = match port % 2 {
                0 => ("tcp", format!("{TCP}\n{TLS}\n{CLIENT_CA}")),
                _ => ("http", format!("{TLS}\n{TOKENS}\nupstream_ca = 'ca.pem'")),
            };
            ingress(kind, &format!("127.0.0.1:{port}"), &keys)
        })
        .collect();
    assert!(tables.concat().len() > 1 << 20);
    let mut proxy = files.proxy(&tables);
    let copy = proxy.clone();
    assert_eq!(proxy.reload(copy), Reloaded::default());
    let all = specs(&proxy);
    assert!(all.iter().map(|it| it.listen.port()).eq(1..=10_000));
    assert_eq!(address(&all[0].auth), address(&all[9998].auth));
    let upstream_ca = |spec: &IngressConfig| {
        spec.kind_keys
            .upstream_ca
            .as_ref()
            .map(|it| it.certificates().as_ptr())
    };
    for (one, other) in all.iter().zip(&all[2..]) {
        assert_eq!(address(&one.auth), address(&other.auth));
        assert_eq!(upstream_ca(one), upstream_ca(other));
        assert!(Arc::ptr_eq(&one.certificates[0], &other.certificates[0]));
    }
}

#[test]
fn sites_share_the_files_of_their_ingress() {
    let files = Files::new();
    for auth in [TOKENS, CLIENT_CA] {
        let proxy = files.proxy(&[
            ingress("sites", "127.0.0.1:1", &format!("{TLS}\n{auth}")),
            site("a.test", auth),
            site("b.test", auth),
        ]);
        let of_ingress = address(&specs(&proxy)[0].auth);
        for site in proxy.config.sites.iter() {
            assert_eq!(address(site.auth.as_ref().unwrap()), of_ingress);
        }
    }
}

#[test]
fn certificates_and_sites_ingresses_have_limits() {
    let files = Files::new();
    let certificates = |count| {
        let list = "{ cert = 'proxy.pem', key = 'proxy.key' },".repeat(count);
        ingress("sites", "127.0.0.1:1", &format!("tls = [{list}]"))
    };
    assert_eq!(
        specs(&files.proxy(&[certificates(4096)]))[0]
            .certificates
            .len(),
        4096
    );
    for (text, expected) in [
        (
            certificates(4097),
            "has 4097 entries, over the limit of 4096",
        ),
        (
            ingress("sites", "127.0.0.1:0", "").repeat(257),
            "has 257 entries that serve sites, over the limit of 256",
        ),
    ] {
        let errors = files.load("proxy", &text, &[]).unwrap_err().to_string();
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn conflicts_name_the_first_listener_that_has_the_port() {
    let files = Files::new();
    let text = [
        "127.0.0.1:1",
        "127.0.0.2:1",
        "[::1]:1",
        "0.0.0.0:1",
        "127.0.0.3:1",
        "127.0.0.2:1",
    ]
    .map(|listen| ingress("http", listen, TOKENS))
    .concat();
    let errors = files.load("proxy", &text, &[]).unwrap_err();
    assert_eq!(
        errors.iter().map(|error| &error.what).collect::<Vec<_>>(),
        [
            "0.0.0.0:1 is taken by ingress[0].listen (127.0.0.1:1)",
            "127.0.0.3:1 is taken by ingress[3].listen (0.0.0.0:1)",
            "127.0.0.2:1 is taken by ingress[1].listen (127.0.0.2:1)",
        ]
    );
}
