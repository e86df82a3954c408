//! What follows a login by single sign-on: its warning, its end, and the next login.

use std::fs;
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;

use certs::format_utc;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{Laptop, SsoFleet, browser};
use mesh_harness::{Result, programs};
use serde_json::{Value, json};

fn stored(laptop: &Laptop, name: &str) -> PathBuf {
    laptop.home().join(".config/mesh/logins").join(name)
}

#[test]
fn each_command_names_the_remedy_in_one_line() -> Result {
    let (sso, laptop) = SsoFleet::with_login()?;
    laptop.mesh("ssh-config", 0, &format!("{CLUSTER}.join"))?;
    laptop.mesh("certs renew", 2, "cannot be renewed: run `mesh login`")?;

    let end = format_utc(sso.replace_login(&laptop, "sso-alice", -60)?);
    let line = format!("error: the login to {CLUSTER} expired at {end}: run `mesh login`");
    let stdio = format!("forward --stdio {}", sso.granted());
    let forward = format!("forward 0:{}", sso.granted());
    for command in [&*stdio, &forward, "kube credential", "agents", "ssh-config"] {
        assert_eq!(laptop.mesh(command, 2, "")?.trim_end(), line, "{command}");
    }
    laptop.mesh("login --list", 0, "sso-alice  expired")?;

    // ssh and kubectl name their login, which need not be the selected one.
    fs::write(stored(&laptop, "current"), "other.example.com")?;
    let named = format!("{stdio} --identity .config/mesh/logins/{CLUSTER}.join");
    laptop.mesh(&named, 2, &format!("after `mesh login --use {CLUSTER}`"))?;
    laptop.mesh(&format!("login --use {CLUSTER}"), 0, "")?;

    sso.replace_login(&laptop, "job-deploy", -60)?;
    for command in [&*stdio, "login"] {
        laptop.mesh(command, 2, "log in again with the job's token")?;
    }
    Ok(())
}

#[test]
fn commands_warn_before_the_end_and_do_not_renew() -> Result {
    let (sso, laptop) = SsoFleet::with_login()?;
    let credential = || -> Result<(Value, String)> {
        let finished = programs::run(&mut laptop.command("kube credential")?)?.must()?;
        let credential: Value = serde_json::from_str(&finished.text())?;
        let until = credential["status"]["expirationTimestamp"].clone();
        Ok((until, finished.stderr))
    };
    let end = sso.replace_login(&laptop, "sso-alice", 1200)?;
    assert_eq!(credential()?, (json!(format_utc(end - 900)), String::new()));

    let end = format_utc(sso.replace_login(&laptop, "sso-alice", 600)?);
    let warning = format!("warning: the login to {CLUSTER} expires at {end}: run `mesh login`\n");
    assert_eq!(credential()?, (json!(end), warning.clone()));

    let (mut stdio, mut input) = sso.start_stdio(&laptop)?;
    stdio.wait_for_log(warning.trim_end())?;
    input.write_all(b"ping\n")?;
    drop(input);
    assert!(stdio.wait()?.success());
    assert_eq!(stdio.log().trim_end(), warning + "ping");

    let attempt = stored(&laptop, &format!("{CLUSTER}.renewal"));
    assert_eq!(fs::read_to_string(attempt)?, "");
    Ok(())
}

#[test]
fn the_address_is_remembered_until_another_kind_of_login() -> Result {
    let (sso, laptop) = (SsoFleet::start("device = true")?, Laptop::new()?);
    laptop.mesh("login", 2, "run `mesh login ADDRESS`")?;
    laptop.mesh("login alice.join", 2, "alice.join does not exist")?;
    laptop.mesh("login ./alice.join --device", 2, "is a file")?;
    let proxy = format!("localhost:{}", sso.fleet.proxies[0].quic.port());
    let first = format!("{} --device --proxy {proxy}", sso.login_line());
    for line in [&*first, "login"] {
        let login = laptop.begin(line)?;
        sso.provider.confirm_device(true)?;
        login.finish()?.expect(0, "sso-alice")?;
        let listed = laptop.mesh("login --list", 0, &proxy)?;
        assert!(listed.contains(&format!("at {}", sso.url())), "{listed}");
        // The stored CA verifies the signer after the expiry too.
        sso.replace_login(&laptop, "sso-bob", -60)?;
    }
    assert!(laptop.opened().is_empty());

    // Any server outside the cluster's domain could have relayed this login.
    let other = sso.login_line().replace("127.0.0.1", "localhost");
    laptop.login(&other)?.expect(0, "continues to use")?;
    laptop.mesh("login --list", 0, &format!("at {}", sso.url()))?;

    // A valid login by single sign-on gives way to another person's, and to a file.
    sso.replace_login(&laptop, "sso-bob", 3600)?;
    sso.login(&laptop)?.expect(0, "as sso-alice")?;
    laptop.write("alice.join", &sso.join_file("alice")?)?;
    laptop.mesh("login alice.join", 0, "as alice")?;
    assert!(!stored(&laptop, &format!("{CLUSTER}.sso")).exists());
    laptop.mesh("login", 2, "run `mesh login ADDRESS`")?;

    let by_file = laptop.stored(CLUSTER);
    sso.login(&laptop)?.expect(2, "run `mesh logout")?;
    assert_eq!(laptop.stored(CLUSTER), by_file);
    laptop.mesh("logout", 0, "logged out")?;
    sso.login(&laptop)?.expect(0, "as sso-alice")?;
    laptop.mesh("logout", 0, "logged out")?;
    assert_eq!(fs::read_dir(stored(&laptop, ""))?.count(), 0);
    Ok(())
}

#[test]
fn a_busy_port_a_missing_browser_and_other_requests_do_not_disturb_a_login() -> Result {
    let (sso, laptop) = (SsoFleet::start("")?, Laptop::new()?);
    let _busy = TcpListener::bind(sso.redirect)?;
    fs::remove_file(laptop.home().join("browser"))?;
    let mut login = laptop.begin(&sso.login_line())?;
    let redirect = browser::parameter(&login.url()?, "redirect_uri").unwrap();
    sso.provider.register(&redirect);
    let own = redirect.split('/').nth(2).unwrap();
    let _idle = TcpStream::connect(own)?;
    for url in [
        format!("http://{own}/favicon.ico"),
        format!("{redirect}?error=access_denied&state=wrong"),
    ] {
        assert_eq!(browser::get(&url)?.status, 404, "{url}");
    }
    let outcome = laptop.complete(login)?;
    let note = format!("port {} is not available", sso.redirect.port());
    outcome.expect(0, &note)?;
    assert!(outcome.page.contains("You are logged in"), "{outcome:?}");
    Ok(())
}
