//! Sites with `redirect_to`, and the HTTPS ingress of an ingress with `redirect`.

use super::sites::{Files, TLS, TOKENS, ingress, site};
use crate::{ReloadPlan, https_ingresses};

const TRUSTED: &str = "trusted_proxies = ['192.0.2.0/24']";

fn redirect(name: &str, url: &str, keys: &str) -> String {
    format!("[[site]]\nname = '{name}'\nredirect_to = '{url}'\n{keys}\n")
}

fn local() -> String {
    ingress("sites", "127.0.0.1:8126", "")
}

/// Returns the errors of a proxy with these sites.
fn errors(files: &Files, sites: &str) -> String {
    let loaded = files.load("proxy", &(local() + sites), &[]);
    loaded.err().map(|it| it.to_string()).unwrap_or_default()
}

#[test]
fn a_redirect_keeps_path_and_query_on_its_host() {
    let files = Files::new();
    #[rustfmt::skip]
    let cases = [
        ("/", "https://B.test.:443", "/a%2f?b=//c", "https://b.test/a%2f?b=//c"),
        ("/", "https://b.test/", "//c.test", "https://b.test//c.test"),
        ("/", "https://b.test", "/\\c.test", "https://b.test/\\c.test"),
        ("/", "https://b.test", "@c.test", "https://b.test/"),
        ("/", "https://b.test", "*", "https://b.test/"),
        ("/", "https://b.test", "?a", "https://b.test/?a"),
        ("/", "http://[::1]:81/new/", "/a", "http://[::1]:81/new/a"),
        ("/old", "https://b.test", "/old/a", "https://b.test/old/a"),
        ("/old", "https://b.test/", "/old/a", "https://b.test/a"),
        ("/old", "https://b.test/", "/old?a", "https://b.test/?a"),
        ("/old", "https://b.test/new", "/old", "https://b.test/new"),
        ("/old", "https://b.test/new/", "/old", "https://b.test/new/"),
    ];
    for (path, url, requested, location) in cases {
        let text = redirect("*.test", url, &format!("path = '{path}'"));
        let config = files.proxy(&[local(), text]).config;
        let site = config.sites.iter().next().unwrap();
        assert_eq!(site.location("a.test", requested).unwrap(), location);
        assert_eq!(site.backend(&config.sites.lookup("a.test").unwrap()), None);
        let is_own_host = location.contains("b.test");
        assert_eq!(site.location("b.test", requested).is_none(), is_own_host);
    }
}

#[test]
fn invalid_redirects_are_rejected() {
    let files = Files::new();
    for url in [
        "b.test",
        "//b.test",
        "ftp://b.test",
        "https://",
        "https://{}.test",
        "https://*.test",
        "https://b.test@b.test:443",
        "https://b.test:99999",
        "https://b.test\\c",
        "https://b.test/{uri}",
        "https://b.test/?a",
    ] {
        let errors = errors(&files, &redirect("a.test", url, ""));
        assert!(errors.contains("is not a URL"), "{url}: {errors}");
    }
    for line in [
        "agent = 'a1'",
        "target = 'service:web'",
        "scheme = 'passthrough'",
        "http_target = 'service:web'",
        "target_path = '/a'",
        "sticky = true",
        "open = false",
        TOKENS,
    ] {
        let errors = errors(&files, &redirect("a.test", "https://b.test", line));
        let key = line.split(' ').next().unwrap();
        let expected = format!("site[0].{key}: cannot be used with redirect_to");
        assert!(errors.contains(&expected), "{errors}");
    }
}

#[test]
fn loops_of_redirects_are_rejected() {
    let files = Files::new();
    let back = redirect("b.test", "https://a.test", "");
    let below = site("a.test", "path = '/app'");
    for (url, other, expected) in [
        ("https://a.test", "", "leads back to this site"),
        ("http://A.test:8126/app", "", "leads back to this site"),
        ("https://b.test", back.as_str(), "through b.test/"),
        ("https://a.test/app", below.as_str(), ""),
        ("https://a.test:8443", "", ""),
    ] {
        let errors = errors(&files, &(redirect("a.test", url, "") + other));
        let is_expected = errors.contains(expected) && errors.is_empty() == expected.is_empty();
        assert!(is_expected, "{url}: {errors}");
    }
}

#[test]
fn grants_do_not_affect_a_redirect() {
    let files = Files::new();
    let old = local() + &site("a.test", "") + &redirect("www.test", "https://a.test", "");
    let new = format!("{old}[[grant]]\nwho = ['ingress:127.0.0.1:9']\nmay = ['dial']\n");
    let [old, new] = [old, new].map(|text| files.load("proxy", &text, &[]).unwrap().settings);
    let plan = ReloadPlan::new(old, new).to_string();
    let is_expected = plan.contains("site a.test/") && !plan.contains("www.test");
    assert!(is_expected, "{plan}");
}

#[test]
fn the_https_ingress_is_the_one_that_the_redirect_reaches() {
    let files = Files::new();
    #[rustfmt::skip]
    let cases: [(&str, &[&str], Option<usize>); 10] = [
        ("0.0.0.0:80", &["0.0.0.0:8443", "0.0.0.0:443"], Some(2)),
        ("192.0.2.1:80", &["192.0.2.2:443", "192.0.2.1:443"], Some(2)),
        ("192.0.2.1:80", &["0.0.0.0:443"], Some(1)),
        ("0.0.0.0:80", &["[::]:443"], Some(1)),
        ("0.0.0.0:8080", &["127.0.0.1:8126", "0.0.0.0:8443"], Some(2)),
        ("0.0.0.0:80", &["0.0.0.0:8443"], None),
        ("0.0.0.0:80", &["127.0.0.1:443"], None),
        ("0.0.0.0:80", &["10.0.0.1:443"], None),
        ("[::]:80", &["0.0.0.0:443"], None),
        ("0.0.0.0:8080", &["0.0.0.0:8443", "0.0.0.0:9443"], None),
    ];
    for (plain, others, expected) in cases {
        let keys = format!("redirect = true\n{TRUSTED}");
        let mut tables = vec![ingress("sites", plain, &keys)];
        tables.extend(others.iter().map(|listen| ingress("sites", listen, TLS)));
        let pairs = https_ingresses(&files.proxy(&tables).config.ingresses);
        let expected = Vec::from_iter(expected.map(|https| (0, https)));
        assert_eq!(pairs, expected, "{plain} {others:?}");
    }
}
