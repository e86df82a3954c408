//! Renewals of nodes that cannot write their join files, and whose configs name no state directory.

use std::fs;
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::process::Command;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::checked;
use mesh_harness::probe::until;
use mesh_harness::wall_clock::MovableClock;
use mesh_harness::{Result, programs};

use super::{DAY, DUE, RENEWED, Renewals};

const CONNECTED: &str = "connected to a proxy";

/// An account that is not root.
const OTHER: u32 = 2001;

/// Returns the command `mesh ARGS` after a script in a mount namespace, in which the directory `etc` is read-only. Its
/// only place for state is the home `home`, unless the script sets another.
fn on_host(cluster: &Renewals, script: &str, args: &str) -> Result<Command> {
    for directory in ["etc", "home"] {
        fs::create_dir_all(cluster.path(directory))?;
    }
    let script = format!("mount --bind -o ro etc etc\n{script}\nexec \"$0\" {args}");
    let mesh = binary::program()?;
    let mut command = programs::command("unshare")?;
    command
        .current_dir(cluster.fleet.dir())
        .args(["--mount", "sh", "-ec", &script])
        .arg(mesh.get_program())
        .envs(
            mesh.get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        )
        .env("HOME", cluster.path("home"))
        .env_remove("STATE_DIRECTORY")
        .env_remove("XDG_STATE_HOME");
    Ok(command)
}

fn start(cluster: &Renewals, script: &str, args: &str, logged: &str) -> Result<Process> {
    let mut process = Process::spawn(on_host(cluster, script, args)?)?;
    process.wait_for_log(logged)?;
    Ok(process)
}

/// Writes a join file of the agent `a1` into `etc`.
fn install(cluster: &Renewals, file: &str, left_secs: i64) -> Result {
    cluster.bundle(Kind::Agent, "a1", left_secs)?;
    fs::create_dir_all(cluster.path("etc"))?;
    Ok(fs::rename(
        cluster.path("a1.join"),
        cluster.path("etc").join(file),
    )?)
}

fn renewals_at_home(cluster: &Renewals) -> Result<Vec<PathBuf>> {
    let directory = cluster.path("home/.local/state/mesh/nodes/example.com/agent/a1");
    let files = fs::read_dir(directory)?.flatten().map(|entry| entry.path());
    Ok(files
        .filter(|file| file.extension().is_some_and(|end| end == "join"))
        .collect())
}

#[test]
fn agents_restart_with_their_renewals_after_their_join_files_have_expired() -> Result {
    // Two processes of one agent, of which one has its identity from a variable.
    const AGENTS: [(&str, &str); 2] = [
        ("", "--join etc/first.join"),
        ("export MESH__JOIN=\"$(cat etc/second.join)\"", ""),
    ];
    let clock = MovableClock::new()?;
    let cluster = Renewals::new()?;
    let nodes = (cluster.proxy()?, cluster.signer()?);
    install(&cluster, "first.join", DUE)?;
    install(&cluster, "second.join", DUE)?;
    for (script, args) in AGENTS {
        start(&cluster, script, args, RENEWED)?;
    }
    assert_eq!(renewals_at_home(&cluster)?.len(), 2);
    drop(nodes);

    clock.set_ahead(DUE + DAY)?;
    let _proxy = cluster.proxy()?;
    cluster.run("config check --join etc/first.join", 2, "expired")?;
    for (script, args) in AGENTS {
        start(&cluster, script, args, CONNECTED)?;
    }
    start(
        &cluster,
        "",
        "--join etc/first.join --state-dir named",
        CONNECTED,
    )?;

    // Neither a replaced join file nor one of a new cluster with the same names gets a saved renewal.
    let check = || on_host(&cluster, "", "config check --join etc/first.join");
    checked(&check()?.output()?, 0)?;
    for issuer in [&cluster, &Renewals::new()?] {
        install(issuer, "new.join", DUE)?;
        fs::rename(issuer.path("etc/new.join"), cluster.path("etc/first.join"))?;
        let (_, errors) = checked(&check()?.output()?, 2)?;
        ensure!(
            errors.contains("first.join: the certificate of agent a1 expired"),
            "{errors}"
        );
    }
    Ok(())
}

