//! The signer's second client at the provider, which is for sites.

use std::io::{Read as _, Write as _};

use mesh_harness::Result;
use mesh_harness::sso::{Laptop, SsoFleet, WEB_CLIENT_ID, WEB_SECRET};
use serde_json::json;

use super::exchange::{authorize, finish, login, post};
use super::status::{REJECTED, shows};

const WEB_KEYS: &str = "web_client_id = 'mesh-web'\nweb_client_secret_file = 'web-secret'";

fn start(secret: &str) -> Result<SsoFleet> {
    let mut sso = SsoFleet::start("")?;
    sso.fleet.write("web-secret", secret)?;
    sso.configure(WEB_KEYS)?;
    Ok(sso)
}

#[test]
fn a_code_for_sites_yields_no_certificate() -> Result {
    let sso = start(WEB_SECRET)?;
    let mut started = post(&sso, "/start", &json!({"device": false}))?.body;
    started["client_id"] = WEB_CLIENT_ID.into();
    for (shares_codes, reason) in [(false, "invalid_grant"), (true, "(aud)")] {
        sso.provider.set(|it| it.shares_codes = shares_codes);
        let proof = authorize(
            &sso,
            &started,
            "https://localhost/.well-known/mesh/callback",
        )?;
        finish(&sso, &proof)?.is_refusal(reason)?;
    }
    Ok(())
}

#[test]
fn only_proxies_request_tickets() -> Result {
    let (sso, admin) = (start(WEB_SECRET)?, Laptop::new()?);
    admin.write("alice.join", &sso.join_file("alice")?)?;
    admin.mesh("login alice.join", 0, "logged in")?;
    let forward = admin.forward("signer/service:renew")?;
    for path in ["/web/start", "/web/redeem"] {
        assert_eq!(post(&sso, path, &json!({}))?.status, 404);
        let (mut stream, mut answer) = (
            std::net::TcpStream::connect(forward.address)?,
            String::new(),
        );
        write!(
            stream,
            "POST {path} HTTP/1.1\r\nhost: signer\r\ncontent-length: 2\r\n\r\n{{}}"
        )?;
        stream.read_to_string(&mut answer)?;
        assert!(
            answer.contains(" 403 ") && answer.contains("only proxies"),
            "{answer}"
        );
    }
    Ok(())
}

#[test]
fn a_working_client_does_not_hide_the_rejected_secret_of_the_other() -> Result {
    const ACCEPTED: &str = "was accepted or replaced";
    let mut sso = start("expired-secret")?;
    shows(&sso, "status", REJECTED, true)?;
    sso.signer
        .wait_for_log("correct sso.web_client_secret_file")?;

    sso.provider.set(|it| it.secret = Some("new".into()));
    login(&sso)?.is_refusal("invalid_client")?;
    sso.signer.wait_for_log("correct sso.client_secret_file")?;
    sso.provider.reset();
    login(&sso)?.user()?;
    sso.signer.wait_for_log(ACCEPTED)?;
    shows(&sso, "status", REJECTED, true)?;

    sso.fleet.write("web-secret", WEB_SECRET)?;
    shows(&sso, "status", REJECTED, false)?;
    assert!(!sso.logs().contains("expired-secret"));
    Ok(())
}

#[test]
fn a_config_that_would_mix_up_clients_or_names_is_rejected() -> Result {
    let sso = start(WEB_SECRET)?;
    let valid = std::fs::read_to_string(sso.fleet.dir().join("signer.toml"))?;
    let (laptop, file) = (Laptop::new()?, sso.fleet.dir().join("other.toml"));
    let line = format!("config check --config {}", file.display());
    for (keys, error) in [
        (
            WEB_KEYS.replace("mesh-web", "mesh"),
            "register a second client",
        ),
        (
            WEB_KEYS.replace("mesh-web", "mesh") + "\nweb_issuer = 'https://localhost:1'",
            "register a second client",
        ),
        (
            "web_client_id = 'mesh-web'".to_owned(),
            "sso.web_client_secret_file",
        ),
        (
            format!("{WEB_KEYS}\nname_claim = 'sub'\nweb_issuer = 'https://localhost:1'"),
            "can differ between",
        ),
    ] {
        std::fs::write(&file, valid.replace(WEB_KEYS, &keys))?;
        laptop.mesh(&line, 2, error)?;
    }
    Ok(())
}
