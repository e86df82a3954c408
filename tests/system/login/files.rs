//! The files that `mesh login` accepts, and those that it writes.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use certs::{Authority, Kind, Request, Validity};
use mesh_harness::ports::free_port;
use mesh_harness::{Result, binary, programs};

use super::support::{Account, CLUSTER, bundle, cluster, join_file, overdue};

#[test]
fn logins_are_private_and_logout_removes_them() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    fs::create_dir_all(account.stored(""))?;
    fs::set_permissions(account.stored(""), fs::Permissions::from_mode(0o755))?;
    fs::write(account.stored(".tmpAbc123"), "the key of a crashed write")?;
    account.login(&bundle(&fleet, "user", "alice")?)?;
    for (name, mode) in [("", 0o700), (&format!("{CLUSTER}.join"), 0o600)] {
        let permissions = account.stored(name).metadata()?.permissions();
        assert_eq!(permissions.mode() & 0o777, mode, "{name}");
    }
    account.mesh("login --list", 0, "*  test.example.com  alice  valid")?;
    account.mesh("login --list --json", 0, "\"user\":\"alice\"")?;
    account.mesh("logout", 0, "logged out of test.example.com")?;
    assert_eq!(fs::read_dir(account.stored(""))?.count(), 0);
    account.mesh("forward 0:a1/127.0.0.1:1", 2, "mesh login")?;
    account.mesh("logout test.example.com", 2, "not logged in")?;
    Ok(())
}

#[test]
fn each_form_of_an_identity_is_accepted() -> Result {
    let fleet = cluster("")?;
    let file = bundle(&fleet, "user", "alice")?;

    let account = Account::new()?;
    account.write("a.txt", format!("\u{feff}{}", file.replace('\n', "\r\n")))?;
    account.mesh("agents --identity a.txt", 0, "a1")?;
    account.mesh("login a.txt", 0, "as alice")?;
    account.mesh("agents", 0, "a1")?;

    let account = Account::new()?;
    programs::run_fed(&mut account.command("login -")?, |input| {
        input.write_all(file.as_bytes())
    })?
    .must()?;
    account.mesh("agents", 0, "a1")?;

    let account = Account::new()?;
    binary::must(
        fleet.dir(),
        &["certs", "issue", "user", "bob", "--dir", "."],
    )?;
    let login = format!("login {}", fleet.dir().join("bob.pem").display());
    account.mesh(&login, 2, "add --proxy")?;
    let proxy = fleet.proxies[0].quic;
    account.mesh(&format!("{login} --proxy {proxy}"), 0, "as bob")?;
    fs::remove_file(fleet.dir().join("bob.key"))?;
    account.mesh("agents", 0, "a1").map(drop)
}

#[test]
fn a_bad_file_never_replaces_a_login() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    let file = bundle(&fleet, "user", "alice")?;
    account.login(&file)?;
    let stored = account.login_text()?;

    let start = Validity::days(1)?.not_before();
    let past = Validity::between(start, start + 1)?;
    let expired =
        Authority::load(fleet.dir())?.issue(&Request::new(Kind::User, "alice".parse()?, past))?;
    let namesake = mesh_harness::processes::Fleet::new(1, 0)?;
    for (content, expected) in [
        (
            bundle(&fleet, "agent", "a2")?,
            "mesh certs bundle user NAME",
        ),
        (file[..file.len() - 30].to_owned(), "is cut off: copy it"),
        (bundle(&fleet, "enrol", "web")?, "only starts agents"),
        (String::new(), "is empty"),
        (join_file(&fleet, expired)?, "is unchanged, and valid until"),
        (bundle(&fleet, "user", "bob")?, "as alice: run `mesh logout"),
        (bundle(&namesake, "user", "alice")?, "another authority"),
    ] {
        account.write("bad.join", content)?;
        let error = account.mesh("login bad.join", 2, expected)?;
        assert!(!error.contains("PRIVATE KEY"), "{error}");
        assert_eq!(account.login_text()?, stored, "{expected}");
    }
    account.write("old.join", overdue(&fleet)?)?;
    account.mesh("login old.join", 0, "keeping the stored certificate")?;
    assert_eq!(account.login_text()?, stored);
    Ok(())
}

