//! Sites and ingresses as a running proxy gets them, after a load and after a reload.

use std::fs;

pub(super) use crate::testing::{Files, LOGIN, TLS, ingress};
use crate::{HealthCheck, IngressAuth, ProxySpec, Reloaded, RoleSpec};

pub(super) const TOKENS: &str = "auth = { tokens_file = 'tokens.txt' }";

impl Files {
    pub(super) fn proxy(&self, tables: &[String]) -> Running {
        let loaded = self.load("proxy", &tables.concat(), &[]).unwrap();
        let RoleSpec::Proxy(config) = loaded.settings.0.into_role() else {
            panic!("an agent")
        };
        Running { config: *config }
    }
}

#[derive(Clone)]
pub(super) struct Running {
    pub(super) config: ProxySpec,
}

impl Running {
    pub(super) fn reload(&mut self, new: Self) -> Reloaded {
        let (config, report) = self.config.apply_reload(new.config);
        self.config = config;
        report
    }

    fn destination(&self, host: &str, path: &str) -> Option<String> {
        let name = self.config.sites.lookup(host)?;
        let backend = name.for_path(path)?.backend(&name)?;
        Some(format!("{}/{}", backend.agents, backend.target))
    }
}

pub(super) fn site(name: &str, keys: &str) -> String {
    format!("[[site]]\nname = '{name}'\nagent = 'a1'\ntarget = 'service:web'\n{keys}\n")
}

#[test]
fn a_localhost_site_stays_on_loopback_unless_it_names_its_ingresses() {
    let files = Files::new();
    let (local, public) = (
        ingress("sites", "127.0.0.1:1", ""),
        ingress("sites", "0.0.0.0:2", "open = true"),
    );
    let both = local.clone() + &public;
    let not_open = local + &ingress("sites", "0.0.0.0:2", "");
    for (ingresses, name, keys, ports) in [
        (&both, "web.localhost", "", &[1][..]),
        (&both, "*.localhost", "", &[1]),
        (&both, "localhost", "", &[1]),
        (&both, "localhost.example.com", "open = true", &[1, 2]),
        (&both, "web.localhost", "ingresses = ['0.0.0.0:2']", &[2]),
        (&public, "web.localhost", "", &[2]),
        (&not_open, "web.localhost", "", &[1]),
        (&not_open, "a.test", "ingresses = ['127.0.0.1:1']", &[1]),
    ] {
        let config = files.proxy(&[ingresses.clone(), site(name, keys)]).config;
        let site = config.sites.iter().next().unwrap();
        let serving = config.ingresses.iter().filter(|it| it.serves(site));
        assert_eq!(
            Vec::from_iter(serving.map(|it| it.listen.port())),
            ports,
            "{name} {keys}"
        );
    }
    for (list, expected) in [
        ("['127.0.0.1:2']", "no ingress serves sites at 127.0.0.1:2"),
        ("[]", "is empty"),
    ] {
        let text = both.clone() + &site("a.test", &format!("ingresses = {list}"));
        let error = files.load("proxy", &text, &[]).err().unwrap().to_string();
        assert!(
            error.contains(&format!("site[0].ingresses: {expected}")),
            "{error}"
        );
    }
}

/// Returns a `sites` ingress that accepts every client unless `keys` have `auth`.
fn sites_at(listen: &str, keys: &str) -> String {
    let open = if keys.contains("auth") {
        ""
    } else {
        "open = true"
    };
    ingress("sites", listen, &format!("{open}\n{keys}"))
}

#[test]
fn a_site_must_choose_among_ingresses_that_differ_in_protection() {
    const OFFICE: &str = "allow_from = ['192.0.2.0/24']";
    const FRONT: &str = "trusted_proxies = ['127.0.0.1']";
    let files = Files::new();
    files.write("other.txt", "ann:fedcba9876543210");
    let other_tokens = TOKENS.replace("tokens.txt", "other.txt");
    let without_guests = format!("{OFFICE}\ndeny_from = ['192.0.2.128/25']");
    let public = ("0.0.0.0:2", "");
    for (first, second, difference) in [
        (
            ("0.0.0.0:1", TOKENS),
            public,
            "has auth.tokens_file, but 0.0.0.0:2 admits every client",
        ),
        (("0.0.0.0:1", LOGIN), public, "has auth.forward_auth, but"),
        (("0.0.0.0:1", OFFICE), public, "has allow_from, but"),
        (("127.0.0.1:1", ""), public, "admits only this host, but"),
        (
            ("127.0.0.1:1", FRONT),
            public,
            "admits the clients of a proxy in front, but",
        ),
        (
            ("100.64.0.1:1", ""),
            public,
            "admits the private network of 100.64.0.1, but",
        ),
        (
            ("[fd00::1]:1", ""),
            ("10.0.0.1:2", ""),
            "admits the private network of fd00::1, but",
        ),
        (
            ("127.0.0.1:1", ""),
            ("127.0.0.1:2", FRONT),
            "admits only this host, but",
        ),
        (
            ("0.0.0.0:1", TOKENS),
            ("0.0.0.0:2", &other_tokens),
            "has another auth.tokens_file than 0.0.0.0:2",
        ),
        (
            ("0.0.0.0:1", OFFICE),
            ("0.0.0.0:2", "allow_from = ['192.0.0.0/8']"),
            "has another allow_from",
        ),
        (
            ("0.0.0.0:1", &without_guests),
            ("0.0.0.0:2", OFFICE),
            "has another deny_from",
        ),
    ] {
        let ingresses = sites_at(first.0, first.1) + &sites_at(second.0, second.1);
        let load =
            |keys: &str| files.load("proxy", &(ingresses.clone() + &site("a.test", keys)), &[]);
        let errors = load("").unwrap_err().to_string();
        let choice = format!("ingresses = [\"{}\"]", first.0);
        for part in [
            "site[0].name: a.test/ ",
            &format!("{} {difference}", first.0),
            &choice,
        ] {
            assert!(errors.contains(part), "{part}: {errors}");
        }
        for keys in [&choice, "open = true", TOKENS] {
            load(keys).unwrap();
        }
    }
}

