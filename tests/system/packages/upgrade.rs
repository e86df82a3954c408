//! `mesh-upgrade` under a real systemd, while users send requests.

use std::fs;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::machine::Machine;

use crate::packages::systemd::checkout;

/// A machine with a proxy and an agent as units on fixed ports, and a unit that sends requests through them.
pub(crate) fn machine(checkout: &std::path::Path) -> Result<Machine> {
    let machine = Machine::boot(checkout)?;
    machine.must("deploy/install")?;
    machine.must("mesh certs init --cluster example.com --dir certs")?;
    let configs = [
        (
            "proxy-1",
            "proxy",
            "[metrics]\nlisten = \"127.0.0.1:7481\"\n\
             [proxy]\nstate_dir = \"/var/lib/mesh/proxy-1\"\ndrain_notice = \"0s\"\n\
             [[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:8123\"\n\
             [[grant]]\nwho = [\"ingress:*\", \"user:*\"]\nmay = [\"dial\"]\n",
        ),
        (
            "a1",
            "agent",
            "[metrics]\nlisten = \"127.0.0.1:7482\"\n[admin]\nlisten = \"127.0.0.1:7480\"\n\
             [agent]\nproxies = [\"127.0.0.1:7443\"]\n",
        ),
    ];
    for (name, role, text) in configs {
        machine.must(&format!("mesh certs issue {role} {name} --dir certs"))?;
        let config = format!(
            "role = \"{role}\"\n[tls]\nca = \"ca.pem\"\ncert = \"{name}.pem\"\nkey = \"{name}.key\"\n{text}"
        );
        fs::write(checkout.join(format!("{name}.toml")), config)?;
        machine.must(&format!(
            "install -m 640 -g mesh certs/ca.pem certs/{name}.* {name}.toml /etc/mesh"
        ))?;
    }
    // The drop-in that `systemctl edit` would write. It allows the target of the requests, and an echo.
    machine.must(
        "mkdir /etc/systemd/system/mesh@a1.service.d && cd /etc/systemd/system/mesh@a1.service.d \
         && printf '[Service]\nEnvironment=MESH__AGENT__ALLOW=127.0.0.1:*\n' >override.conf \
         && systemctl daemon-reload",
    )?;
    machine.must("systemctl start mesh@proxy-1 mesh@a1")?;
    machine.until("systemctl status mesh@a1 | grep 'Status: \"ready\"'")?;
    let url = "http://127.0.0.1:8123/client/a1/http/127.0.0.1:7481/healthz?[1-100]";
    // A process for each request would keep a core busy.
    let curl = "stdbuf -oL curl -s --rate 50/s -H Connection:close -o /dev/null";
    machine.must(&format!(
        "systemd-run --unit=requests sh -fc 'while :; do {curl} -w \"%{{http_code}}\\n\" {url}; done >/tmp/codes'"
    ))?;
    Ok(machine)
}

/// Checks the installed and the former binary, that `mesh@a1` runs the installed one, and that no upgrade is left over.
pub(crate) fn assert_installed(machine: &Machine, installed: &str, former: &str) -> Result {
    machine.must(&format!("cmp {installed} /usr/lib/mesh/node"))?;
    machine.must(&format!("cmp {former} /usr/lib/mesh/node.former"))?;
    machine.must(&format!(
        "cmp {installed} /proc/$(systemctl show -P MainPID mesh@a1)/exe"
    ))?;
    let units = machine.must("systemctl list-units --all --type=service 'mesh*'")?;
    let files = machine.must("ls /run /run/systemd/system /usr/lib/mesh")?;
    let left = units + &files;
    ensure!(
        !left.contains("mesh-upgrade") && !left.contains("node.next"),
        "{left}"
    );
    Ok(())
}

