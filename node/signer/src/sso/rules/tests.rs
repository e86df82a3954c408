use mesh_config::GroupRule;
use serde_json::json;

use super::*;

fn claims(value: &Value) -> Claims {
    value.as_object().unwrap().clone()
}

fn keys(rules: &[(&str, &str, &str)]) -> SsoKeys {
    let rule = |(name, claim, value): &(&str, &str, &str)| GroupRule {
        name: name.parse().unwrap(),
        claims: [((*claim).to_owned(), (*value).to_owned())].into(),
    };
    SsoKeys {
        domain: "example.com".parse().ok(),
        group: rules.iter().map(rule).collect(),
        ..SsoKeys::default()
    }
}

#[test]
fn addresses_become_names() {
    let domain = "example.com".parse().ok();
    let name = |account: &str| user_name(account, domain.as_ref(), &[]).map(String::from);
    assert_eq!(name("Ann.Lee@Example.COM").unwrap(), "sso-ann-lee");
    // Grants and deny lists contain such names, so the hash must not change.
    assert_eq!(
        name("ann-lee@example.com").unwrap(),
        "sso-ann-lee--dioptu5lx5cqmyod"
    );
    assert_ne!(name("\u{212a}im@example.com"), name("kim@example.com"));
    let long = |end| name(&format!("{}{end}@example.com", "a".repeat(59))).unwrap();
    assert_eq!((long("").len(), long("b").len()), (63, 63));
    assert_ne!(long("b"), long("c"));
    for other in [
        "ann",
        "@example.com",
        "ann@example.org",
        "ann@sub.example.com",
        "ann@example.com@example.org",
    ] {
        assert!(name(other).unwrap_err().contains("sso.domain"), "{other}");
    }
}

#[test]
fn no_two_accounts_get_one_name() {
    let mut accounts = vec![String::new()];
    let mut names = std::collections::HashSet::new();
    for _ in 0..5 {
        let longer = |start: &String| ["a", "A", ".", "-", "é"].map(|end| format!("{start}{end}"));
        accounts = accounts.iter().flat_map(longer).collect();
        for account in &accounts {
            assert!(
                names.insert(user_name(account, None, &[]).unwrap()),
                "{account}"
            );
        }
    }
}

#[test]
fn rules_match_values_lists_and_nested_claims() {
    let claims = claims(&json!({
        "groups": ["a", "b"], "id": 4711, "admin": true, "none": null, "email": "Ann@example.com",
        "kubernetes.io": { "serviceaccount": { "name": "ci" } }, "https://example.com/roles": ["r"],
    }));
    for (name, value, expected) in [
        ("groups", "b", true),
        ("groups", "B", false),
        ("groups", "a,b", false),
        ("id", "4711", true),
        ("id", "471", false),
        ("admin", "true", true),
        ("none", "null", false),
        ("email", "ann@example.com", true),
        ("kubernetes.io.serviceaccount.name", "ci", true),
        ("kubernetes.io.serviceaccount", "ci", false),
        ("https://example.com/roles", "r", true),
    ] {
        assert_eq!(has(&claims, name, value), expected, "{name} {value}");
    }
}

#[test]
fn a_person_needs_a_verified_address_and_a_group() {
    let keys = keys(&[
        ("ops", "groups", "a"),
        ("dev", "groups", "b"),
        ("ops", "groups", "b"),
    ]);
    let ann = |more: Value| {
        let mut all = claims(&json!({ "email": "ann@example.com", "email_verified": true }));
        all.extend(claims(&more));
        person(&keys, &all).map(|(name, groups)| format!("{name} {groups:?}"))
    };
    let found = ann(json!({ "groups": ["b", "a", "c"] })).unwrap();
    assert_eq!(found, r#"sso-ann ["dev", "ops"]"#);
    for (more, error) in [
        (json!({}), "the claim groups is missing"),
        (json!({ "groups": ["c"] }), r#"groups, which is ["c"]"#),
        (
            json!({ "_claim_names": { "groups": "src1" } }),
            "too many groups",
        ),
        (
            json!({ "groups": "a", "email_verified": false }),
            "not verified",
        ),
        (
            json!({ "groups": "a", "email": 1 }),
            "the claim email is missing",
        ),
    ] {
        let text = ann(more).unwrap_err();
        assert!(text.contains(error), "{text}");
    }
}

#[test]
fn long_claims_leave_room_for_missing_ones_and_the_contact() {
    let keys = keys(&[("a", "groups", "a"), ("b", "hd", "b"), ("c", "roles", "c")]);
    let many = vec!["0".repeat(36); 200];
    let ann = json!({ "email": "ann@example.com", "email_verified": true, "groups": many, "roles": many });
    let text = person(&keys, &claims(&ann)).unwrap_err();
    assert!(text.contains("the claim hd is missing") && text.len() < 700);
}

#[test]
fn an_unverified_address_matches_no_rule() {
    let mut keys = keys(&[("ops", "email", "ann@example.com")]);
    (keys.name_claim, keys.domain) = ("sub".into(), None);
    let eve = claims(&json!({ "sub": "eve", "email": "ann@example.com" }));
    assert!(is_incomplete(&keys, &eve) && person(&keys, &eve).is_err());
    keys.trust_email = true;
    assert!(!is_incomplete(&keys, &eve) && person(&keys, &eve).is_ok());
}

#[test]
fn google_verifies_only_the_addresses_that_it_manages() {
    let mut keys = keys(&[
        ("ops", "email", "ann@example.com"),
        ("ops", "email", "ann@gmail.com"),
    ]);
    keys.other_domains = vec!["gmail.com".parse().unwrap()];
    for (issuer, email, workspace, is_accepted) in [
        (GOOGLE, "ann@example.com", Some("example.com"), true),
        (GOOGLE, "ann@example.com", None, false),
        ("accounts.google.com", "ann@example.com", None, false),
        (GOOGLE, "ann@Gmail.com", None, true),
        ("https://id.example.com", "ann@example.com", None, true),
    ] {
        let token =
            json!({ "iss": issuer, "email": email, "email_verified": true, "hd": workspace });
        let ann = claims(&token);
        assert_eq!(address(&keys, &ann).is_some(), is_accepted, "{token}");
        match person(&keys, &ann) {
            Ok(_) => assert!(is_accepted, "{token}"),
            Err(error) => assert!(!is_accepted && error.contains("hd is missing"), "{error}"),
        }
    }
}

#[test]
fn userinfo_confirms_only_its_own_address() {
    for (token, userinfo, is_verified) in [
        (
            json!({ "email": "a" }),
            json!({ "email": "a", "email_verified": true }),
            true,
        ),
        (
            json!({ "email": "a" }),
            json!({ "email": "b", "email_verified": true }),
            false,
        ),
        (
            json!({ "email_verified": true }),
            json!({ "email": "b" }),
            false,
        ),
        (
            json!({}),
            json!({ "email": "b", "email_verified": "true" }),
            true,
        ),
    ] {
        let mut all = claims(&token);
        complete(&mut all, claims(&userinfo)).unwrap();
        assert_eq!(has(&all, EMAIL_VERIFIED, "true"), is_verified, "{token}");
    }
    let mut ann = claims(&json!({ "sub": "ann" }));
    assert!(complete(&mut ann, claims(&json!({ "sub": "eve" }))).is_err());
}
