//! `mesh ssh-config` with real ssh and sshd.

use std::fs;
use std::process::Command;

use mesh_harness::processes::Fleet;
use mesh_harness::programs::{self, run};
use mesh_harness::sshd::Sshd;
use mesh_harness::{Result, binary};

use super::support::{Account, bundle, cluster};

const HOST: &str = "a1.test.example.com";

/// Returns a shell for `script` in the account, which has only `mesh` in its `bin`.
fn shell(account: &Account, script: &str) -> Result<Command> {
    let mut shell = programs::command("sh")?;
    let path = std::env::var("PATH")?;
    shell
        .args(["-ec", script])
        .env_clear()
        .env("HOME", account.home())
        .env("PATH", format!("{}/bin:{path}", account.home().display()))
        .current_dir(account.home());
    Ok(shell)
}

/// Runs the two commands of a new user. `config` is the previous config of ssh.
fn set_up(account: &Account, file: &str, config: &str) -> Result {
    fs::create_dir(account.home().join("bin"))?;
    std::os::unix::fs::symlink(binary::path()?, account.home().join("bin/mesh"))?;
    account.write("alice.join", file)?;
    account.write("config", config)?;
    let script = "mesh login alice.join; mesh ssh-config >> config";
    run(&mut shell(account, script)?)?.must().map(drop)
}

/// Returns a user's own config, which lacks the last line end.
fn config(sshd: &Sshd) -> String {
    format!(
        "Port {}\nIdentityFile {}\nUserKnownHostsFile {}\nStrictHostKeyChecking accept-new\n\
         IdentitiesOnly yes\nBatchMode yes\nHost db\nHostName {HOST}",
        sshd.addr().port(),
        sshd.key().display(),
        sshd.path("known_hosts").display()
    )
}

/// Runs a function of `ssh_jobs.py`.
fn job(name: &str) -> Result {
    job_with(name, "")
}

/// `options` are those of `mesh ssh-config`.
fn job_with(name: &str, options: &str) -> Result {
    let (fleet, account, sshd) = (cluster("")?, Account::new()?, Sshd::start(None)?);
    // Paramiko does not expand the `%%` in the path of the account.
    let plain = tempfile::tempdir()?;
    let join = plain.path().join("alice.join");
    let file = bundle(&fleet, "user", "alice")?;
    fs::write(&join, &file)?;
    set_up(&account, &file, "")?;
    account.write("config", config(&sshd))?;
    account.write("jobs.py", include_str!("ssh_jobs.py"))?;
    let script = format!(
        "chmod 600 {join}; PATH= {} ssh-config {options} --identity {join} >> config; exec /usr/bin/python3 jobs.py {name}",
        binary::path()?.display(),
        join = join.display()
    );
    run(&mut shell(&account, &script)?)?.must().map(drop)
}

#[test]
fn signals_of_the_terminal_reach_only_ssh() -> Result {
    job("signals")
}

#[test]
fn no_process_stays_after_ssh_is_killed_at_a_hung_target() -> Result {
    job("hung_target")
}

#[test]
fn an_end_of_file_passes_through_a_socket() -> Result {
    job("one_socket")
}

#[test]
fn paramiko_reads_the_lines() -> Result {
    job("with_paramiko")
}

#[test]
fn ssh_and_paramiko_read_host_lines() -> Result {
    job_with("with_host_lines", "--host-lines")
}

#[test]
fn host_lines_are_appended_once_and_report_an_earlier_match() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    account.login(&bundle(&fleet, "user", "alice")?)?;
    let append = "ssh-config --host-lines --append";
    assert!(!account.mesh(append, 0, "now has")?.contains("warning"));
    account.mesh(append, 0, "already has")?;
    account.mesh("ssh-config", 0, "--host-lines")?;
    account.mesh(
        "ssh-config a1 --append",
        0,
        "config:4: ssh uses the first match",
    )?;
    account.mesh(append, 0, "config:10: some programs cannot read Match")?;
    Ok(())
}

