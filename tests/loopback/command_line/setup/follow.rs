//! A source in the directory `first`, and its follower in `second`.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::checked;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe};

use super::{cluster, expect, ports, words};

const FIRST: &str = "first/proxy-1.toml";
const SECOND: &str = "second/proxy-2.toml";
const SITE: &str = "site app.localhost --agent a1 --target service:web";
const APPLIED: &str = "proxy-2 has applied the change";

struct Hosts {
    dir: tempfile::TempDir,
    source: SocketAddr,
    /// The command that has set up the source.
    cluster: String,
    /// The follower's ingress. It is not shared, because both proxies are on one host.
    ingress: SocketAddr,
}

impl Hosts {
    fn with_source() -> Result<Self> {
        let source = free_port()?;
        let hosts = Self {
            dir: tempfile::tempdir()?,
            source,
            cluster: cluster(source.port())?,
            ingress: free_port()?,
        };
        hosts.run(&hosts.cluster, 0, "wrote")?;
        Ok(hosts)
    }

    fn add_follower(&self) -> Result {
        let command = |line: String| binary::command(self.dir.path(), &words(&line));
        let mut bundle = command(format!(
            "certs bundle proxy proxy-2 --dir first/signer --proxy {}",
            self.source
        ))?;
        let mut bundle = bundle
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mut setup = command(format!(
            "setup proxy - --advertise {} --follow proxy-1 --dir second {}",
            free_port()?,
            ports()?
        ))?;
        checked(
            &setup
                .stdin(bundle.stdout.take().context("no pipe")?)
                .output()?,
            0,
        )?;
        ensure!(bundle.wait()?.success() && !self.path("second/shared").exists());
        Ok(())
    }

