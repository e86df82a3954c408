//! `quic.websocket_listen`, `quic.http_proxy`, and the variables that name an HTTP proxy.

use node::config::{ConfigErrors, HttpProxy, Loaded, Sources, WebSocketListen, load};

use crate::config::{Files, PROXY, file, pairs};

/// `me:p@ss` as Basic authentication.
const AUTHORIZATION: &str = "Basic bWU6cEBzcw==";

fn load_with(files: &Files, quic: &str, env: &[(&str, &str)]) -> Result<Loaded, ConfigErrors> {
    let path = files.write("node.toml", &format!("{PROXY}[quic]\n{quic}"));
    load(&Sources {
        env: pairs(env),
        ..file(path)
    })
}

fn http_proxy(loaded: &Loaded) -> Option<HttpProxy> {
    loaded.clone().into_settings().0.transport.http_proxy
}

#[test]
fn first_source_of_an_http_proxy_applies() {
    let files = Files::new();
    let all = ("all_proxy", "http://all");
    for (quic, env, expected) in [
        ("", [("HTTP_PROXY", "http://a:1"), ("NO_PROXY", "")], None),
        (
            "",
            [all, ("HTTPS_PROXY", "http://a:1/")],
            Some(("HTTPS_PROXY", "a:1")),
        ),
        (
            "",
            [all, ("https_proxy", "[::1]:3128")],
            Some(("https_proxy", "[::1]:3128")),
        ),
        (
            "",
            [all, ("HTTPS_PROXY", "")],
            Some(("all_proxy", "all:80")),
        ),
        (
            "http_proxy = 'off'",
            [all, ("HTTPS_PROXY", "socks5://a:1")],
            None,
        ),
        (
            "http_proxy = 'http://b:2'",
            [all, ("NO_PROXY", "*")],
            Some(("quic.http_proxy", "b:2")),
        ),
    ] {
        let loaded = load_with(&files, quic, &env).unwrap();
        let proxy = http_proxy(&loaded);
        assert_eq!(
            proxy.as_ref().map(|it| (it.origin(), it.address())),
            expected,
            "{quic} {env:?}"
        );
        assert!(proxy.is_none_or(|it| it.applies_to("p1:7443") && it.authorization().is_none()));
        assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);
    }
}

#[test]
fn unusable_variables_are_warnings() {
    let files = Files::new();
    for (url, why) in [
        ("https://me:secret@a:1", "only http:// is supported"),
        ("socks5://a:1", "only http:// is supported"),
        (
            "http://me:secret",
            "expected http://[user:password@]host:port",
        ),
    ] {
        let loaded = load_with(&files, "", &[("HTTPS_PROXY", url)]).unwrap();
        assert_eq!(loaded.warnings, [format!("HTTPS_PROXY is ignored: {why}")]);
        assert_eq!(http_proxy(&loaded), None);
    }
}

#[test]
fn no_proxy_lists_exceptions() {
    let files = Files::new();
    let list = "example.com, 10.0.0.0/8,::1";
    for (list, address, applies) in [
        (list, "p1.example.com:7443", false),
        (list, "myexample.com:7443", true),
        (list, "10.1.2.3:7443", false),
        (list, "192.0.2.1:7443", true),
        (list, "[::1]:7443", false),
        ("*", "192.0.2.1:7443", false),
        (".example.com", "example.com:7443", false),
        ("*.Example.com", "a.p1.example.com:7443", false),
        ("*.example.com", "EXAMPLE.com:7443", true),
        ("*.example.com", "myexample.com:7443", true),
        ("*example.com", "myexample.com:7443", true),
        ("*.example.com:7443", "p1.example.com:7443", false),
        ("*.example.com:443", "p1.example.com:7443", true),
        ("a:1, example.com:7443", "example.com:7443", false),
        ("example.com:7443", "p1.example.com:7443", false),
        ("example.com:443", "example.com:7443", true),
        ("example.com:https", "example.com:443", true),
        ("192.0.2.1:7443", "192.0.2.1:7443", false),
        ("192.0.2.1:443", "192.0.2.1:7443", true),
        ("[2001:db8::1]:7443", "[2001:db8::1]:7443", false),
        ("[2001:db8::1]:443", "[2001:db8::1]:7443", true),
        ("[2001:db8::1]", "[2001:db8::1]:7443", false),
        ("2001:db8::1:7443", "[2001:db8::1]:7443", true),
        ("2001:db8::/32", "[2001:db8::1]:7443", false),
        (":7443,*:7443,*.,[],,", "example.com:7443", true),
    ] {
        let loaded = load_with(&files, "", &[("HTTPS_PROXY", "a:1"), ("no_proxy", list)]).unwrap();
        assert_eq!(
            http_proxy(&loaded).unwrap().applies_to(address),
            applies,
            "{address} with {list}"
        );
    }
}

