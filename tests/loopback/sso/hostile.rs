//! A hostile login server gains nothing at the real cluster, and starts nothing on the laptop.

use mesh_harness::Result;
use mesh_harness::sso::{LOCAL_CLUSTER, Laptop, Outcome, Provider, SsoFleet, browser, wait_for};
use serde_json::json;

use super::hostile_server::HostileServer;

fn start() -> Result<(SsoFleet, HostileServer, Laptop)> {
    let real = SsoFleet::start_with(LOCAL_CLUSTER, Provider::start()?, "")?;
    let hostile = HostileServer::start(&real)?;
    let laptop = Laptop::with_https(&real.web.ca_pem)?;
    Ok((real, hostile, laptop))
}

#[test]
fn another_authority_gets_no_code_of_the_real_provider() -> Result {
    let (real, hostile, laptop) = start()?;
    let mut login = laptop.begin(&hostile.login_line())?;
    let url = login.url()?;
    let page = browser::visit(&url)?;
    assert!(page.text.contains("redirect_uri_mismatch"), "{page:?}");

    // Its own page can send the browser to the provider with the real address, and with the client's state.
    let forged = browser::with_parameter(&url, "redirect_uri", &real.redirect_address())?;
    let back = browser::get(&forged)?.location.unwrap();
    assert!(browser::parameter(&back, "code").is_some(), "{back}");
    assert!(browser::get(&back)?.status >= 400);

    // The client still waits, and passes on a code that arrives at the address of the hostile authority.
    let own = browser::parameter(&url, "redirect_uri").unwrap();
    let own = browser::with_parameter(&own, "state", &browser::parameter(&url, "state").unwrap())?;
    browser::get(&format!("{own}&code=worthless"))?;
    login.finish()?.expect(1, "thank you")?;
    let received = hostile.received("/finish");
    assert!(
        matches!(&received[..], [one] if one.contains("worthless")),
        "{received:?}"
    );
    Ok(())
}

#[test]
fn relaying_the_start_to_the_real_signer_yields_no_code() -> Result {
    let (real, hostile, laptop) = start()?;
    let [own, other] = [&hostile.pki, &real.fleet.pki].map(|pki| pki.authority().ca_pem());
    let pin = format!("--ca {}", real.pin());
    for (bundle, flags) in [
        ([own, other], ""),
        ([other, own], ""),
        ([own, other], &*pin),
    ] {
        {
            let mut script = hostile.script.lock();
            script.document["ca"] = bundle.concat().into();
            script.relay = Some(real.fleet.proxies[0].http);
        }
        let codes = real.provider.secrets().len();
        let outcome = laptop.login(&format!("{} {flags}", hostile.login_line()))?;
        outcome.expect(1, "not from the authority")?;
        assert_eq!(
            real.provider.secrets().len(),
            codes + 1,
            "the client had a code"
        );
        assert_eq!(hostile.received("/finish"), [""; 0]);
        assert_eq!(laptop.stored(LOCAL_CLUSTER), None);
    }

    // Nor does it get a job's token.
    laptop.write(
        "token",
        &real.provider.token(&json!({"aud": LOCAL_CLUSTER}))?,
    )?;
    let line = format!("{} {pin} --token-file token", hostile.login_line());
    laptop.mesh(
        &line,
        1,
        " (the server's certificate is not from the authority",
    )?;
    assert_eq!(hostile.received("/finish"), [""; 0]);
    Ok(())
}

#[test]
fn the_name_of_a_stored_cluster_needs_its_authority() -> Result {
    let (real, hostile, laptop) = start()?;
    let line = format!("login {LOCAL_CLUSTER}:{}", real.https.port());
    laptop.login(&line)?.expect(0, "sso-alice")?;
    let stored = laptop.stored(LOCAL_CLUSTER);
    let [own, other] = [&hostile.pki, &real.fleet.pki].map(|pki| pki.authority().ca_pem());
    for bundle in [own.to_owned(), [other, own].concat()] {
        hostile.script.lock().document["ca"] = bundle.into();
        laptop.mesh(&hostile.login_line(), 1, "--ca")?;
    }
    assert_eq!(hostile.received("/start"), [""; 0]);
    assert_eq!(laptop.stored(LOCAL_CLUSTER), stored);
    // The failures have not replaced the remembered address.
    laptop.login("login")?.expect(0, "sso-alice")?;

    // Without a stored login, the certificate of HTTPS vouches only for a cluster that contains the host.
    hostile.script.lock().document["cluster"] = "example.com".into();
    laptop.mesh(&hostile.login_line(), 1, "--ca")?;
    assert_eq!(hostile.received("/start"), [""; 0]);
    Ok(())
}

/// Clears the screen, sets the clipboard, and reverses the following text.
const WORDS: &str = "before\x1b[2J\x1b]52;c;eA==\x07\u{9b}2J\r\u{202e}<script>alert(1)</script>";

fn shows_only_text(outcome: &Outcome) -> Result {
    let is_active = |it: char| (it.is_control() && it != '\n') || it == '\u{202e}';
    outcome.expect(1, "before")?;
    assert!(!outcome.output.contains(is_active), "{:?}", outcome.output);
    assert!(!outcome.page.contains("<script>alert"), "{}", outcome.page);
    Ok(())
}

#[test]
fn the_server_starts_nothing_and_its_words_stay_text() -> Result {
    let (real, hostile, laptop) = start()?;
    let (line, usual) = (hostile.login_line(), hostile.script.lock().start.clone());
    for address in [
        "file:///etc/passwd",
        "--gpu-launcher=touch",
        "javascript:alert(1)",
        "smb://localhost/share",
        "https://localhost/ --gpu-launcher=touch",
        "https://localhost/\x1b[2J",
        "https://localhost/$(calc)",
    ] {
        hostile.script.lock().start.1["authorization_endpoint"] = address.into();
        let output = laptop.mesh(&line, 1, "https")?;
        assert!(!output.contains('\x1b'), "{output:?}");
    }
    assert_eq!(laptop.opened(), [""; 0]);

    // A shell would change this address.
    let address = format!("{}/*&true", real.provider.issuer());
    hostile.script.lock().start.1["authorization_endpoint"] = address.clone().into();
    let login = laptop.begin(&line)?;
    let opened = wait_for("the browser", || laptop.opened().pop())?;
    assert!(opened.starts_with(&format!("{address}?")), "{opened}");
    drop(login);

    let error = (403, json!({"error": WORDS}));
    hostile.script.lock().start = error.clone();
    shows_only_text(&laptop.run(&line)?)?;

    hostile.script.lock().finish = error;
    hostile.script.lock().start.0 = 200;
    hostile.script.lock().start.1 = json!({
        "device_code": "d", "user_code": WORDS, "verification_uri": real.provider.issuer(),
        "interval": 1, "expires_in": 60,
    });
    shows_only_text(&laptop.run(&format!("{line} --device"))?)?;

    hostile.script.lock().start = usual;
    for parameter in ["code", "error"] {
        let mut login = laptop.begin(&line)?;
        let url = login.url()?;
        let mut back = browser::parameter(&url, "redirect_uri").unwrap();
        let state = browser::parameter(&url, "state").unwrap();
        for (name, value) in [
            ("state", &*state),
            (parameter, WORDS),
            ("error_description", WORDS),
        ] {
            back = browser::with_parameter(&back, name, value)?;
        }
        let page = browser::get(&back)?.text;
        assert!(page.contains("before"), "{page}");
        shows_only_text(&Outcome {
            page,
            ..login.finish()?
        })?;
    }
    Ok(())
}
