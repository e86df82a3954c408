//! Files that releases wrote, in `tests/fixtures`. If a test fails, change the program, not the sample.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Credentials;
use certs::ssh::SshKey;
use certs::ticket::Ticket;
use data_encoding::BASE64URL_NOPAD;
use mesh_api::sso::web::digest_of;
use mesh_config::snapshot::SavedSnapshot;
use mesh_harness::command_line::{checked, exits};
use mesh_harness::{Result, binary};
use mesh_proxy::ProxyHistory;
use rustls_pki_types::UnixTime;

/// Copies a directory of samples. `to` replaces the `--dir` with which they were written.
fn restore(samples: &Path, to: &Path) -> Result {
    restore_below(samples, to, to)
}

fn restore_below(samples: &Path, to: &Path, root: &Path) -> Result {
    let from = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from.join(samples))? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            restore_below(&samples.join(entry.file_name()), &copy, root)?;
        } else {
            let text = fs::read_to_string(entry.path())?;
            fs::write(copy, text.replace("/srv/mesh", &root.to_string_lossy()))?;
        }
    }
    Ok(())
}

#[test]
fn a_stored_flag_is_found() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    restore(Path::new("v0_3/flag"), dir)?;
    let mut command = binary::command(dir, &["session", "flag", "--identity", "alice.join"])?;
    command
        .env("XDG_STATE_HOME", dir)
        .env("XDG_RUNTIME_DIR", dir);
    // Under sudo, sessions ignore these directories.
    command.env_remove("SUDO_UID");
    assert_eq!(checked(&command.output()?, 0)?.0, "alice-nwfuc6fs\n");
    Ok(())
}

#[test]
fn a_login_by_single_sign_on_is_listed() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    restore(Path::new("v0_4/login"), dir)?;
    let mut command = binary::command(dir, &["login", "--list", "--json"])?;
    command.env("XDG_CONFIG_HOME", dir).env_remove("SUDO_UID");
    let list: serde_json::Value = serde_json::from_str(&checked(&command.output()?, 0)?.0)?;
    assert_eq!(list[0]["user"], "sso-bob");
    assert_eq!(list[0]["groups"][0], "ops");
    assert_eq!(list[0]["address"], "https://proxy.example.com");
    Ok(())
}

/// Runs a command, which must succeed and print all `parts`.
fn prints(dir: &Path, line: &str, parts: &[&str]) -> Result {
    let (output, _) = exits(dir, &Vec::from_iter(line.split(' ')), 0)?;
    ensure!(
        parts.iter().all(|part| output.contains(part)),
        "{line}: {output}"
    );
    Ok(())
}

/// Restores the configs of a proxy and an agent. Certificates expire, so they are not among the samples.
fn restore_setup(samples: &str) -> Result<tempfile::TempDir> {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    restore(Path::new(samples), dir)?;
    prints(dir, "certs init --cluster example.com", &[])?;
    for (role, name) in [("proxy", "proxy-1"), ("agent", "a1")] {
        fs::create_dir_all(dir.join("state").join(name))?;
        let deny_list = dir.join(format!("state/{name}/denied.txt"));
        if !deny_list.exists() {
            fs::write(deny_list, "")?;
        }
        let bundle = format!(
            "certs bundle {role} {name} --proxy 127.0.0.1:7443 --output state/{name}/{name}.join"
        );
        prints(dir, &bundle, &[])?;
    }
    Ok(temporary)
}

#[test]
fn the_files_of_setup_are_loaded_and_extended() -> Result {
    let temporary = restore_setup("v0_3/setup")?;
    let dir = temporary.path();
    let parts = [
        "dial_needs_grant = true",
        "user:admin",
        "app.example.com",
        "ops@example.com",
    ];
    prints(dir, "config show --config proxy-1.toml", &parts)?;
    prints(dir, "config show --config a1.toml", &["127.0.0.1:22"])?;
    let add = "setup site www.example.com --agent a1 --target service:web --dir . --dry-run";
    prints(dir, add, &["shared/site-www.example.com.toml"])
}

