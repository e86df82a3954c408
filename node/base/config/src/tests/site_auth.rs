//! `auth.sso` and `login_url`.

use mesh_proto::actor::Actor;

use super::sites::{Files, ingress, site};
use crate::Site;

const OPS: &str = "auth.sso = ['group:ops']";

fn login(name: &str, url: &str) -> String {
    format!(
        "[[site]]\nname = '{name}'\npath = '/.well-known/mesh'\nagent = 'signer'\ntarget = 'service:sso'\nlogin_url = '{url}'\n"
    )
}

#[test]
fn logins_that_could_fail_or_go_astray_are_rejected() {
    let (files, host) = (Files::new(), login("id.test", "https://id.test"));
    for (sites, expected) in [
        (site("a.test", OPS), "needs a host at which browsers log in"),
        (site("*", OPS) + &host, "give the site a host name"),
        (site("*.a.test", OPS) + &host, "sso_owns_wildcard"),
        (
            site("a.test", "auth.sso = ['ops']") + &host,
            "as in group:ops",
        ),
        (
            site("a.test", "auth.sso = ['user:bob']") + &host,
            "user:sso-alice",
        ),
        (
            site("a.test", "auth = { sso = [], users = true }") + &host,
            "another method",
        ),
        (
            site("a.test", &format!("{OPS}\nopen = true")) + &host,
            "contradicts auth",
        ),
        (site("a.test", "auth.sso_port = 1") + &host, "needs sso"),
        (login("b.test", "https://b.test") + &host, "is already set"),
        (
            login("id.test", "https://other.test"),
            "does not lead to this site",
        ),
        (login("id.test", "http://id.test"), "write https://"),
        (login("id.test", "https://id.test/path"), "without a path"),
        (host.clone() + OPS, "without sso"),
    ] {
        let text = ingress("sites", "127.0.0.1:1", "") + &sites;
        let error = files
            .load("proxy", &text, &[])
            .expect_err(&sites)
            .to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn an_entry_admits_only_people_with_single_sign_on() {
    let files = Files::new();
    for (entries, who, is_admitted) in [
        ("'group:ops'", "user:sso-bob,group:dev,group:ops,sso", true),
        ("'group:ops'", "user:sso-bob,group:dev,sso", false),
        ("'group:ops'", "user:sso-bob,group:ops", false),
        ("'user:sso-bob'", "user:sso-bob,sso", true),
        ("'user:sso-bob'", "user:sso-bobby,sso", false),
        ("'user:*'", "user:sso-bob,sso", true),
        ("'user:*'", "user:job-deploy,sso", false),
        ("", "user:sso-bob,group:ops,sso", false),
    ] {
        let proxy = files.proxy(&[
            ingress("sites", "127.0.0.1:1", ""),
            login("id.test", "https://id.test"),
            site("a.test", &format!("auth.sso = [{entries}]")),
        ]);
        let sso = proxy.config.sites.iter().find_map(Site::sso).unwrap();
        let entry = sso.entry_for(&Actor::from_list(who).unwrap());
        assert_eq!(entry.is_some(), is_admitted, "{entries} {who}");
    }
}
