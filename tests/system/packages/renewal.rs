//! The installation of docs/start/install.md under a real systemd, for longer than its certificates are valid.

use std::fs;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::machine::Machine;

use super::manual;
use super::systemd::checkout;

/// For each node, the arguments of `certs bundle` and its name.
const NODES: [(&str, &str); 2] = [
    ("proxy proxy-1", "proxy-1"),
    ("agent a1 --proxy proxy.example.com", "a1"),
];

/// The units read the offset of their wall clock from a file.
const FAKE_CLOCK: &str = "[Service]
Environment=LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1 FAKETIME_TIMESTAMP_FILE=/etc/offset
Environment=FAKETIME_NO_CACHE=1 FAKETIME_DONT_FAKE_MONOTONIC=1
";

fn set_day(machine: &Machine, day: u32) -> Result {
    let line = format!("echo +{day}d >/etc/offset.new && chmod 644 /etc/offset.new");
    machine.must(&format!("{line} && mv /etc/offset.new /etc/offset"))?;
    Ok(())
}

#[test]
fn installed_nodes_restart_after_two_expiries() -> Result {
    let checkout = checkout()?;
    let machine = Machine::boot(checkout.path())?;
    let run = |block: &str| -> Result {
        let block = block.replace("proxy.example.com", "127.0.0.1:7443");
        block
            .lines()
            .try_for_each(|line| machine.must(line).map(drop))
    };
    fs::write(checkout.path().join("clock.conf"), FAKE_CLOCK)?;
    set_day(&machine, 0)?;
    for unit in ["mesh@", "mesh-signer"] {
        run(&format!(
            "install -D -m 644 clock.conf /etc/systemd/system/{unit}.service.d/clock.conf"
        ))?;
    }
    run("deploy/install\nmesh certs init --cluster example.com --dir certs")?;
    for (arguments, name) in NODES {
        run(&format!(
            "mesh certs bundle {arguments} --dir certs --days 30 --output {name}.join"
        ))?;
        // The unit cannot write there, and the config names no state directory.
        run(&format!("install -m 640 -g mesh {name}.join /etc/mesh"))?;
        let mut config = format!("join = \"{name}.join\"\n");
        if name == "proxy-1" {
            config += "[proxy]\ndrain_notice = \"0s\"\n\
                       [admin]\nlisten = \"unix:/run/mesh/proxy-1/admin.sock\"\n";
        }
        fs::write(checkout.path().join("node.toml"), config)?;
        run(&format!(
            "install -m 640 -g mesh node.toml /etc/mesh/{name}.toml"
        ))?;
        run(&format!("systemctl enable --now mesh@{name}"))?;
    }
    machine.must(&manual::signer_script()?)?;
    run("mesh certs lifetimes --dir /var/lib/mesh-signer --agent-days 30 --proxy-days 30")?;
    let status = "mesh status --admin unix:/run/mesh/proxy-1/admin.sock";
    let connected = format!("{status} | grep 'agents 2 ' && {status} --check");
    machine.until(&connected)?;

    // Certificates are valid for 30 days, and are due after 20.
    for (renewal, restart) in [(21, 31), (42, 52)] {
        for (_, name) in NODES {
            run(&format!(
                "find /var/lib/mesh/{name} -name 'renewed-*' -exec cat {{}} + >previous-{name}"
            ))?;
        }
        set_day(&machine, renewal)?;
        for (_, name) in NODES {
            let saved = machine.until(&format!(
                "test -s /var/lib/mesh/{name}/renewed-* && ! cmp previous-{name} /var/lib/mesh/{name}/renewed-*"
            ));
            saved.with_context(|| {
                machine
                    .must("journalctl -u 'mesh*' -o cat")
                    .unwrap_or_default()
            })?;
        }
        run("systemctl stop mesh@a1 mesh-signer mesh@proxy-1")?;
        set_day(&machine, restart)?;
        run("systemctl start mesh@proxy-1\nsystemctl start mesh-signer mesh@a1")?;
        machine.until(&connected)?;
        // A shell has no STATE_DIRECTORY.
        run(&format!(
            "env LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME=+{restart}d FAKETIME_DONT_FAKE_MONOTONIC=1 \
             mesh config check --config /etc/mesh/a1.toml"
        ))?;
    }
    Ok(())
}