#[test]
fn ingresses_with_the_same_protection_share_a_site() {
    let files = Files::new();
    for (first, second) in [
        (("0.0.0.0:443", TLS), ("0.0.0.0:80", "")),
        (
            ("0.0.0.0:443", &*format!("{TLS}\n{TOKENS}")),
            ("0.0.0.0:80", "redirect = true"),
        ),
        (("192.0.2.1:80", ""), ("[2001:db8::1]:80", "")),
        (("10.0.0.1:80", ""), ("10.0.0.1:443", TLS)),
        (("127.0.0.1:80", ""), ("[::1]:80", "")),
        (("127.0.0.1:80", TOKENS), ("0.0.0.0:81", TOKENS)),
        (
            ("0.0.0.0:80", "deny_from = ['192.0.2.1']"),
            ("0.0.0.0:81", "allow_from = ['0.0.0.0/0']"),
        ),
        (
            ("0.0.0.0:80", "accept_proxy = ['10.0.0.1']"),
            ("0.0.0.0:81", ""),
        ),
    ] {
        files.proxy(&[
            sites_at(first.0, first.1),
            sites_at(second.0, second.1),
            site("a.test", ""),
        ]);
    }
}

#[test]
fn placeholders_cover_one_label() {
    let proxy = Files::new().proxy(&["site = [
        { name = '*.Share.Test.', agent = '{}', target = 'service:share' },
        { name = '*.apps.test', path = '/v1/', agent = 'web-*', target = 'service:app-{}' },
    ]"
    .into()]);
    for (host, expected) in [
        ("a1.share.test", Some("a1/service:share")),
        ("db.apps.test", Some("web-*/service:app-db")),
        ("example.com.share.test", None),
        ("*.share.test", None),
        ("a.b.apps.test", None),
    ] {
        assert_eq!(
            proxy.destination(host, "/v1").as_deref(),
            expected,
            "{host}"
        );
    }
    let shares = proxy
        .config
        .sites
        .iter()
        .filter(|site| site.is_for_shares());
    assert!(shares.map(|site| &site.label).eq(["*.share.test/"]));
}

#[test]
fn newer_keys_of_ingresses_are_reloaded() {
    let files = Files::new();
    let config = |kind, keys: &str| {
        files.proxy(&[
            ingress("sites", "127.0.0.1:1", ""),
            ingress(kind, "127.0.0.1:2", keys),
            ingress("http", "127.0.0.1:3", ""),
        ])
    };
    let tcp = "target = 'service:db'\nagent = 'a1'";
    for (kind, plain, key, extended) in [
        (
            "http",
            "",
            "trusted_proxies",
            "trusted_proxies = ['::1']".into(),
        ),
        ("socks5", "", "agent", "agent = 'a1'".into()),
        ("connect", "", "sticky", "sticky = true".into()),
        ("tcp", tcp, "agent", tcp.replace("a1", "a*")),
        ("tcp", tcp, "sticky", format!("{tcp}\nsticky = true")),
        (
            "tcp",
            tcp,
            "send_proxy",
            format!("{tcp}\nsend_proxy = 'v1'"),
        ),
        (
            "tcp",
            tcp,
            "accept_proxy",
            format!("{tcp}\naccept_proxy = '::1'"),
        ),
    ] {
        let mut proxy = config(kind, plain);
        for keys in [extended.as_str(), plain] {
            let report = proxy.reload(config(kind, keys));
            assert_eq!(report.changed, [format!("ingress[1].{key}")]);
            let all = &proxy.config.ingresses;
            assert!(all.iter().map(|it| it.listen.port()).eq([1, 2, 3]));
            assert_eq!(proxy.reload(config(kind, keys)), Reloaded::default());
        }
    }
}