/// The new process connects before the old one stops, for an upgrade and for `--back`.
#[test]
fn agents_upgrade_without_failed_requests() -> Result {
    let checkout = checkout()?;
    let machine = machine(checkout.path())?;
    let old = "target/release/mesh";
    // A different binary with the same behaviour.
    machine.must(&format!("cp {old} new && echo >>new"))?;
    let upgraded = machine.must("mesh-upgrade new")?;
    ensure!(
        upgraded.contains("mesh@proxy-1.service is a proxy") && upgraded.contains("installed "),
        "{upgraded}"
    );
    assert_installed(&machine, "new", old)?;
    // The exit code is that of the upgrade, even if the output cannot be written.
    machine.must("mesh-upgrade --back >/dev/full")?;
    assert_installed(&machine, old, "new")?;

    // Binaries that do not start, reject the config, or exit at once.
    let pid = machine.must("systemctl show -P MainPID mesh@a1")?;
    for (what, script, why) in [
        ("does not run", "exit 3", "does not run on this host"),
        (
            "refuses the config",
            "[ \"$1\" = --version ]",
            "does not accept the configuration of mesh@",
        ),
        (
            "ends",
            "case $1 in --version | config) exec /usr/lib/mesh/node.former \"$@\" ;; esac; echo no luck >&2; exit 1",
            "no luck",
        ),
    ] {
        fs::write(
            checkout.path().join("broken"),
            format!("#!/bin/sh\n{script}\n"),
        )?;
        let refused = machine.run("mesh-upgrade broken")?;
        let output = format!("{refused:?}");
        ensure!(
            !refused.status.success()
                && output.contains(why)
                && output.contains("nothing was changed"),
            "{what}: {output}"
        );
        assert_installed(&machine, old, "new")?;
    }
    // The agent would start with this config, but the upgrade does not.
    machine.must("mkdir /etc/mesh/conf.d && touch /etc/mesh/conf.d/more.yaml")?;
    machine.must("sed -i '1i include = \"conf.d\"' /etc/mesh/a1.toml")?;
    // An agent that is reloading its config counts too.
    machine.must(
        "printf 'ExecReload=\nExecReload=sleep 60\n' >>/etc/systemd/system/mesh@a1.service.d/override.conf \
         && systemctl daemon-reload && systemctl reload --no-block mesh@a1",
    )?;
    machine.until("systemctl show -P ActiveState mesh@a1 | grep reloading")?;
    let refused = machine.run("mesh-upgrade new")?;
    let output = format!("{refused:?}");
    ensure!(
        !refused.status.success() && output.contains("more.yaml is not applied"),
        "{output}"
    );
    assert_installed(&machine, old, "new")?;
    ensure!(pid == machine.must("systemctl show -P MainPID mesh@a1")?);

    machine.must("systemctl stop requests")?;
    let codes = machine.must("sort /tmp/codes | uniq -c")?;
    ensure!(
        codes.lines().count() == 1 && codes.trim_end().ends_with(" 200"),
        "{codes}"
    );
    machine.must("systemctl stop mesh@a1 mesh@proxy-1")?;
    Ok(())
}

/// While only the new process is connected, a stream waits for the old one, because that still runs.
#[test]
fn a_waiting_stream_outlives_the_start_of_the_new_process() -> Result {
    let checkout = checkout()?;
    let machine = machine(checkout.path())?;
    machine.must("systemctl stop requests")?;
    // The test freezes the old process, for longer on a slower host. The watchdog would kill it after 30 s.
    machine.must(
        "echo WatchdogSec=0 >>/etc/systemd/system/mesh@a1.service.d/override.conf \
         && systemctl daemon-reload && systemctl restart mesh@a1",
    )?;
    machine.until("systemctl status mesh@a1 | grep 'Status: \"ready\"'")?;
    machine
        .must("systemd-run systemd-socket-activate --listen 127.0.0.1:7007 --accept --inetd cat")?;
    machine.until("ss -ltn | grep :7007")?;
    machine.must(
        "mesh certs bundle user alice --dir certs --proxy 127.0.0.1:7443 --output /tmp/alice.join",
    )?;
    machine.must(
        "echo before >/tmp/in && systemd-run sh -c 'tail -f /tmp/in \
         | mesh forward --identity /tmp/alice.join --resume 10m --stdio a1/127.0.0.1:7007 >/tmp/out'",
    )?;
    machine.until("grep before /tmp/out")?;

    // Without a proxy, the upgrade waits for its new process. It is held there.
    machine.must("systemctl kill --signal STOP mesh@a1")?;
    machine.must("systemctl kill --signal KILL mesh@proxy-1 && systemctl stop mesh@proxy-1")?;
    machine.must("systemd-run mesh-upgrade $PWD/target/release/mesh")?;
    machine.until("systemctl is-active mesh-upgrade@a1")?;
    machine.must("mesh-upgrade target/release/mesh 2>&1 | grep 'another upgrade is running'")?;
    machine.must("systemctl kill --signal STOP mesh-upgrade && systemctl start mesh@proxy-1")?;
    machine.until("systemctl status mesh-upgrade@a1 | grep 'Status: \"ready\"'")?;
    // The user asks for its stream several times.
    machine.must("echo after >>/tmp/in && sleep 5 && ! grep after /tmp/out")?;

    machine.must("systemctl kill --signal CONT mesh@a1")?;
    machine.until("grep after /tmp/out")?;
    Ok(())
}
