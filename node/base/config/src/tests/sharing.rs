//! What a snapshot has, and what it can set at a follower.

use std::fs;
use std::sync::Arc;

use crate::snapshot::{SavedSnapshot, SharedFiles};
use crate::testing::{Files, ingress};
use crate::{AuthFiles, IngressAuth, ProxySpec, RoleSpec};

const SOURCE: &str = "include = 'shared'\nproxy.serve_config = 'shared'\n";
const FOLLOWER: &str = "proxy.follow = 'p1'\n";

fn load(files: &Files, text: &str) -> Result<ProxySpec, String> {
    files.write("denied", "");
    let denied = files.0.path().join("denied");
    let loaded = files.load(
        "proxy",
        &format!("proxy.state_dir = 'state'\n{text}"),
        &[("tls.deny", denied.to_str().unwrap())],
    );
    match loaded
        .map_err(|errors| errors.to_string())?
        .settings
        .0
        .into_role()
    {
        RoleSpec::Proxy(spec) => Ok(*spec),
        RoleSpec::Agent(_) => panic!("an agent"),
    }
}

fn with_shared() -> Files {
    let files = Files::new();
    fs::create_dir(files.0.path().join("shared")).unwrap();
    files.write("shared/web.tokens", "\u{feff}ann:0123456789abcdef\r\n");
    files
}

fn follow(own: &str, copy: &Arc<SharedFiles>) -> Result<ProxySpec, String> {
    // The files of the follower no longer exist when the snapshot arrives.
    let follower = load(&Files::new(), &format!("{FOLLOWER}{own}")).unwrap();
    follower
        .with_copy(copy, 0)
        .map_err(|errors| errors.to_string())
}

fn with_tokens(path: &str) -> String {
    ingress(
        "http",
        "127.0.0.1:1",
        &format!("auth.tokens_file = '{path}'"),
    )
}

#[test]
fn source_and_follower_name_what_cannot_travel() {
    let files = with_shared();
    let outside = files.0.path().join("tokens.txt");
    for (text, key) in [
        ("name = 'proxy'", "name"),
        ("tls.renew = 'other'", "tls"),
        ("proxy.allow = 'db:1'", "proxy.allow"),
        ("proxy.share_acme_keys = true", "proxy.share_acme_keys"),
        ("[admin]\nlisten = '127.0.0.1:2'", "admin"),
        ("metrics = { listen = '127.0.0.1:2' }", "metrics"),
        ("log.level = 'debug'", "log"),
        (&with_tokens("../tokens.txt"), "ingress[0].auth.tokens_file"),
        (
            &with_tokens(outside.to_str().unwrap()),
            "ingress[0].auth.tokens_file",
        ),
    ] {
        files.write("shared/a.toml", text);
        let sharing = load(&files, SOURCE).unwrap().sharing;
        assert_eq!(
            Vec::from_iter(sharing.obstacles.iter().map(|it| &it.key)),
            [key]
        );
        let copy = sharing.files.unwrap();
        assert_eq!(copy.texts.len(), 1);
        let error = follow("", &copy).unwrap_err();
        assert!(
            error.starts_with("(source)") && error.contains(key),
            "{error}"
        );
    }
}