    /// Starts both proxies with a site. Also returns bob's password for it.
    async fn running() -> Result<(Self, [Process; 2], String)> {
        let hosts = Self::with_source()?;
        let first = hosts.start(FIRST)?;
        hosts.add_follower()?;
        for (config, listen) in [(FIRST, free_port()?), (SECOND, hosts.ingress)] {
            hosts.edit(
                config,
                "[admin]",
                &format!("[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\nopen = true\n[admin]"),
            )?;
        }
        let second = hosts.start(SECOND)?;
        hosts
            .saves("first/state/proxy-1/snapshot.json", "proxy-2")
            .await?;
        hosts
            .saves("first/state/proxy-1/history.json", "proxy-2")
            .await?;
        let bob = password(&hosts.change(&format!("{SITE} --password bob"), 0, APPLIED)?)?;
        Ok((hosts, [first, second], bob))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn edit(&self, file: &str, old: &str, new: &str) -> Result {
        let text = fs::read_to_string(self.path(file))?;
        ensure!(text.contains(old), "no {old} in {file}");
        Ok(fs::write(self.path(file), text.replace(old, new))?)
    }

    async fn saves(&self, file: &str, part: &str) -> Result {
        probe::until(&format!("{file} has {part}"), || {
            fs::read_to_string(self.path(file)).is_ok_and(|it| it.contains(part))
        })
        .await
    }

    fn copy(&self, from: &str, to: &str) -> Result {
        let _ = fs::remove_dir_all(self.path(to));
        checked(
            &Command::new("cp")
                .arg("-a")
                .args([from, to].map(|it| self.path(it)))
                .output()?,
            0,
        )
        .map(drop)
    }

    fn start(&self, config: &str) -> Result<Process> {
        let mut proxy = Process::start(self.dir.path(), &["--config", config])?;
        proxy.wait_for_log("proxy started")?;
        Ok(proxy)
    }

    fn run(&self, line: &str, code: i32, part: &str) -> Result<String> {
        let output = expect(self.dir.path(), line, code, part)?;
        ensure!(!output.contains("\ncopy: "), "{output}");
        Ok(output)
    }

    fn change(&self, line: &str, code: i32, part: &str) -> Result<String> {
        self.run(&format!("setup {line} --dir first"), code, part)
    }

    /// Whether the follower accepts a password. It then answers that the agent is missing.
    fn admits(&self, password: &str) -> Result<bool> {
        let (mut stream, mut response) = (TcpStream::connect(self.ingress)?, String::new());
        let request = format!(
            "GET / HTTP/1.1\r\nHost: app.localhost\r\nAuthorization: Bearer {password}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes())?;
        stream.read_to_string(&mut response)?;
        let is_admitted = response.contains("no_agent");
        ensure!(
            is_admitted || response.starts_with("HTTP/1.1 401"),
            "{response}"
        );
        Ok(is_admitted)
    }
}

fn password(output: &str) -> Result<String> {
    let found = output.lines().find_map(|it| it.strip_prefix("password: "));
    Ok(found.context("no password")?.to_owned())
}

#[tokio::test]
async fn a_change_waits_for_a_follower_and_names_a_stopped_one() -> Result {
    let (hosts, [mut first, second], bob) = Hosts::running().await?;
    let carol = password(&hosts.change("password app.localhost carol", 0, APPLIED)?)?;
    ensure!(hosts.admits(&bob)? && hosts.admits(&carol)?);
    hosts.change("password app.localhost bob --remove", 0, APPLIED)?;
    ensure!(!hosts.admits(&bob)?);
    hosts.change("user eve --remove", 0, "denied at proxy-1 and proxy-2")?;
    for line in [SITE, "user bob --agent a1", "port 2222 --remove"] {
        hosts.run(&format!("setup {line} --dir second"), 2, "follows proxy-1")?;
    }

    second.signal("TERM")?;
    first.wait_for_log("disconnected from a peer")?;
    drop(second);
    hosts.change(
        "password app.localhost carol --remove",
        0,
        "proxy-2 is stopped",
    )?;
    hosts.change("user dave --remove", 0, "proxy-2 is stopped")?;
    let _second = hosts.start(SECOND)?;
    ensure!(!probe::eventually("the follower answers", || async { hosts.admits(&carol) }).await?);

    drop(first);
    hosts
        .change(
            "user bob --agent a1",
            0,
            "reaches proxy-2 only while proxy-1 runs",
        )
        .map(drop)
}

#[tokio::test]
async fn passwords_and_users_are_removed_beside_a_typo() -> Result {
    let (hosts, _proxies, bob) = Hosts::running().await?;
    let carol = password(&hosts.change("password app.localhost carol", 0, APPLIED)?)?;
    hosts.change("user eve --agent a1", 0, APPLIED)?;
    let is_refused = |secret: &str| hosts.admits(secret).is_ok_and(|is_admitted| !is_admitted);
    fs::write(hosts.path("first/shared/typo.toml"), "[[site]\n")?;

    hosts.change("password app.localhost dave", 2, "typo.toml")?;
    hosts.change("password app.localhost bob --remove", 0, "typo.toml")?;
    probe::until("bob is refused", || is_refused(&bob)).await?;
    ensure!(hosts.admits(&carol)?);

    let valid = fs::read_to_string(hosts.path(FIRST))?;
    hosts.edit(FIRST, "[admin]", "typo\n[admin]")?;
    let new = password(&hosts.change(
        "password app.localhost carol --replace",
        1,
        "does not work yet",
    )?)?;
    probe::until("carol's first password is refused", || is_refused(&carol)).await?;
    hosts.change("user eve --remove", 1, "the grant of eve stays in force")?;
    hosts.run("agents --identity first/eve.join", 1, "denied")?;

    fs::write(hosts.path(FIRST), valid)?;
    fs::remove_file(hosts.path("first/shared/typo.toml"))?;
    probe::until("the new password works", || {
        hosts.admits(&new).unwrap_or(false)
    })
    .await?;
    ensure!(!hosts.path("first/shared/user-eve.toml").exists());
    Ok(())
}

#[tokio::test]
async fn a_revoked_follower_is_offered_no_copy_of_the_passwords() -> Result {
    let (hosts, [mut first, _second], _) = Hosts::running().await?;
    fs::write(
        hosts.path("first/state/proxy-1/denied.txt"),
        "proxy:proxy-2\n",
    )?;
    first.wait_for_log("disconnected from a peer")?;
    let output = hosts.change("password app.localhost carol", 0, "password: ")?;
    ensure!(!output.contains("proxy-2"), "{output}");
    Ok(())
}

#[tokio::test]
async fn a_rejection_fails_the_change_and_the_promotion_but_passwords_still_go() -> Result {
    let (hosts, [first, _second], bob) = Hosts::running().await?;
    // The source takes the port of this host first.
    let port = free_port()?;
    hosts.change(
        &format!("port {} --agent a1 --target service:ssh", port.port()),
        1,
        "proxy-2 rejects the change",
    )?;

    fs::write(hosts.path("first/outside.tokens"), "")?;
    let site = "[[site]]\nname = 'b.localhost'\nagent = 'a1'\ntarget = 'service:b'\nauth.tokens_file = '../outside.tokens'\n";
    fs::write(hosts.path("first/shared/b.toml"), site)?;
    hosts.change("user carol --agent a1", 1, "proxy-2 would reject")?;
    ensure!(!hosts.path("first/shared/user-carol.toml").exists() && hosts.admits(&bob)?);
    hosts.change(
        "password app.localhost bob --remove",
        1,
        "outside the directory",
    )?;
    ensure!(!hosts.admits(&bob)?);

    let config = fs::read_to_string(hosts.path(SECOND))?;
    let admin = config
        .split_once("[admin]")
        .and_then(|it| it.1.split('"').nth(1))
        .context("no admin listener")?;
    hosts.run(
        &format!("access --admin {admin}"),
        0,
        "has rejected snapshot",
    )?;
    drop(first);
    let saved = hosts.path("second/state/proxy-2/snapshot.json");
    probe::until("the removal is saved", || {
        fs::read_to_string(&saved).is_ok_and(|it| !it.contains(&bob))
    })
    .await?;
    hosts.run("setup source --dir second", 1, "--accept-outdated")?;
    ensure!(!hosts.path("second/shared").exists());
    hosts.run(
        "setup source --dir second --accept-outdated",
        0,
        "setup follow proxy-2",
    )?;
    ensure!(!hosts.admits(&bob)?);
    Ok(())
}

#[tokio::test]
async fn a_follower_takes_over_and_the_former_source_follows_it() -> Result {
    let (hosts, [first, _second], bob) = Hosts::running().await?;
    let saved = "second/state/proxy-2/snapshot.json";
    hosts.copy(saved, "older.json")?;
    hosts.change("follow proxy-2", 1, "proxy-2 offers no config")?;
    // Each proxy has a key that the other one lacks.
    hosts.edit(SECOND, "dial_needs_grant = true", "read_needs_grant = true")?;
    hosts.change("user eve --remove", 0, "denied at proxy-1 and proxy-2")?;
    hosts.change("user fred --agent a1", 0, APPLIED)?;
    hosts.saves(saved, "user-fred").await?;
    drop(first);
    // As though a full disk had kept the older file.
    hosts.copy(saved, "newer.json")?;
    hosts.copy("older.json", saved)?;
    hosts.run("setup source --dir second", 1, "has not saved")?;
    hosts.copy("newer.json", saved)?;
    hosts.run("setup source --dir second", 0, "wrote")?;
    hosts.run("setup source --dir second", 0, "kept")?;
    for key in ["dial_needs_grant = true", "read_needs_grant = true"] {
        hosts.run(&format!("config show --config {SECOND}"), 0, key)?;
    }
    hosts
        .saves("second/state/proxy-2/denials.json", "user/eve")
        .await?;
    ensure!(hosts.admits(&bob)?);
    let line = "setup password app.localhost dave --dir second";
    expect(hosts.dir.path(), line, 0, "still follows a former source")?;

    let site = "[[site]]\nname = 'b.localhost'\nagent = 'a1'\ntarget = 'service:b'\n";
    fs::write(hosts.path("first/shared/b.toml"), site)?;
    let _first = hosts.start(FIRST)?;
    hosts.change("follow proxy-9", 2, "knows no address")?;
    hosts.change("follow proxy-2 --dry-run", 0, "replace those of this proxy")?;
    let output = hosts.change("follow proxy-2", 0, "has the config of proxy-2")?;
    for line in [
        "lost by clients without authentication: site b.localhost/ at",
        "-dave: site app.localhost/ at",
    ] {
        ensure!(output.contains(line), "{output}");
    }
    ensure!(
        !hosts.path("first/shared").exists()
            && hosts.path("first/shared.replaced-1/access.toml").exists()
    );
    hosts.run(
        "setup password app.localhost bob --remove --dir second",
        0,
        "proxy-1 has applied",
    )?;
    // The CA key has stayed on the first host.
    hosts.change("user carol --agent a1", 0, "follows proxy-2")?;
    ensure!(hosts.path("first/carol.join").exists());
    Ok(())
}

#[tokio::test]
async fn a_saved_copy_does_not_hide_a_wrong_address_of_the_source() -> Result {
    let (hosts, [first, mut second], _) = Hosts::running().await?;
    first.signal("TERM")?;
    second.wait_for_log("disconnected from a peer")?;
    drop(first);
    let line = format!("setup follow proxy-1 --proxy {} --dir second", free_port()?);
    hosts
        .run(&line, 0, "receives no changes from proxy-1")
        .map(drop)
}

#[tokio::test]
async fn a_restored_source_recovers_in_either_direction() -> Result {
    let (hosts, [mut first, _second], bob) = Hosts::running().await?;
    let recover = |line: &str, code, part| {
        hosts.run(
            &format!("config recover {line} --config {FIRST}"),
            code,
            part,
        )
    };
    recover("--from proxy-2", 0, "is not behind")?;
    // cp fails if a temporary file of the proxy vanishes.
    first.signal("STOP")?;
    hosts.copy("first", "backup")?;
    first.signal("CONT")?;
    fs::rename(
        hosts.path("backup/shared/access.toml"),
        hosts.path("access.toml"),
    )?;
    std::os::unix::fs::symlink("../../access.toml", hosts.path("backup/shared/access.toml"))?;
    fs::write(
        hosts.path("backup/shared/old.toml"),
        "[[grant]]\nwho = ['user:eve']\nmay = ['dial']\n",
    )?;
    hosts.change("password app.localhost bob --remove", 0, APPLIED)?;
    hosts.change("user carol --agent a1", 0, APPLIED)?;
    for (direction, is_old) in [("--from proxy-2", false), ("--keep", true)] {
        drop(first);
        hosts.copy("backup", "first")?;
        first = hosts.start(FIRST)?;
        recover("--from proxy-9", 1, "or name proxy-2")?;
        ensure!(!hosts.admits(&bob)?);
        let preview = recover(&format!("{direction} --dry-run"), 0, "access:")?;
        ensure!(hosts.path("first/shared/old.toml").exists() && !hosts.admits(&bob)?);
        let output = recover(direction, 0, APPLIED)?;
        let (of_backup, of_follower) = if is_old {
            ("gained", "lost")
        } else {
            ("lost", "gained")
        };
        for (effect, who) in [
            (of_backup, "-bob: site"),
            (of_backup, "user:eve: dial"),
            (of_follower, "user:carol: dial"),
        ] {
            let is_listed =
                |line: &str| line.starts_with(&format!("  {effect} by ")) && line.contains(who);
            ensure!(
                preview.lines().any(is_listed) && output.lines().any(is_listed),
                "{preview}{output}"
            );
        }
        ensure!(hosts.path("first/shared/access.toml").is_symlink());
        assert_eq!(hosts.admits(&bob)?, is_old);
        assert_eq!(hosts.path("first/shared/old.toml").exists(), is_old);
        assert_eq!(hosts.path("first/shared/user-carol.toml").exists(), !is_old);
        ensure!(
            !hosts
                .path("first/state/proxy-1/snapshot-fetched.json")
                .exists()
        );
    }
    Ok(())
}

#[test]
fn a_revoked_proxy_is_no_source_at_the_first_contact() -> Result {
    let hosts = Hosts::with_source()?;
    let _first = hosts.start(FIRST)?;
    fs::write(
        hosts.path("old.txt"),
        "user:eve\nproxy:proxy-1 # stolen\nserial 4f:0a\n",
    )?;
    // The directory of the CA keeps the records for later join files.
    for name in ["proxy-8", "proxy-9"] {
        let line = format!(
            "certs bundle proxy {name} --dir first/signer --deny old.txt --output {name}.join"
        );
        hosts.run(&line, 0, "wrote")?;
    }
    hosts.add_follower()?;
    let join = fs::read_to_string(hosts.path("second/state/proxy-2/proxy-2.join"))?;
    assert_eq!(join.matches("# record: ").count(), 2);
    let mut second = hosts.start(SECOND)?;
    second.wait_for_log("denied")?;
    ensure!(
        !second.log().contains("connected to a peer"),
        "{}",
        second.log()
    );
    Ok(())
}

#[test]
fn a_repeated_command_keeps_the_role_of_the_proxy() -> Result {
    let hosts = Hosts::with_source()?;
    let repeat = || {
        let before = fs::read(hosts.path(FIRST))?;
        hosts.run(&hosts.cluster, 0, "kept")?;
        ensure!(fs::read(hosts.path(FIRST))? == before);
        Ok(())
    };
    let original = fs::read_to_string(hosts.path(FIRST))?;
    // The config of version 0.4.0.
    hosts.edit(FIRST, "serve_config = \"shared\"\n", "")?;
    repeat()?;
    hosts.run(
        &format!("{} --serve-config", hosts.cluster),
        1,
        "proxy-1.toml exists and differs",
    )?;
    hosts.change("source", 0, "+ serve_config")?;
    repeat()?;

    fs::write(hosts.path(FIRST), original)?;
    let _peer = hosts.start(FIRST)?;
    hosts.add_follower()?;
    hosts.run(
        "setup source --dir second --accept-outdated",
        1,
        "has no copy",
    )?;
    let again = format!("setup follow proxy-3 --proxy {} --dir second", free_port()?);
    let output = hosts.run(&again, 0, "+ follow = \"proxy-3\"")?;
    ensure!(
        output.contains(&format!("+ peers = [\"{}\", ", hosts.source)),
        "{output}"
    );
    ensure!(output.contains("cannot list the passwords"), "{output}");
    Ok(())
}

/// The next command of the guide, `mesh setup follow` at another proxy, needs the new source.
#[tokio::test]
async fn a_promotion_is_not_complete_after_another_reload() -> Result {
    let (hosts, [_first, second], _) = Hosts::running().await?;
    second.reloads_after(|| hosts.edit(SECOND, "role = ", "reload_on = 'signal'\nrole = "))?;
    let old = fs::read(hosts.path(SECOND))?;
    let mut promotion = Process::start(hosts.dir.path(), &words("setup source --dir second"))?;
    promotion.wait_for_log("waiting for proxy-2 to apply the change")?;
    // As though a reload had read the config just before the command replaced it.
    promotion.signal("STOP")?;
    let new = fs::read(hosts.path(SECOND))?;
    fs::write(hosts.path(SECOND), old)?;
    second.logs_after("nothing has changed", || second.signal("HUP"))?;
    fs::write(hosts.path(SECOND), new)?;
    promotion.signal("CONT")?;
    assert_eq!(promotion.wait()?.code(), Some(1), "{}", promotion.log());
    promotion.wait_for_log("proxy-2 has not read all changes")?;
    promotion.wait_for_log("proxy-2 is not the source yet")?;
    second.reloads_after(|| second.signal("HUP"))?;
    hosts
        .change("follow proxy-2", 0, "has the config of proxy-2")
        .map(drop)
}
