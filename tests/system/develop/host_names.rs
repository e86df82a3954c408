//! `start --names` with the real sudo. The hosts file and the tables are those of the test's laptop.

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::Process;

use super::support::{DEV, Host, OTHER, Office, ROOT};

pub(super) fn with_sudo() -> Result<Office> {
    let office = Office::start()?;
    allow_sudo(&office.laptop)?;
    Ok(office)
}

pub(super) fn allow_sudo(laptop: &Host) -> Result {
    laptop.sh(
        ROOT,
        r"printf 'Defaults !fqdn, !pam_session, !pam_acct_mgmt, always_set_home\ndev ALL=(ALL) NOPASSWD: ALL\n' >/etc/sudoers
        printf '127.0.0.1 localhost %s\r\n# \377\n10.99.0.9 printer' $(uname -n) >/etc/hosts
        cp /etc/hosts /etc/hosts.before; mkdir /run/sudo
        mkdir bin; ln -s /bin/false bin/nft",
    )?;
    Ok(())
}

fn start(laptop: &Host, workload: &str) -> Result<Process> {
    laptop.start(
        DEV,
        // Root must not run the developer's `nft`.
        &format!("env PATH=/home/dev/bin:$PATH sudo -E mesh session start {workload} --names"),
        "isolation: host",
    )
}

/// Returns shell code that sets `session` and `child` to the ids of the processes below `sudo`.
fn pids(sudo: &Process) -> String {
    format!(
        "session=$(pgrep -P {}); child=$(pgrep -P $session)",
        sudo.id()
    )
}

fn assert_restored(laptop: &Host) -> Result {
    assert_eq!(
        laptop.sh(
            ROOT,
            "cmp /etc/hosts /etc/hosts.before; nft list ruleset; find /run -name 'mesh*'"
        )?,
        ""
    );
    Ok(())
}

#[test]
fn names_serve_the_developers_programs_outside_the_session() -> Result {
    let mut office = with_sudo()?;
    let mut sudo = start(&office.laptop, "a1/web")?;
    office.reconfigure("www.internal", "new.internal")?;
    let laptop = &office.laptop;
    assert_eq!(
        laptop.sh(
            DEV,
            "echo mine >index.html; busybox httpd -p 8080; eventually curl new.internal
            curl -sS users.shop orders:8080 localhost:8080; curl -s users:8080 || echo refused
            sudo curl -sS users; mesh session exec a1/web -- printenv REGION; test ! -e /etc/web"
        )?,
        "users\norders\nmine\nrefused\nusers\nnorth"
    );
    assert_eq!(
        laptop.sh(OTHER, "curl -s users || echo rejected")?,
        "rejected"
    );
    assert_eq!(
        laptop.sh(
            ROOT,
            &format!(
                "{}; echo $(ps -o ruid=,euid=,suid=,egid=,supgid= $session) $(ps -o euid= $child)",
                pids(&sudo)
            )
        )?,
        "2001 2001 2001 2001 2001 0"
    );
    // A session in a namespace has its own names, also with another identity.
    laptop.sh(
        DEV,
        "mesh session exec a1/web --identity /shared/bob.pem -- curl -sS users",
    )?;
    for change in [
        "nft flush ruleset",
        "sed -i /users/d /etc/hosts",
        "cp /etc/hosts.before /etc/new; mv /etc/new /etc/hosts",
    ] {
        laptop.sh(ROOT, &format!("{change}; eventually curl users"))?;
    }
    laptop.sh(DEV, "mesh session close")?;
    assert!(sudo.wait()?.success());
    sudo.wait_for_log("nothing is left")?;
    assert_restored(laptop)
}

#[test]
fn hosts_file_is_restored_after_sigkill() -> Result {
    const BOTH: &str = "kill -STOP $session; kill -9 $child $session";
    let office = with_sudo()?;
    let laptop = &office.laptop;
    let reboot = format!("{BOTH}; rm /run/mesh*; nft flush ruleset");
    for (kill, needs_root) in [
        ("kill -9 $session", false),
        ("kill $child $session", false),
        ("kill -9 $child", true),
        (BOTH, true),
        (&reboot, true),
    ] {
        let mut sudo = start(laptop, "a1/web")?;
        // sudo stops with its command.
        laptop.sh(
            ROOT,
            &format!(
                "{}; {kill}; eventually 'kill -CONT {}; test ! -e /proc/$session'",
                pids(&sudo),
                sudo.id()
            ),
        )?;
        sudo.wait()?;
        let listed = laptop.sh(DEV, "mesh session list 2>&1")?;
        assert_eq!(
            listed.contains("with sudo to remove them"),
            needs_root,
            "{kill}: {listed}"
        );
        if kill == reboot {
            start(laptop, "a1/web --identity /shared/bob.pem")
                .and_then(|_sudo| laptop.sh(DEV, "mesh session close"))?;
        } else if needs_root {
            laptop.sh(DEV, "sudo mesh session list")?;
        }
        assert_restored(laptop)?;
    }
    Ok(())
}