#[test]
fn a_follower_names_the_keys_that_no_source_of_its_version_sends() {
    for (text, expected) in [
        ("include = '/etc'", "include: cannot be set"),
        ("[[site]]\nlater = 1", "site[0].later: unknown key"),
    ] {
        let copy = SharedFiles {
            configs: vec!["a.toml".into()],
            texts: [("a.toml".into(), text.into())].into(),
            ..SharedFiles::default()
        };
        let error = follow("", &copy.into()).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_follower_with_ipv6_adds_it_to_shared_ingresses() {
    let ipv6 = "quic.listen = '[::]:7443'\nquic.advertise = ['p2.test:7443']\n";
    let site = "[[site]]\nname = 'a.test'\nagent = 'a1'\ntarget = 'service:web'\n";
    let with_own = |listen| format!("{ipv6}{}", ingress("sites", listen, "open = true"));
    for (own, listen, keys, expected) in [
        (ipv6, "0.0.0.0:80", "", "[::]:80"),
        (ipv6, "0.0.0.0:80", "deny_from = '192.0.2.7'", "[::]:80"),
        (ipv6, "0.0.0.0:80", "deny_from = '0.0.0.0/0'", "0.0.0.0:80"),
        (
            ipv6,
            "0.0.0.0:80",
            "allow_from = '10.0.0.0/8'",
            "0.0.0.0:80",
        ),
        (
            ipv6,
            "0.0.0.0:80",
            &format!("{site}deny_from = '192.0.2.7'"),
            "[::]:80",
        ),
        (
            ipv6,
            "0.0.0.0:80",
            &format!("{site}deny_from = '0.0.0.0/0'"),
            "0.0.0.0:80",
        ),
        (
            ipv6,
            "0.0.0.0:80",
            &format!("{site}deny_from = ['0.0.0.0/0', '::/0']"),
            "[::]:80",
        ),
        (ipv6, "127.0.0.1:80", "", "127.0.0.1:80"),
        ("", "0.0.0.0:80", "", "0.0.0.0:80"),
        ("", "[::]:80", "", "[::]:80"),
        (
            &with_own("0.0.0.0:81"),
            "0.0.0.0:80",
            "",
            "0.0.0.0:81 [::]:80",
        ),
        (
            &with_own("[fd00::2]:80"),
            "0.0.0.0:80",
            "",
            "[fd00::2]:80 0.0.0.0:80",
        ),
    ] {
        let text = ingress("sites", listen, &format!("open = true\n{keys}"));
        let copy = SharedFiles {
            configs: vec!["a.toml".into()],
            texts: [("a.toml".into(), text)].into(),
            ..SharedFiles::default()
        };
        let ingresses = follow(own, &copy.into()).unwrap().base.ingresses;
        let bound: Vec<String> = ingresses
            .iter()
            .map(|ingress| ingress.bound_range().to_string())
            .collect();
        assert_eq!(bound.join(" "), expected, "{own} {keys}");
        assert_eq!(ingresses.last().unwrap().range().to_string(), listen);
    }
}

/// A follower that becomes the source must not lose IPv6.
#[test]
fn a_source_with_ipv6_adds_it_to_shared_ingresses() {
    let files = with_shared();
    files.write(
        "shared/a.toml",
        &ingress("sites", "0.0.0.0:80", "open = true"),
    );
    let own = ingress("sites", "0.0.0.0:81", "open = true");
    let text = format!("{SOURCE}quic.listen = '[::]:7443'\n{own}");
    let bound: Vec<String> = load(&files, &text)
        .unwrap()
        .base
        .ingresses
        .iter()
        .map(|ingress| ingress.bound_range().to_string())
        .collect();
    assert_eq!(bound, ["0.0.0.0:81", "[::]:80"]);
}

#[test]
fn a_follower_publishes_no_protected_site_of_a_snapshot() {
    let site = "[[site]]\nname = 'a.test'\nagent = 'a1'\ntarget = 'service:web'\n";
    let local = ingress("sites", "127.0.0.1:1", "");
    let public = ingress("sites", "0.0.0.0:2", "open = true");
    let office = ingress(
        "sites",
        "0.0.0.0:3",
        "open = true\nallow_from = ['192.0.2.0/24']",
    );
    let copy_with = |ingresses: &[&str]| {
        Arc::new(SharedFiles {
            configs: vec!["a.toml".into()],
            texts: [("a.toml".into(), ingresses.concat() + site)].into(),
            ..SharedFiles::default()
        })
    };
    for (copy, expected) in [
        (copy_with(&[&public, &local]), &[1][..]),
        (copy_with(&[&local, &office]), &[]),
    ] {
        let files = Files::new();
        let saved = SavedSnapshot {
            copy: Some(copy.clone()),
            ..SavedSnapshot::default()
        };
        fs::create_dir(files.0.path().join("state")).unwrap();
        files.write(
            "state/snapshot.json",
            &serde_json::to_string(&saved).unwrap(),
        );
        for spec in [follow("", &copy).unwrap(), load(&files, FOLLOWER).unwrap()] {
            let ports: Vec<u16> = spec
                .entrances()
                .map(|entrance| entrance.ingress.listen.port())
                .collect();
            assert_eq!(ports, expected);
        }
    }
    let error = follow(&public, &copy_with(&[&local])).unwrap_err();
    assert!(
        error.contains("differ in protection") && error.contains("at the source"),
        "{error}"
    );
}

#[test]
fn a_follower_applies_a_copy_with_placeholders_without_those_tokens() {
    let site = "[[site]]\nname = 'a.test'\nagent = 'a1'\ntarget = 'service:web'\nrequest_headers.X-Key = '${KEY}'";
    let tokens = "ann:0123456789abcdef\nci:${MESH_DEPLOY_TOKEN}\n";
    let copy = Arc::new(SharedFiles {
        configs: vec!["a.toml".into()],
        texts: [
            ("a.toml".into(), with_tokens("web.tokens") + site),
            ("web.tokens".into(), tokens.into()),
        ]
        .into(),
        ..SharedFiles::default()
    });
    let received = follow("", &copy).unwrap();
    let warnings = received.sharing.tolerated.join("\n");
    for part in [
        "X-Key: has a placeholder",
        "web.tokens:2: ",
        "at the source",
    ] {
        assert!(warnings.contains(part), "{warnings}");
    }

    let files = Files::new();
    fs::create_dir(files.0.path().join("state")).unwrap();
    let saved = SavedSnapshot {
        copy: Some(copy),
        ..SavedSnapshot::default()
    };
    files.write(
        "state/snapshot.json",
        &serde_json::to_string(&saved).unwrap(),
    );
    for follower in [received, load(&files, FOLLOWER).unwrap()] {
        let tokens = follower.ingresses[0].auth.tokens().unwrap();
        assert!(tokens.matches(b"0123456789abcdef").is_some());
        assert!(tokens.matches(b"${MESH_DEPLOY_TOKEN}").is_none());
    }
}

#[test]
fn only_the_files_that_shared_ones_name_travel() {
    let files = with_shared();
    files.write("shared/admin.tokens", "root:0123456789abcdef");
    let source = format!(
        "{SOURCE}admin = {{ listen = '127.0.0.1:2', auth.tokens_file = 'shared/admin.tokens' }}"
    );
    let absolute = files.0.path().join("shared/web.tokens");
    for path in ["web.tokens", "./web.tokens", absolute.to_str().unwrap()] {
        files.write("shared/a.toml", &with_tokens(path));
        let source = load(&files, &source).unwrap();
        let copy = source.sharing.files.clone().unwrap();
        assert_eq!(Vec::from_iter(copy.texts.keys()), ["a.toml", "web.tokens"]);
        let own = ingress("http", "127.0.0.1:3", "auth.tokens_file = 'tokens.txt'");
        assert_eq!(
            follow(&own, &copy).unwrap().base.ingresses[1],
            source.ingresses[0]
        );
    }
}

#[test]
fn the_stricter_default_applies() {
    let files = with_shared();
    let keys = |value| format!("proxy.dial_needs_grant = {value}");
    for (source, follower) in [(false, false), (false, true), (true, false)] {
        files.write("shared/a.toml", &keys(source));
        let spec = follow(
            &keys(follower),
            &load(&files, SOURCE).unwrap().sharing.files.unwrap(),
        )
        .unwrap();
        assert_eq!(spec.dial_needs_grant, source || follower);
    }
}

#[test]
fn a_removed_client_ca_travels_without_a_valid_config() {
    let files = with_shared();
    let [kept, removed, added] =
        [(); 3].map(|()| fs::read_to_string(Files::new().0.path().join("ca.pem")).unwrap());
    for name in ["proxy.pem", "proxy.key"] {
        fs::copy(
            files.0.path().join(name),
            files.0.path().join("shared").join(name),
        )
        .unwrap();
    }
    let keys = format!("{}\nauth.client_ca = 'clients.pem'", crate::testing::TLS);
    files.write("shared/a.toml", &ingress("http", "127.0.0.1:1", &keys));
    files.write("shared/clients.pem", &format!("{removed}{kept}"));
    let mut source = load(&files, &format!("{SOURCE}proxy.share_acme_keys = true")).unwrap();
    for (text, count) in [(format!("{kept}{added}"), 1), (String::new(), 0)] {
        files.write("shared/clients.pem", &text);
        source.limit_auth(&AuthFiles::read(
            source.auth_files(),
            files.load("proxy", "typo", &[]).as_ref().err(),
            &[],
        ));
        let auth = follow("", source.sharing.files.as_ref().unwrap())
            .unwrap()
            .base
            .ingresses
            .remove(0)
            .auth;
        assert!(matches!(&auth, IngressAuth::ClientCa(list) if list.certificates().len() == count));
        assert_eq!(auth, source.ingresses[0].auth);
    }
}

#[test]
fn keys_that_cannot_work_are_errors() {
    let files = with_shared();
    for (text, expected) in [
        (
            "proxy.serve_config = 'shared'",
            "is not a directory of included files",
        ),
        (
            "include = 'shared'\nproxy.serve_config = '.'",
            "keep the main config outside",
        ),
        ("proxy.follow = 'proxy'", "names this proxy itself"),
        (&format!("{SOURCE}{FOLLOWER}"), "proxy.serve_config is too"),
    ] {
        let error = load(&files, text).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
    let error = files.load("proxy", FOLLOWER, &[]).unwrap_err().to_string();
    assert!(error.contains("needs proxy.state_dir"), "{error}");
}

#[test]
fn an_account_binding_travels_in_each_form_of_base64() {
    let files = with_shared();
    let tls = "tls = { acme = 'letsencrypt', eab_kid = 'k1', eab_key_file = 'eab.key' }";
    files.write("shared/a.toml", &ingress("sites", "127.0.0.1:1", tls));
    for text in ["-_8", "-_8=\n", "+/8=\r\n", "-_9"] {
        files.write("shared/eab.key", text);
        let copy = load(&files, SOURCE).unwrap().sharing.files.unwrap();
        let ingress = follow("proxy.share_acme_keys = true", &copy)
            .unwrap()
            .base
            .ingresses
            .remove(0);
        assert_eq!(ingress.acme.unwrap().binding.unwrap().key, [0xfb, 0xff]);
    }
}