#[test]
fn one_file_and_two_commands_lead_to_ssh() -> Result {
    let (fleet, account, remote) = (cluster("")?, Account::new()?, tempfile::tempdir()?);
    let sshd = Sshd::start(None)?;
    let (port, known_hosts) = (sshd.addr().port(), sshd.path("known_hosts"));
    set_up(&account, &bundle(&fleet, "user", "alice")?, &config(&sshd))?;

    // The lines depend on neither the environment nor the current login.
    let script = format!(
        "export HOME=/nonexistent MESH_PROXY=quic://invalid MESH_IDENTITY=missing.pem
        ssh -F config {HOST} echo ssh
        ssh -F config db true; ssh -F config A1.Test.Example.com true
        echo scp > file; scp -F config file {HOST}:{remote}/copy
        rsync -e 'ssh -F config' {HOST}:{remote}/copy back; cat back
        git init -q --bare {remote}/repository
        GIT_SSH_COMMAND='ssh -F config' git ls-remote {HOST}:{remote}/repository
        ssh -F config -J {HOST} 127.0.0.1 echo jump",
        remote = remote.path().display()
    );
    let finished = run(&mut shell(&account, &script)?)?.must()?;
    assert_eq!(finished.text(), "ssh\nscp\njump\n");
    let known = fs::read_to_string(known_hosts)?;
    assert!(known.starts_with(&format!("[{HOST}]:{port} ")), "{known}");

    account.mesh("logout", 0, "logged out")?;
    for options in ["", "-oControlPersist=1 -oControlPath=shared"] {
        let script = format!("ssh -F config {options} {HOST} true");
        let error = run(&mut shell(&account, &script)?)?.stderr;
        let shown = error.matches("not logged in to test.example.com");
        assert_eq!(shown.count(), 1, "{error}");
    }
    Ok(())
}

#[test]
fn the_step_of_login_works_with_a_grant_for_the_service() -> Result {
    let (mut fleet, account, sshd) = (Fleet::new(1, 1)?, Account::new()?, Sshd::start(None)?);
    fleet.start_proxy(
        0,
        1,
        "[[grant]]\nwho = ['user:alice']\nmay = ['dial']\ntargets = ['service:ssh']",
    )?;
    let _agent = fleet
        .agent("a1", &fleet.addresses())
        .table("agent", &format!("allow = ['{}']", sshd.addr()))
        .text(&format!(
            "[[service]]\nname = 'ssh'\naddress = '{}'",
            sshd.addr()
        ))
        .connect()?;
    let step = "ssh-config --append";
    assert!(
        account
            .login(&bundle(&fleet, "user", "alice")?)?
            .contains(step)
    );
    account.mesh(step, 0, "now has")?;
    let lines = fs::read_to_string(account.home().join(".ssh/config"))?;
    account.write("config", config(&sshd) + &lines)?;
    let ssh = |port: u16| {
        run(&mut shell(
            &account,
            &format!("ssh -F config -p {port} {HOST} true"),
        )?)
    };
    ssh(22)?.must()?;
    // Another port is another server, and a target without the flag is never replaced.
    assert!(ssh(2222)?.stderr.contains("cannot reach"));
    account.mesh("forward --stdio a1/127.0.0.1:22", 1, "cannot reach")?;
    Ok(())
}

#[test]
fn host_names_stay_text_in_the_proxy_command() -> Result {
    let (fleet, account) = (cluster("")?, Account::new()?);
    set_up(&account, &bundle(&fleet, "user", "alice")?, "")?;
    // Recent versions of ssh reject most of these names as arguments, and none as `HostName`.
    let config = fs::read_to_string(account.home().join("config"))?;
    for (name, reaches_mesh) in [
        ("$(>marker)", true),
        ("`>marker`", true),
        ("--proxy=x", true),
        ("'$(>marker)'", false),
        ("a1/unix:/x", false),
        ("a1.below", false),
    ] {
        let alias = format!("Host alias\nHostName \"{name}.test.example.com\"\n");
        account.write("aliased", alias + &config)?;
        let shown = run(&mut shell(&account, "ssh -F aliased -G alias")?)?.must()?;
        assert_eq!(
            shown.text().contains("proxycommand"),
            reaches_mesh,
            "{name}"
        );
        if reaches_mesh {
            let error = run(&mut shell(&account, "ssh -F aliased alias true")?)?.stderr;
            assert!(error.contains("error: --stdio"), "{name}: {error}");
            assert!(!account.home().join("marker").exists(), "{name}");
        }
    }
    Ok(())
}