#[test]
fn hosts_file_keeps_concurrent_edits_and_sessions() -> Result {
    let office = with_sudo()?;
    let laptop = &office.laptop;
    let sessions = [start(laptop, "a1/web")?, start(laptop, "a1/jobs")?];
    laptop.sh(
        ROOT,
        "sed -i '1i ::2 edited' /etc/hosts /etc/hosts.before; mesh session list",
    )?;
    laptop.exits(
        DEV,
        "sudo -E mesh session start a1/web --names --identity /shared/bob.pem",
        1,
        "another agent or identity",
    )?;
    for mut sudo in sessions {
        assert_eq!(laptop.sh(DEV, "curl -sS users")?, "users");
        sudo.signal("INT")?;
        assert!(sudo.wait()?.success());
    }
    assert_restored(laptop)
}

#[test]
fn failed_start_with_names_changes_nothing() -> Result {
    let office = with_sudo()?;
    let laptop = &office.laptop;
    let command = "mesh session start a1/web --names";
    laptop.exits(DEV, command, 1, "sudo -E")?;
    laptop.exits(
        ROOT,
        &format!("setpriv --bounding-set=-net_admin --inh-caps=-all {command}"),
        1,
        "CAP_NET_ADMIN",
    )?;
    laptop.exits(
        ROOT,
        &format!("mount --bind -o ro /etc/hosts /etc/hosts; {command}"),
        1,
        "Read-only",
    )?;
    assert!(
        laptop
            .sh(DEV, "mesh session doctor")?
            .contains("ok       --names")
    );
    assert_restored(laptop)
}

#[test]
fn reformatted_hosts_file_keeps_no_line_of_the_session() -> Result {
    let office = with_sudo()?;
    let laptop = &office.laptop;
    for edit in [
        "sed '/^#/d'",
        r"sed 's/ /\t/g'",
        "sed 's/^/  /'",
        "sed 's/ # .*//'",
        r"sed 's/^127\.1\./# &/'",
        r"sed 's/$/\r/'",
        "sort",
    ] {
        laptop.sh(ROOT, r"printf '# own\n127.0.0.1 localhost %s\n127.1.0.1 own\n' $(uname -n) | tee /etc/hosts >/etc/hosts.before")?;
        let mut sudo = start(laptop, "a1/web")?;
        laptop.sh(ROOT, &format!("for file in /etc/hosts /etc/hosts.before; do {edit} $file >/etc/new; mv /etc/new $file; done"))?;
        sudo.signal("INT")?;
        assert!(sudo.wait()?.success());
        assert_restored(laptop).context(edit)?;
    }
    Ok(())
}

#[test]
fn volumes_are_mounted_as_the_developer() -> Result {
    let mut office = with_sudo()?;
    office.reconfigure("secrets_for", "volumes = [{ name = 'data', path = '/srv/users', mount = '/data', write = true }]\nsecrets_for")?;
    let (laptop, mount) = (&office.laptop, "mesh session mount data data --write");
    for end in ["mesh session close", "kill -9 $session"] {
        let mut sudo = start(laptop, "a1/web")?;
        for (verb, code) in [("mount data data", 1), ("list", 0), ("close", 0)] {
            laptop.exits(
                DEV,
                &format!("sudo -E mesh session {verb}"),
                code,
                "only the sessions of root",
            )?;
        }
        assert_eq!(
            laptop.sh(
                DEV,
                &format!("{mount} >&2; cp data/index.html data/copy; stat -c %u data/copy")
            )?,
            "2001"
        );
        assert_eq!(
            office.remote.sh(ROOT, "cd /srv/users; cat copy; rm copy")?,
            "users"
        );
        laptop.exits(DEV, mount, 1, "end it with --stop first")?;
        laptop.exits(OTHER, "cat data/index.html", 1, "Permission denied")?;
        laptop.sh(DEV, &format!("{}; {end}", pids(&sudo)))?;
        sudo.wait()?;
        assert_eq!(laptop.sh(DEV, "mesh session list >&2; ls")?, "bin");
        assert_restored(laptop)?;
    }
    Ok(())
}
