//! `mesh login --test`.

use mesh_harness::Result;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{Laptop, Provider, SsoFleet};
use serde_json::json;

#[test]
fn a_test_shows_claims_and_groups_and_changes_nothing() -> Result {
    let (sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    let line = format!("{} --test", sso.login_line());
    sso.provider.set(|it| it.only_in_userinfo = vec!["groups"]);
    let outcome = laptop.login(&line)?;
    outcome
        .expect(0, "  email_verified: true\n  groups: [\"platform-ops\"]\n")?
        .expect(0, "user: sso-alice\ngroups: ops\n")?;
    assert!(outcome.page.contains("The test has ended"));
    assert_eq!(laptop.stored(CLUSTER), None);

    // The operator keeps her login by file.
    laptop.write("alice.join", &sso.join_file("alice")?)?;
    laptop.mesh("login alice.join", 0, "logged in")?;
    let stored = laptop.stored(CLUSTER);
    laptop.mesh("certs deny alice@example.com", 0, "is user:sso-alice")?;
    laptop.login(&line)?.expect(1, "is denied")?;

    let person = json!({"groups": null, "roles\u{1b}": ["a"], "email": "b\u{202e}@example.com"});
    sso.provider.set(|it| it.change_person(&person));
    let outcome = laptop.login(&line)?;
    for part in ["groups: missing", ", roles", "is in no group"] {
        outcome.expect(1, part)?;
    }
    assert!(
        !outcome.output.contains(['\u{1b}', '\u{202e}'])
            && !outcome.output.contains("platform-ops")
    );

    sso.provider.set(|it| it.claims = json!({"aud": "other"}));
    let outcome = laptop.login(&line)?;
    assert!(!outcome.expect(1, "(aud)")?.output.contains("rules use"));
    assert_eq!(laptop.stored(CLUSTER), stored);
    let is_issue = |line: &str| line.contains("issued") && line.contains("sso-");
    assert!(!sso.signer.log().lines().any(is_issue));
    Ok(())
}

#[test]
fn devices_and_jobs_can_be_tested() -> Result {
    let provider = Provider::start()?;
    let keys = format!(
        "device = true\n[[sso.workload]]\nname = 'ci'\nissuer = '{}'\nclaims = {{ ref = 'main' }}",
        provider.issuer()
    );
    let (sso, laptop) = (
        SsoFleet::start_with(CLUSTER, provider, &keys)?,
        Laptop::new()?,
    );
    let line = format!("{} --test", sso.login_line());
    sso.provider
        .set(|it| it.poll_errors = vec!["authorization_pending"]);
    let device = laptop.begin(&format!("{line} --device"))?;
    sso.provider.confirm_device(true)?;
    device.finish()?.expect(0, "user: sso-alice")?;
    for (branch, code, part) in [("main", 0, "user: job-ci"), ("next", 1, "  ref: \"next\"")] {
        laptop.write(
            "token",
            &sso.provider
                .token(&json!({"aud": CLUSTER, "ref": branch}))?,
        )?;
        laptop.mesh(&format!("{line} --token-file token"), code, part)?;
    }
    assert_eq!(laptop.stored(CLUSTER), None);
    Ok(())
}
