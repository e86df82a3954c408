//! A person's login in the browser, and the rights that it gives.

use std::io::{ErrorKind, Read as _};

use certs::Renewal;
use data_encoding::BASE64;
use mesh_harness::binary::Process;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{CONTACT, Laptop, Login, SsoFleet, browser, unix_seconds, wait};
use mesh_harness::{Result, http};
use serde_json::json;

use super::{cannot_dial, credentials, exchange, lasts, logs_refusal};

const RENEWALS: &str = "signer/service:renew";

#[test]
fn a_login_gives_only_the_rights_of_its_groups() -> Result {
    let (mut sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    let began = unix_seconds();
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    lasts(&laptop, began, 12 * 3600)?;
    laptop.forward(&sso.granted())?.echoes()?;

    // Each of these is a right of `user:alice`, or a default right.
    let admin = Laptop::new()?;
    admin.write("alice.join", &sso.join_file("alice")?)?;
    admin.mesh("login alice.join", 0, "logged in")?;
    admin.forward(&sso.ungranted())?.echoes()?;
    cannot_dial(&laptop, &sso.ungranted())?;
    for (line, right) in [("peers", "read"), ("certs deny user:bob", "admin")] {
        admin.mesh(line, 0, "")?;
        laptop.mesh(line, 1, right)?;
    }

    laptop.mesh("certs renew", 2, "mesh login")?;
    assert_eq!(request_renewal(&admin)?.status, 200);
    cannot_dial(&laptop, RENEWALS)?;
    // A wide grant lets the request reach the signer.
    sso.configure("[[sso.group]]\nname = 'unlimited'\nclaims = { groups = 'platform-ops' }")?;
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    let answer = request_renewal(&laptop)?;
    assert_eq!(answer.status, 403, "{}", answer.text());
    assert!(answer.text().contains("cannot be renewed"));
    Ok(())
}

/// Sends the request that `mesh certs renew` would send without its own checks.
fn request_renewal(laptop: &Laptop) -> Result<http::Answer> {
    let renewal = Renewal::new(&credentials(laptop)?)?;
    let request = renewal.request();
    let body = json!({
        "request": request.request, "certificate": request.certificate, "signature": BASE64.encode(&request.signature),
    });
    let request = ::http::Request::post("/renew").body(body.to_string().into())?;
    let forward = laptop.forward(RENEWALS)?;
    let address = forward.address;
    wait(Box::pin(async move {
        http::Client::connect(address).await?.ask(request).await
    }))
}

#[test]
fn a_person_without_a_group_gets_nothing_until_a_rule_matches() -> Result {
    let (mut sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    for (groups, reason) in [
        (json!(null), "the claim groups is missing"),
        (json!(["sales"]), "no rule matches the claim groups"),
    ] {
        sso.provider
            .set(|it| it.change_person(&json!({"groups": groups})));
        let outcome = sso.login(&laptop)?;
        outcome.expect(1, &format!("ask {CONTACT}"))?;
        assert!(outcome.page.contains(CONTACT), "{}", outcome.page);
        logs_refusal(&sso, reason)?;
        assert_eq!(laptop.stored(CLUSTER), None);
    }

    // No grant names this group, and a login has no default rights.
    sso.configure("[[sso.group]]\nname = 'sales'\nclaims = { groups = 'sales' }")?;
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    cannot_dial(&laptop, &sso.granted())?;

    sso.configure("lifetime = '2h'\n[[sso.group]]\nname = 'ops'\nclaims = { groups = 'sales' }")?;
    let began = unix_seconds();
    laptop.login("login")?.expect(0, "sso-alice")?;
    lasts(&laptop, began, 2 * 3600)?;
    laptop.forward(&sso.granted())?.echoes()?;

    sso.configure("contact = 'the help desk'")?;
    laptop.login("login")?.expect(1, "ask the help desk")?;
    Ok(())
}

#[test]
fn an_address_names_its_person() -> Result {
    let (mut sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    sso.provider
        .set(|it| it.change_person(&json!({"email": "john_doe+x@example.com"})));
    sso.login(&laptop)?.expect(0, "sso-john-doe-x--")?;
    sso.signer.wait_for_log("john_doe+x@example.com")?;
    let forward = laptop.forward(&sso.granted())?;
    forward.echoes()?;

    let url = sso.fleet.proxies[0].url();
    let admin = |line: &str, code, part| laptop.mesh(&format!("{line} --admin {url}"), code, part);
    admin(
        &format!("explain {} --as john_doe+x@example.com", sso.granted()),
        0,
        "(in group:ops)",
    )?;
    admin("certs deny john_doe+x@example.org", 1, "sso.domain")?;
    admin(
        "certs deny John_Doe+x@Example.com",
        0,
        "is user:sso-john-doe-x--",
    )?;
    assert!(forward.echoes().is_err());

    sso.configure("name_claim = 'preferred_username'")?;
    admin("certs deny bob@example.com", 1, "cannot derive the name").map(drop)
}

#[test]
fn a_denied_person_loses_connections_and_cannot_log_in_again() -> Result {
    let (sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    sso.login(&laptop)?.expect(0, "sso-alice")?;
    let forward = laptop.forward(&sso.granted())?;
    let mut open = forward.connect()?;

    let admin = sso.fleet.proxies[0].url();
    laptop.mesh(&format!("certs deny user:sso-alice --admin {admin}"), 0, "")?;
    let read = open.read(&mut [0]).map_err(|error| error.kind());
    assert!(
        matches!(read, Ok(0) | Err(ErrorKind::ConnectionReset)),
        "{read:?}"
    );
    assert!(forward.echoes().is_err());

    sso.login(&Laptop::new()?)?.expect(1, CONTACT)?;
    logs_refusal(&sso, "sso-alice")?;
    // The provider may report the address in another case.
    for (address, is_denied) in [("ALICE@Example.com", true), ("bob@example.com", false)] {
        sso.provider
            .set(|it| it.change_person(&json!({"email": address})));
        let answer = exchange::login(&sso)?;
        assert_eq!(
            answer.status,
            if is_denied { 403 } else { 200 },
            "{answer:?}"
        );
    }
    Ok(())
}

#[test]
fn no_secret_appears_in_a_log_or_in_the_output() -> Result {
    const SECRET: &str = "client-secret-5d1c7e";
    let (mut sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    sso.provider.set(|it| {
        it.secret = Some(SECRET.into());
        it.only_in_userinfo = vec!["groups"];
    });
    sso.fleet.write("secret", SECRET)?;
    sso.configure(&format!(
        "client_secret_file = 'secret'\ndevice = true\n[log]\nlevel = 'trace'\n\
         [[sso.workload]]\nname = 'ci'\nissuer = '{}'\nclaims = {{ sub = 'job' }}",
        sso.provider.issuer()
    ))?;
    for admin in [sso.fleet.proxies[0].admin, sso.fleet.agents[0].admin] {
        laptop.mesh(&format!("log-level trace --admin http://{admin}"), 0, "")?;
    }

    let begin = |flags: &str| -> Result<Login> {
        let mut command = laptop.command(&format!("{} {flags}", sso.login_line()))?;
        command.env("RUST_LOG", "trace");
        let process = Process::spawn(command)?;
        Ok(Login { process })
    };
    let mut output = String::new();
    for (audience, code) in [(None, 0), (Some("other"), 1)] {
        let claims = audience.map(|name| json!({"aud": name}));
        sso.provider
            .set(|it| it.claims = claims.unwrap_or_default());
        let browser = laptop.complete(begin("")?)?;
        let device = begin("--device")?;
        sso.provider.confirm_device(true)?;
        let token = json!({"aud": audience.unwrap_or(CLUSTER)});
        let device = device.finish()?;
        laptop.write("token", &sso.provider.token(&token)?)?;
        for outcome in [browser, device, begin("--token-file token")?.finish()?] {
            outcome.expect(code, "")?;
            output.extend([outcome.output, outcome.page]);
        }
    }
    // A request with a wrong state is not repeated either.
    let mut login = begin("")?;
    let back = browser::get(&login.url()?)?.location.unwrap();
    output += &browser::get(&browser::with_parameter(&back, "state", "wrong")?)?.text;
    output += &laptop.complete(login)?.output;

    laptop.forward(&sso.granted())?;
    let (logs, mut secrets) = (sso.logs(), sso.provider.secrets());
    assert!(logs.contains("TRACE") && secrets.len() > 20, "{secrets:?}");
    secrets.push(SECRET.into());
    for line in logs.lines().chain(output.lines()) {
        assert!(!secrets.iter().any(|it| line.contains(it)), "{line}");
    }
    Ok(())
}

#[test]
fn a_refusal_offers_another_account() -> Result {
    let (sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    sso.provider.set(|it| it.refuses = true);
    let refused = sso.login(&laptop)?;
    refused
        .expect(1, "add --switch-account")?
        .expect(1, CONTACT)?;
    for (flag, prompt) in [("", None), (" --switch-account", Some("login"))] {
        let url = laptop.begin(&(sso.login_line() + flag))?.url()?;
        assert_eq!(
            mesh_harness::sso::browser::parameter(&url, "prompt").as_deref(),
            prompt
        );
    }
    Ok(())
}
