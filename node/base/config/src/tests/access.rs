//! Which differences between the configs of two proxies are reported.

use std::fs;

use super::sites::{Files, LOGIN, TLS, TOKENS, ingress, site};
use crate::{AccessRules, AccessSummary, TokenTable};

const OTHER_TOKENS: &str = "auth = { tokens_file = 'other.txt' }";

fn rules(files: &Files, text: &str) -> AccessRules {
    let strict = "proxy.dial_needs_grant = true\n".to_owned();
    let sites = ingress("sites", "0.0.0.0:443", &format!("open = true\n{TLS}"));
    AccessRules::of(&files.proxy(&[strict, text.to_owned(), sites]).config)
}

fn joined(one: &AccessSummary, other: &AccessSummary) -> String {
    assert_eq!(one.differences(other), other.differences(one));
    Vec::from_iter(one.differences(other)).join("; ")
}

fn differences(files: &Files, one: &str, other: &str) -> String {
    let [one, other] = [one, other].map(|text| rules(files, text).summary(&[]));
    joined(&one, &other)
}

fn grant(who: &str) -> String {
    format!(
        "[[grant]]\nwho = ['{who}']\nmay = ['dial']\nagents = ['a1']\ntargets = ['service:web']\n"
    )
}

fn port(listen: &str) -> String {
    ingress(
        "tcp",
        listen,
        "open = true\nagent = 'a1'\ntarget = 'service:web'",
    ) + &grant(&format!("ingress:{listen}"))
}

#[test]
fn other_access_is_named_and_other_spelling_is_not() {
    let files = Files::new();
    let (public, protected, none) = (site("a.test", ""), site("a.test", TOKENS), String::new());
    let set = |members| format!("sets.user.ops = [{members}]\n{}", grant("@ops"));
    let (bob, eve, wildcard) = (grant("user:bob"), grant("user:eve"), site("*.test", ""));
    let unprotected = "the site a.test/; the tokens of the site a.test/";
    for (one, other, expected) in [
        (&protected, &wildcard, unprotected),
        (&(grant("token:ci") + &protected), &grant("token:ci"), ""),
        (
            &site("a.test", LOGIN),
            &site("a.test", &LOGIN.replace("4180", "4181")),
            "",
        ),
        (
            &site("a.test", LOGIN),
            &site(
                "a.test",
                &LOGIN.replace("/auth", "/auth?allowed_groups=ops"),
            ),
            "the login service of the site a.test/",
        ),
        (&bob, &none, "the grants of user:bob"),
        (&bob, &bob.replace("a1", "a2"), "the grants of user:bob"),
        (&(eve + &bob), &grant("user:bob', 'user:eve"), ""),
        (&set("'bob', 'eve'"), &set("'bob'"), "the set @ops"),
        (
            &"proxy.read_needs_grant = true\n".to_owned(),
            &none,
            "the rights without a grant",
        ),
        (&public, &protected, unprotected),
        (&(protected.clone() + &wildcard), &wildcard, unprotected),
        (
            &public,
            &site("a.test", "allow_from = ['10.0.0.0/8']"),
            "the site a.test/",
        ),
        (
            &public,
            &site("a.test", "deny_from = ['10.0.0.0/8']"),
            "the site a.test/",
        ),
        (&public, &site("a.test", "deny_from = []"), ""),
        (&public, &site("a.test", "response_timeout = '5s'"), ""),
        (
            &public,
            &(site("a.test", "path = '/x'") + &public),
            "the site a.test/x",
        ),
        (
            &protected,
            &(grant("token:ci") + &protected),
            "the grants of token:ci for service:web of a1",
        ),
        (&port("192.0.2.1:22"), &port("192.0.2.2:23"), ""),
    ] {
        assert_eq!(differences(&files, one, other), expected, "{one}\n{other}");
    }
}

#[test]
fn an_entrance_of_one_proxy_differs_only_if_the_other_has_had_it() {
    let files = Files::new();
    for (text, expected) in [
        (
            site("a.test", TOKENS) + &grant("token:a-*"),
            "the site a.test/",
        ),
        (port("0.0.0.0:22"), "the tcp ingress to service:web of a1"),
        (
            ingress("http", "127.0.0.1:1", TOKENS),
            "the local http ingress",
        ),
    ] {
        assert_eq!(differences(&files, &text, ""), "");
        let with = rules(&files, &text);
        let had = Vec::from_iter(with.entrances().into_iter().map(str::to_owned));
        let found = joined(&with.summary(&had), &rules(&files, "").summary(&had));
        assert!(found.split("; ").any(|it| it == expected), "{found}");
    }
}

#[test]
fn tokens_and_authorities_are_compared_by_their_content() {
    let files = Files::new();
    let config = |auth| site("a.test", auth) + &ingress("http", "0.0.0.0:1", auth);
    let both = "the tokens of the http ingress; the tokens of the site a.test/";
    for (tokens, expected) in [
        ("# copied\r\nci : 0123456789abcdef\r\n", ""),
        ("", both),
        ("ci:fedcba9876543210", both),
        ("cd:0123456789abcdef", both),
    ] {
        files.write("other.txt", tokens);
        assert_eq!(
            differences(&files, &config(TOKENS), &config(OTHER_TOKENS)),
            expected
        );
    }
    let [a, b] =
        [&files, &Files::new()].map(|it| fs::read_to_string(it.0.path().join("ca.pem")).unwrap());
    files.write("ab.pem", &format!("{a}{b}"));
    files.write("ba.pem", &format!("{b}{a}"));
    let [a, ab, ba] = ["ca", "ab", "ba"]
        .map(|it| site("a.test", &format!("auth = {{ client_ca = '{it}.pem' }}")));
    assert_eq!(differences(&files, &ab, &ba), "");
    assert_eq!(
        differences(&files, &ab, &a),
        "the client CAs of the site a.test/"
    );
}

#[test]
fn a_digest_cannot_confirm_a_guessed_token() {
    let lines = |text| Vec::from_iter(TokenTable::from_text(text).unwrap().compared_lines());
    assert_eq!(lines("ci:0123456789abcdef"), ["ci 5dbd"]);
    assert_eq!(lines("ci:0000000000066165"), ["ci 5dbd"]);
}

/// Proxies of different versions must derive the same text.
#[test]
fn the_summary_is_pinned() {
    let text = site("a.test", TOKENS) + &grant("user:bob");
    assert_eq!(
        rules(&Files::new(), &text)
            .summary(&["b.test".to_owned()])
            .0,
        "rule\tthe grants of user:bob\tbd20ebf1c40884cdeae3ec03\t\t\t\t\n\
         rule\tthe rights without a grant\t3316348dbadfb7b11c7c2ea2\t\t\t\t\n\
         rule\tthe site a.test/\t7c2dc6bc178bbabb6a554210\tservice:web of a1\t\ta.test\ta.test\n\
         rule\tthe tokens of the site a.test/\t786ba5054eca9840d52c7297\tservice:web of a1\t\ta.test\ta.test\n\
         had\tb.test\n"
    );
}