#[test]
fn auth_moves_from_a_site_to_its_ingress_at_once() {
    let files = Files::new();
    let config = |of_ingress, of_site| {
        files.proxy(&[
            ingress("sites", "0.0.0.0:1", of_ingress),
            site("a.test", of_site),
        ])
    };
    let mut proxy = config("", TOKENS);
    files.write("tokens.txt", "ci:fedcba9876543210");
    assert_eq!(proxy.reload(config("", TOKENS)).changed, ["site"]);

    let report = proxy.reload(config(TOKENS, ""));
    assert_eq!(report.changed, ["ingress[0].auth", "site"]);
    assert!(report.needs_restart.is_empty());
    let all = &proxy.config.ingresses;
    assert!(matches!(all[0].auth, IngressAuth::Tokens(_)));
}

#[test]
fn a_login_service_is_reloaded_like_tokens() {
    let files = Files::new();
    let config = |keys| files.proxy(&[ingress("http", "127.0.0.1:1", keys)]);
    let auth = |proxy: &Running| proxy.config.ingresses.clone().remove(0).auth;
    let other = LOGIN.replace("4180", "4181");
    for (old, new) in [
        (LOGIN, other.as_str()),
        (LOGIN, TOKENS),
        (TOKENS, LOGIN),
        (LOGIN, ""),
        ("", LOGIN),
    ] {
        let mut proxy = config(old);
        assert_eq!(proxy.reload(config(new)).changed, ["ingress[0].auth"]);
        assert_eq!(auth(&proxy), auth(&config(new)));
    }
}

#[test]
fn only_a_login_page_shares_an_origin_without_a_warning() {
    let files = Files::new();
    for (auth, path, warns) in [
        (LOGIN, "/oauth2", false),
        (LOGIN, "/sso", false),
        (LOGIN, "/blog", true),
        (TOKENS, "/oauth2", true),
    ] {
        let page = site("a.test", &format!("path = '{path}'\nopen = true")).replace("web", "login");
        let tables = [
            ingress("sites", "127.0.0.1:1", ""),
            site("a.test", auth),
            page,
        ];
        let warnings = files.load("proxy", &tables.concat(), &[]).unwrap().warnings;
        assert_eq!(
            format!("{warnings:?}").contains("shares an origin"),
            warns,
            "{path}"
        );
    }
}

#[test]
fn redirect_changes_together_with_tls() {
    let files = Files::new();
    let config = |keys| files.proxy(&[ingress("sites", "0.0.0.0:1", keys)]);
    let mut proxy = config("redirect = true");
    let report = proxy.reload(config(TLS));
    assert_eq!(report.changed, ["ingress[0].tls", "ingress[0].redirect"]);
}

#[test]
fn each_site_can_have_a_file_up_to_the_limit() {
    let files = Files::new();
    fs::create_dir(files.0.path().join("conf.d")).unwrap();
    for n in 0..4096 {
        files.write(
            &format!("conf.d/{n}.toml"),
            &site(&format!("s{n}.test"), ""),
        );
    }
    let include = "include = 'conf.d'\n".to_owned();
    let loaded = files.load("proxy", &include, &[]).unwrap();
    assert_eq!(loaded.settings.0.sites.iter().count(), 4096);
    let errors = files
        .load("proxy", &(include + &site("*", "")), &[])
        .unwrap_err();
    assert!(
        errors.to_string().contains("site: has 4097 entries"),
        "{errors}"
    );
}

#[test]
fn flags_set_one_certificate_or_one_of_a_list() {
    let files = Files::new();
    let path = files.0.path().join("proxy.key");
    for (tls, key) in [
        ("tls = { cert = 'proxy.pem' }", "ingress[0].tls.key"),
        ("tls = [{ cert = 'proxy.pem' }]", "ingress[0].tls[0].key"),
    ] {
        let text = ingress("sites", "127.0.0.1:1", tls);
        let errors = files.load("proxy", &text, &[]).unwrap_err();
        assert_eq!(errors.iter().next().unwrap().key, key);
        files
            .load("proxy", &text, &[(key, path.to_str().unwrap())])
            .unwrap();
    }
}

#[test]
fn health_checks_are_validated_and_reloaded() {
    let files = Files::new();
    let text = "agent.proxies = 'p1:7443'\nservice = [{ name = 'web', address = '127.0.0.1:80' }]";
    let with = |check| {
        files
            .load("agent", text, &[("service[0].check", check)])
            .map(|loaded| loaded.settings.0)
    };
    let running = with("tcp").unwrap();
    assert_eq!(running.checks["web"], HealthCheck::Tcp);
    let mut report = Reloaded::default();
    let mut applied = with("/up?db=1").unwrap();
    running.reload_other_keys(&mut applied, &mut report);
    assert!(matches!(&applied.checks["web"], HealthCheck::Http(http) if http.path == "/up?db=1"));
    assert_eq!(report.changed, ["service"]);
    for invalid in ["", "healthz", "/a b", "/a\r\nHost: b", "/a#b"] {
        let errors = with(invalid).unwrap_err().to_string();
        assert!(errors.contains("is not a health check"), "{errors}");
    }
}