#[test]
fn a_damaged_login_names_remedies_that_work() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    let (file, other) = (
        bundle(&fleet, "user", "alice")?,
        bundle(&fleet, "user", "bob")?,
    );
    let key_at = |text: &str| text.find("\nkey = ").unwrap();
    let wrong_key = file[..key_at(&file)].to_owned() + &other[key_at(&other)..];
    for content in ["", &file[..900], &wrong_key] {
        account.login(&file)?;
        fs::write(account.stored(&format!("{CLUSTER}.join")), content)?;
        let error = account.mesh("agents", 2, "run `mesh login FILE` again")?;
        assert!(!error.contains("mesh certs"), "{error}");
    }
    fs::write(account.stored("current"), "")?;
    account.mesh(&format!("logout {CLUSTER}"), 0, "logged out")?;
    assert_eq!(fs::read_dir(account.stored(""))?.count(), 0);
    Ok(())
}

#[test]
fn a_failed_write_keeps_the_login() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&overdue(&fleet)?)?;
    let stored = account.login_text()?;
    account.write("new.join", bundle(&fleet, "user", "alice")?)?;
    // A limit of 512 bytes for files acts like a full disk; without the trap, it kills the process in the write.
    for (trap, code) in [("trap '' XFSZ", Some(1)), ("ulimit -c 0", None)] {
        let mut shell = programs::command("sh")?;
        shell
            .args([
                "-c",
                &format!("{trap}; ulimit -f 1; exec \"$0\" login new.join"),
            ])
            .arg(binary::path()?)
            .env("XDG_CONFIG_HOME", account.home().join(".config"))
            .current_dir(account.home());
        let finished = programs::run(&mut shell)?;
        assert_eq!(finished.code(), code, "{}", finished.stderr);
        assert_eq!(account.login_text()?, stored);
    }
    account.mesh("login new.join", 0, "logged in")?;
    assert_ne!(account.login_text()?, stored);
    Ok(())
}

#[test]
fn a_denied_file_is_not_stored() -> Result {
    let mut fleet = mesh_harness::processes::Fleet::new(1, 0)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.proxies[0].process = None;
    let account = Account::new()?;
    account.write("alice.join", bundle(&fleet, "user", "alice")?)?;
    fs::write(fleet.dir().join("denied.txt"), "user:alice\n")?;
    let config = ["--config", "proxy-1.toml", "--set", "tls.deny=denied.txt"];
    let mut proxy = binary::Process::start(fleet.dir(), &config)?;
    proxy.wait_for_log("proxy started")?;
    let error = account.mesh("login alice.join", 1, "is denied by proxy-1")?;
    assert!(error.contains("request a new file"), "{error}");
    account.mesh("login --list", 0, "not logged in").map(drop)
}

#[test]
fn an_older_file_brings_authorities_but_only_an_accepted_one_replaces_a_key() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&fleet, "user", "alice")?)?;
    let stored = account.login_text()?;
    account.write("new.join", bundle(&fleet, "user", "alice")?)?;
    let dead = free_port()?;
    account.mesh(
        &format!("login new.join --proxy {dead}"),
        1,
        "keeping the login",
    )?;
    assert_eq!(account.login_text()?, stored);

    let next = mesh_harness::pki::Pki::new("test.example.com")?;
    let next = next.authority().ca_pem();
    account.write(
        "both.join",
        overdue(&fleet)?.replace("ca = \"\"\"\n", &format!("ca = \"\"\"\n{next}")),
    )?;
    account.mesh("login both.join", 0, "logged in")?;
    assert!(account.login_text()?.contains(next));
    Ok(())
}