#[test]
fn passwords_are_sent_but_not_shown() {
    let files = Files::new();
    let path = files.write("password", "p@ss\r\n");
    let with_file = format!("http://me@a:1?password_file={}", path.display());
    for (quic, url, origin) in [
        ("", "http://me:***@env:1", "# HTTPS_PROXY"),
        (
            "http_proxy = 'http://me:p@ss@a:1'",
            "http://me:***@a:1",
            "node.toml:7",
        ),
        (
            "http_proxy = 'http://me@a:1?password_file=password'",
            &with_file,
            "node.toml:7",
        ),
    ] {
        let loaded = load_with(&files, quic, &[("HTTPS_PROXY", "http://me:p%40ss@env:1")]).unwrap();
        assert_eq!(
            http_proxy(&loaded).unwrap().authorization().unwrap(),
            AUTHORIZATION
        );
        assert_eq!(loaded.files.contains(&path), url == with_file);
        let shown = loaded.to_annotated_toml().unwrap();
        assert!(
            shown
                .lines()
                .any(|line| line.contains(url) && line.ends_with(origin)),
            "{shown}"
        );
        let all = format!("{shown} {} {loaded:?}", loaded.to_json().unwrap());
        for secret in ["p@ss", "p%40ss", AUTHORIZATION] {
            assert!(!all.contains(secret), "{all}");
        }
    }
}

#[test]
fn invalid_http_proxies_are_errors() {
    let files = Files::new();
    files.write("empty", "\n");
    for (url, expected) in [
        ("me:s3cret@a:1", "is not the URL"),
        ("http://a:1/proxy.pac", "is not the URL"),
        ("http://a:1?password=s3cret", "is not the URL"),
        (
            "http://me:s3cret@a:1?password_file=empty",
            "without a password",
        ),
        ("http://me@a:1?password_file=empty", "exactly one line"),
        ("http://me@a:1?password_file=absent", "does not exist"),
    ] {
        let error = load_with(&files, &format!("http_proxy = '{url}'"), &[])
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(expected) && !error.contains("s3cret"),
            "{error}"
        );
    }
}

#[test]
fn only_a_written_listener_can_conflict() {
    let files = Files::new();
    let http = "[[ingress]]\nkind = 'http'";
    let tcp = "[[ingress]]\nkind = 'tcp'\nagent = 'a1'\ntarget = 'db:1'";
    let mutual = format!(
        "{http}\ntls = {{ cert = 'a1.pem', key = 'a1.key' }}\nauth = {{ client_ca = 'ca.pem' }}"
    );
    let same = "127.0.0.1:443";
    for (address, other, expected) in [
        (same, http, None),
        ("127.0.0.1:444", tcp, None),
        ("0.0.0.0:443", http, Some("write the same address")),
        (same, &mutual, Some("requires client certificates")),
        (same, tcp, Some("is taken by ingress[0].listen")),
        (same, "[metrics]", Some("is taken by metrics.listen")),
        (same, "[admin]", Some("is taken by admin.listen")),
    ] {
        let listener = |key: &str| {
            let text = format!("{key} = '{address}'\n{other}\nlisten = '{same}'");
            load_with(&files, &text, &[])
                .map(|loaded| loaded.into_settings().transport().websocket_listen)
        };
        assert_eq!(listener("listen"), Ok(WebSocketListen::SameAsQuic));
        let written = listener("websocket_listen");
        match expected {
            None => assert_eq!(
                written,
                Ok(WebSocketListen::Address(address.parse().unwrap()))
            ),
            Some(text) => assert!(written.unwrap_err().to_string().contains(text), "{other}"),
        }
    }
}