#[test]
fn the_checksums_and_records_of_setup_are_understood() -> Result {
    let temporary = restore_setup("v0_4/setup")?;
    let dir = temporary.path();
    prints(
        dir,
        "config show --config proxy-1.toml",
        &["service:sso", "group:ops", "user:carol"],
    )?;
    // Setup removes only a file whose checksum matches.
    prints(
        dir,
        "setup site app.example.com --remove --dir . --dry-run",
        &["would remove"],
    )?;
    // Only the record shows that the rule for 127.0.0.1:5432 belongs to the service.
    prints(
        dir,
        "setup allow db --remove --dir . --dry-run",
        &[r#"+ allow = ["127.0.0.1:22", "10.0.0.7:22"]"#],
    )
}

#[test]
fn the_record_in_json_and_the_lifetimes_are_understood() -> Result {
    let temporary = restore_setup("v0_5/setup")?;
    let dir = temporary.path();
    let parts = ["end_revoked = true", "login_url", "group:ops"];
    prints(dir, "config show --config proxy-1.toml", &parts)?;
    // Only the record shows that the rule for 127.0.0.1:22 belongs to the service.
    prints(
        dir,
        "setup allow ssh --remove --dir . --dry-run",
        &[r#"+ allow = ["127.0.0.1:8000", "#],
    )?;
    fs::copy(
        dir.join("signer/lifetimes.toml"),
        dir.join("certs/lifetimes.toml"),
    )?;
    prints(dir, "certs lifetimes --dir certs", &["400 days for agents"])
}

#[test]
fn ports_users_and_the_deny_list_of_an_agent_are_understood() -> Result {
    let temporary = restore_setup("v0_6/setup")?;
    let dir = temporary.path();
    let parts = ["0.0.0.0:2222", "user:bob", "group:ops", "token:wiki-"];
    prints(dir, "config show --config proxy-1.toml", &parts)?;
    // Setup removes only a file whose checksum matches.
    for entry in ["port 2222", "user group:ops", "site app.example.com"] {
        let line = format!("setup {entry} --remove --dir . --dry-run");
        prints(dir, &line, &["would remove"])?;
    }
    prints(dir, "config show --config a1.toml", &["a1/denied.txt"])?;
    prints(dir, "setup deny proxy:proxy-3 --remove --dir .", &[])?;
    let deny_list = fs::read_to_string(dir.join("state/a1/denied.txt"))?;
    assert!(!deny_list.contains("proxy-3"), "{deny_list}");
    Ok(())
}

#[test]
fn the_files_of_config_init_are_valid() -> Result {
    let temporary = restore_setup("v0_6/init")?;
    let dir = temporary.path();
    fs::create_dir(dir.join("conf.d"))?;
    for (role, name) in [("proxy", "proxy-1"), ("agent", "a1")] {
        prints(dir, &format!("certs issue {role} {name}"), &[])?;
        let beside_keys = format!("certs/{role}.toml");
        fs::rename(dir.join(format!("{role}.toml")), dir.join(&beside_keys))?;

        let production = format!("production-{role}.toml");
        let text = fs::read_to_string(dir.join(&production))?;
        let text = text.replace("/var/lib/mesh", "state");
        fs::write(dir.join(&production), text)?;

        for file in [beside_keys, production] {
            prints(dir, &format!("config check --config {file}"), &[])?;
        }
    }
    Ok(())
}

/// Checks the state of a source and its follower, whose copy must have the `shared` parts. Returns the source's history.
fn read_state_of_proxies(setup: &str, shared: &[&str]) -> Result<ProxyHistory> {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");
    let source_dir = fixtures.join(setup).join("state/proxy-1");
    let follower_dir = fixtures.join(setup).join("follower/state/proxy-2");
    let read = |state_dir| SavedSnapshot::read(&SavedSnapshot::path(state_dir))?.context("no file");
    let source = read(&source_dir)?;
    let follower = read(&follower_dir)?;
    assert_eq!(source.followers, ["proxy-2".parse()?]);
    assert_eq!(follower.applied, source.lineage);
    assert_eq!(follower.denials(&"example.com".parse()?).len(), 1);
    follower.copy.context("no copy")?;

    let temporary = restore_setup(setup)?;
    let dir = temporary.path();
    fs::write(dir.join("follower/state/proxy-2/denied.txt"), "")?;
    let bundle = "certs bundle proxy proxy-2 --proxy 127.0.0.1:7443 --output follower/state/proxy-2/proxy-2.join";
    prints(dir, bundle, &[])?;
    prints(dir, "config show --config follower/proxy-2.toml", shared)?;

    let history = ProxyHistory::read(&source_dir)?;
    assert_eq!(history.peers[0].name.as_str(), "proxy-2");
    Ok(history)
}

#[test]
fn the_snapshots_and_the_history_of_proxies_are_read() -> Result {
    for (setup, site, peer) in [
        ("v0_5/setup", "api.example.com", "127.0.0.1:7444"),
        ("v0_6/setup", "app.example.com", "10.0.1.22:7443"),
    ] {
        let history = read_state_of_proxies(setup, &["wiki.example.com", site, "group:ops"])?;
        assert_eq!(history.peers[0].addresses, [peer]);
        assert!(history.entrances.contains(&site.to_owned()));
    }
    Ok(())
}

#[test]
fn the_ssh_ca_and_the_ssh_key_of_a_login_are_read() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    restore(Path::new("v0_5/setup"), dir)?;
    let (ca, _) = exits(dir, &["certs", "ssh-ca", "--dir", "signer"], 0)?;
    let ca = ca.split_whitespace().nth(1).context("no key")?;
    assert!(fs::read_to_string(dir.join("authorized_keys"))?.contains(ca));

    restore(Path::new("v0_5/login"), dir)?;
    let key_file = dir.join("mesh/logins/example.com.ssh");
    let certificate_file = dir.join("mesh/logins/example.com.ssh.pub");
    let key: SshKey = fs::read_to_string(&key_file)?.parse()?;
    let certificate = fs::read_to_string(&certificate_file)?;
    assert!(key.public().is_subject_of(certificate.trim_end()));
    // The login has expired, but a logout still shows that the command finds its files.
    let mut command = binary::command(dir, &["logout"])?;
    command
        .env("XDG_CONFIG_HOME", dir)
        .env_remove("SUDO_UID")
        .env_remove("SSH_AUTH_SOCK");
    checked(&command.output()?, 0)?;
    assert!(!key_file.exists() && !certificate_file.exists());
    Ok(())
}

#[test]
fn the_ticket_in_a_browser_is_accepted() -> Result {
    /// A time at which the ticket was valid.
    const ISSUED: Duration = Duration::from_secs(1_798_977_000);

    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/v0_5/ticket");
    let proxy = Credentials::from_pem(
        &fs::read(dir.join("ca.pem"))?,
        &fs::read(dir.join("proxy-1.pem"))?,
        &fs::read(dir.join("proxy-1.key"))?,
    )?;
    let cookies = fs::read_to_string(dir.join("cookies"))?;
    let cookie = |prefix: &str| {
        let mut all = cookies.trim().split("; ");
        let value = all.find_map(|cookie| cookie.strip_prefix(prefix));
        value.context("no such cookie")
    };
    let der = BASE64URL_NOPAD.decode(cookie("__Host-mesh-ticket=")?.as_bytes())?;
    let ticket = Ticket::verify(&der, &proxy, UnixTime::since_unix_epoch(ISSUED))?.ticket;
    assert_eq!(ticket.name.as_str(), "sso-bob");
    assert_eq!(ticket.groups, ["ops".parse()?]);
    assert_eq!(ticket.address, "bob@example.com");
    assert_eq!(ticket.host, "wiki.example.com");
    assert_eq!(ticket.browser, digest_of(cookie("__Host-mesh-browser=")?));
    Ok(())
}
