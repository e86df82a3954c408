//! The names of people from several domains, and changes that rename people.

use mesh_harness::Result;
use mesh_harness::sso::{Laptop, SsoFleet};
use serde_json::json;

use super::exchange::{Answer, login};

/// Grants and deny lists contain such names, so the hash must not change.
const CONTRACTOR: &str = "sso-alice-example-org--ptkwad7uxy32rdtm";

fn login_as(sso: &SsoFleet, address: &str) -> Result<Answer> {
    sso.provider
        .set(|it| it.change_person(&json!({"email": address})));
    login(sso)
}

#[test]
fn people_of_other_domains_have_names_of_their_own() -> Result {
    let sso = SsoFleet::start("other_domains = ['example.org', 'example.com']")?;
    assert_eq!(login_as(&sso, "Alice@Example.ORG")?.user()?, CONTRACTOR);
    for similar in [
        "alice@example.org",
        "ADDRESS:alice@example.org",
        &CONTRACTOR[4..],
    ] {
        let name = login_as(&sso, &format!("{similar}@example.com"))?.user()?;
        assert!(
            !name.ends_with(&CONTRACTOR[CONTRACTOR.len() - 16..]),
            "{name}"
        );
    }
    for foreign in ["alice@sub.example.org", "alice@example.net", "@example.org"] {
        login_as(&sso, foreign)?.is_refusal("sso.other_domains")?;
    }

    let admin = Laptop::new()?;
    admin.write("alice.join", &sso.join_file("alice")?)?;
    admin.mesh("login alice.join", 0, "logged in")?;
    admin.mesh("certs deny alice@example.org", 0, CONTRACTOR)?;
    login_as(&sso, "alice@example.org")?.is_refusal("is denied")?;
    assert_eq!(login_as(&sso, "alice@example.com")?.user()?, "sso-alice");
    Ok(())
}

#[test]
fn only_a_reload_that_renames_people_warns() -> Result {
    let mut sso = SsoFleet::start("")?;
    sso.configure("other_domains = ['example.org']\nissuer = 'https://localhost:1'")?;
    assert!(!sso.signer.log().contains("other names"));
    sso.configure("domain = 'example.org'\nother_domains = ['example.com']")?;
    sso.signer
        .wait_for_log("sso.domain changes people's names")?;
    assert_ne!(login(&sso)?.user()?, "sso-alice");
    Ok(())
}
