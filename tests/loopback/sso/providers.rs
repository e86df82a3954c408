//! The traps of providers for people, and the ways to reach a provider. `jobs.rs` has the traps of platforms.

use mesh_harness::Result;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{HttpProxy, Laptop, Provider, SsoFleet, browser};
use serde_json::json;

use super::exchange::{login, post};
use super::logs_refusal;

#[test]
fn google() -> Result {
    // Both ways to send a secret must encode these characters.
    const SECRET: &str = "GOCSPX-a+b/c:d%e&f";
    let keys = "ca = 'provider.pem'\ndevice = true\n[[sso.group]]\nname = 'staff'\nclaims = { hd = 'example.com' }";
    let mut sso = SsoFleet::start_with(CLUSTER, Provider::start_https()?, keys)?;
    let issuer = sso.provider.issuer();
    sso.provider.set(|it| {
        it.secret = Some(SECRET.into());
        it.change_person(&json!({"groups": null, "hd": "example.com"}));
        it.claims = json!({"iss": issuer.strip_prefix("https://"), "azp": "mesh"});
        it.device = json!({"verification_uri": null, "verification_url": format!("{issuer}/go")});
        (it.poll_errors, it.poll_status) = (vec!["authorization_pending"], 428);
    });
    login(&sso)?.is_refusal("invalid_client")?;

    sso.fleet.write("secret", &format!("{SECRET}\r\n"))?;
    sso.configure(&format!("client_secret_file = 'secret'\n{keys}"))?;
    let laptop = Laptop::new()?;
    laptop.trust(sso.provider.ca_pem())?;
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    let device = laptop.begin("login --device")?;
    sso.provider.confirm_device(true)?;
    device.finish()?.expect(0, &format!("{issuer}/go"))?;

    // A private account can have a verified address of the company.
    sso.provider
        .set(|it| it.change_person(&json!({"hd": null})));
    login(&sso)?.is_refusal("the claim hd is missing")
}

#[test]
fn entra_id() -> Result {
    const GROUP: &str = "3f2504e0-4f89-41d3-9a0c-0305e82c3301";
    let provider = Provider::start()?;
    provider.set(|it| {
        it.issuer_path = "/9188040d-6c67-4c5b-b112-36a304b66dad/v2.0";
        it.discovery = json!({"code_challenge_methods_supported": null});
        it.change_person(&json!({"email_verified": null, "groups": [GROUP]}));
    });
    let rule = format!("[[sso.group]]\nname = 'ops'\nclaims = {{ groups = '{GROUP}' }}");
    let mut sso = SsoFleet::start_with(CLUSTER, provider, &rule)?;
    login(&sso)?.is_refusal("sso.trust_email")?;
    sso.configure(&format!("trust_email = true\n{rule}"))?;
    assert_eq!(login(&sso)?.user()?, "sso-alice");

    // A token with the most groups has 10 KB.
    let mut groups = Vec::from_iter((1..200).map(|number| format!("{number:036}")));
    groups.push(GROUP.into());
    sso.provider
        .set(|it| it.change_person(&json!({"groups": groups})));
    login(&sso)?.user()?;

    let source = json!({"src1": {"endpoint": format!("{}/memberOf", sso.provider.issuer())}});
    let overage =
        json!({"groups": null, "_claim_names": {"groups": "src1"}, "_claim_sources": source});
    sso.provider.set(|it| it.change_person(&overage));
    login(&sso)?.is_refusal("too many groups")?;
    assert_eq!(sso.provider.requests("/memberOf"), 0);
    logs_refusal(&sso, "too many groups")
}

#[test]
fn okta() -> Result {
    let provider = Provider::start()?;
    provider.set(|it| {
        it.secret = Some("a+b:c".into());
        it.discovery = json!({"token_endpoint_auth_methods_supported": ["client_secret_basic"]});
        it.only_in_userinfo = vec!["groups", "email_verified"];
    });
    let mut sso = SsoFleet::start_with(CLUSTER, provider, "")?;
    sso.fleet.write("secret", "a+b:c")?;
    sso.configure("client_secret_file = 'secret'")?;
    // The provider compares the port of the redirect address.
    sso.login(&Laptop::new()?)?.expect(0, "sso-alice")?;
    for (userinfo, reason) in [
        (json!({"sub": "u-2"}), "(sub)"),
        (json!({"email": "bob@example.com"}), "email_verified"),
    ] {
        sso.provider.set(|it| it.userinfo = userinfo);
        login(&sso)?.is_refusal(reason)?;
    }
    Ok(())
}

#[test]
fn keycloak_and_dex() -> Result {
    let provider = Provider::start()?;
    provider.set(|it| it.issuer_path = "/realms/acme");
    let (mut sso, laptop) = (SsoFleet::start_with(CLUSTER, provider, "")?, Laptop::new()?);
    // Keycloak refuses a scope that the client lacks.
    let mut first = laptop.begin(&sso.login_line())?;
    let scope = browser::parameter(&first.url()?, "scope");
    assert_eq!(scope.unwrap(), "openid email profile");
    laptop.complete(first)?.expect(0, "sso-alice")?;
    sso.configure("scopes = ['email', 'groups']")?;
    sso.login(&laptop)?.expect(1, "invalid_scope")?;

    // Dex sends the groups only with that scope.
    sso.provider.set(|it| {
        it.scopes.push("groups");
        it.groups_need_scope = true;
    });
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    sso.configure("")?;
    login(&sso)?.is_refusal("the claim groups is missing")
}

#[test]
fn authentik() -> Result {
    let provider = Provider::start()?;
    provider.set(|it| {
        it.issuer_path = "/application/o/mesh/";
        it.change_person(&json!({"email_verified": false}));
    });
    let without_slash = format!("issuer = '{}'", provider.issuer().trim_end_matches('/'));
    let mut sso = SsoFleet::start_with(CLUSTER, provider, &without_slash)?;
    post(&sso, "/start", &json!({"device": false}))?.is_error(502, "/application/o/mesh/\"")?;
    sso.configure("")?;
    login(&sso)?.is_refusal("sso.trust_email")?;
    sso.configure("trust_email = true")?;
    login(&sso)?.user().map(drop)
}

#[test]
fn glewlwyd() -> Result {
    let (mut sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    sso.provider
        .set(|it| (it.secret, it.needs_basic) = (Some("a-secret".into()), true));
    sso.fleet.write("secret", "a-secret")?;
    sso.configure("client_secret_file = 'secret'\ndevice = true")?;
    login(&sso)?.user()?;
    let device = laptop.begin(&format!("{} --device", sso.login_line()))?;
    sso.provider.confirm_device(true)?;
    device.finish()?.expect(0, "sso-alice")?;
    assert!(!sso.logs().contains("people cannot log in"));
    Ok(())
}

#[test]
fn an_https_provider_is_verified_also_through_an_http_proxy() -> Result {
    let mut sso = SsoFleet::start_with(CLUSTER, Provider::start_https()?, "ca = 'web.pem'")?;
    post(&sso, "/start", &json!({"device": false}))?.is_error(502, "sso.ca")?;
    assert_eq!(sso.provider.requests(""), 0);

    let http_proxy = HttpProxy::start()?;
    let url = http_proxy.url();
    sso.configure(&format!(
        "ca = 'provider.pem'\n[quic]\nhttp_proxy = '{url}'"
    ))?;
    login(&sso)?.user()?;
    let of_signer = sso.provider.requests("") - sso.provider.requests("/authorize");
    assert_eq!((of_signer, http_proxy.tunnels()), (3, 3));
    Ok(())
}
