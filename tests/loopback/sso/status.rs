//! What the proxy's status reports about single sign-on.

use mesh_harness::Result;
use mesh_harness::sso::{Laptop, SsoFleet, wait_for};
use serde_json::json;

use super::exchange::{finish, login, post};

pub(super) const REJECTED: &str = "the identity provider rejects the client secret";

/// Waits until the output of a verb at the proxy has `text`, or does not have it.
pub(super) fn shows(sso: &SsoFleet, verb: &str, text: &str, is_shown: bool) -> Result {
    let (laptop, line) = (
        Laptop::new()?,
        format!("{verb} --admin {}", sso.fleet.proxies[0].url()),
    );
    wait_for(&format!("{verb}: {text}: {is_shown}"), || {
        let outcome = laptop.run(&line).ok()?;
        (outcome.code == Some(0) && outcome.output.contains(text) == is_shown).then_some(())
    })
}

#[test]
fn a_rejected_secret_is_a_problem_until_it_works() -> Result {
    let mut sso = SsoFleet::start("")?;
    shows(&sso, "services", "sso", true)?;
    sso.provider
        .set(|it| it.secret = Some("first-secret".into()));
    assert_eq!(login(&sso)?.status, 403);
    shows(&sso, "status", REJECTED, true)?;
    sso.signer.wait_for_log("people cannot log in")?;

    // A new secret is checked without a login.
    for (file, is_rejected) in [("first", false), ("second", true)] {
        sso.fleet.write(file, &format!("{file}-secret"))?;
        sso.configure(&format!("client_secret_file = '{file}'"))?;
        shows(&sso, "status", REJECTED, is_rejected)?;
    }
    sso.provider
        .set(|it| it.secret = Some("second-secret".into()));
    assert_eq!(login(&sso)?.status, 200);
    shows(&sso, "status", REJECTED, false)?;
    assert!(!sso.logs().contains("second-secret"));
    Ok(())
}

#[test]
fn a_busy_provider_is_no_verdict_on_the_secret() -> Result {
    let mut sso = SsoFleet::start("")?;
    sso.provider.set(|it| it.secret = Some("right".into()));
    sso.fleet.write("secret", "wrong")?;
    sso.configure("client_secret_file = 'secret'")?;
    shows(&sso, "status", REJECTED, true)?;

    sso.provider.set(|it| it.limits_requests = true);
    let before = sso.provider.requests("/token");
    wait_for("the signer's check", || {
        (sso.provider.requests("/token") > before).then_some(())
    })?;
    assert_eq!(login(&sso)?.status, 502);
    shows(&sso, "status", REJECTED, true)?;
    assert!(!sso.logs().contains("was accepted"));
    Ok(())
}

#[test]
fn a_visitor_cannot_cause_the_problem() -> Result {
    let sso = SsoFleet::start("device = true")?;
    sso.provider
        .set(|it| it.poll_errors = vec!["invalid_client"]);
    let started = post(&sso, "/start", &json!({"device": true}))?;
    let refusal = finish(&sso, &json!({"device_code": started.body["device_code"]}))?.body;
    assert!(refusal.to_string().contains("invalid_client"), "{refusal}");
    wait_for("the signer's check", || {
        (sso.provider.requests("/token") == 2).then_some(())
    })?;
    assert_eq!(login(&sso)?.status, 200);
    assert!(!sso.logs().contains(REJECTED));
    Ok(())
}