#[test]
fn a_renewal_outlasts_a_join_file_in_memory() -> Result {
    let cluster = Renewals::new()?;
    let _nodes = (cluster.proxy()?, cluster.signer()?);
    install(&cluster, "a1.join", DUE)?;
    let boot = "mkdir -p ram; mount -t tmpfs none ram; cp etc/a1.join ram";
    let script = format!("{boot}; mount -t tmpfs none home");
    let agent = start(&cluster, &script, "--join ram/a1.join", RENEWED)?;
    ensure!(agent.log().contains("may be lost"), "{}", agent.log());
    drop(agent);

    start(&cluster, boot, "--join ram/a1.join", RENEWED)?;
    assert_eq!(renewals_at_home(&cluster)?.len(), 1);
    Ok(())
}

#[test]
fn a_renewal_removes_those_that_have_expired() -> Result {
    let cluster = Renewals::new()?;
    let _nodes = (cluster.proxy()?, cluster.signer()?);
    let directory = cluster.path("home/.local/state/mesh/nodes/example.com/agent/a1");
    fs::create_dir_all(&directory)?;
    cluster.bundle(Kind::Agent, "a1", -DAY)?;
    let expired = directory.join("renewed-00.join");
    fs::rename(cluster.path("a1.join"), &expired)?;
    install(&cluster, "a1.join", DUE)?;
    start(&cluster, "", "--join etc/a1.join", RENEWED)?;
    ensure!(!expired.exists());
    assert_eq!(renewals_at_home(&cluster)?.len(), 1);
    Ok(())
}

#[tokio::test]
async fn a_renewal_in_memory_or_on_a_read_only_host_is_reported() -> Result {
    let cluster = Renewals::new()?;
    let _nodes = (cluster.proxy()?, cluster.signer()?);
    install(&cluster, "a1.join", DUE)?;
    let is_reported = || {
        let status = cluster.report("status");
        status.is_ok_and(|text| text.contains("is not saved: a1"))
    };
    for (script, warning) in [
        ("mount -t tmpfs none home", "mount a volume there"),
        ("mount --bind -o ro home home", "Read-only file system"),
    ] {
        let mut agent = start(&cluster, script, "--join etc/a1.join", RENEWED)?;
        ensure!(agent.log().contains(warning), "{}", agent.log());
        until("the status names the agent", is_reported).await?;
        ensure!(
            !agent.log().contains("addresses of proxies"),
            "{}",
            agent.log()
        );
        agent.signal("TERM")?;
        agent.wait()?;
        until("the agent has left", || !is_reported()).await?;
    }

    // An operator who names the directory knows its file system.
    let script = "mount -t tmpfs none home; export STATE_DIRECTORY=$PWD/home";
    let args = "--join etc/a1.join --state-dir \"$STATE_DIRECTORY\"";
    let agent = start(&cluster, script, args, RENEWED)?;
    ensure!(!agent.log().contains("mount a volume"), "{}", agent.log());
    Ok(())
}

#[test]
fn a_proxy_on_a_read_only_host_has_no_problem() -> Result {
    let cluster = Renewals::new()?;
    cluster.bundle(Kind::Proxy, "p1", 89 * DAY)?;
    let args = format!(
        "--join p1.join --set quic.listen={} --set admin.listen={}",
        cluster.quic, cluster.admin
    );
    let proxy = start(
        &cluster,
        "mount --bind -o ro home home",
        &args,
        "proxy started",
    )?;
    ensure!(!cluster.report("status --json")?.contains("state_dir"));
    ensure!(!proxy.log().contains("cannot be stored"), "{}", proxy.log());
    Ok(())
}

#[test]
fn root_writes_nothing_into_the_home_of_another_account_or_a_missing_one() -> Result {
    let cluster = Renewals::new()?;
    cluster.bundle(Kind::Proxy, "p1", 89 * DAY)?;
    let other = cluster.path("other");
    fs::create_dir(&other)?;
    chown(&other, Some(OTHER), None)?;
    let args = format!("--join p1.join --set quic.listen={}", cluster.quic);
    for variables in [
        "HOME=$PWD/other XDG_STATE_HOME=$PWD/other/state",
        "HOME=$PWD/missing",
    ] {
        let script = format!(
            "echo \"root:x:0:0::$PWD/home:/bin/sh\" >passwd; mount --bind passwd /etc/passwd; export {variables}"
        );
        let proxy = start(&cluster, &script, &args, "proxy started")?;
        ensure!(
            proxy.log().contains("/home/.local/state/mesh/nodes"),
            "{}",
            proxy.log()
        );
    }
    assert_eq!(fs::read_dir(other)?.count(), 0);
    ensure!(!cluster.path("missing").exists());
    Ok(())
}
