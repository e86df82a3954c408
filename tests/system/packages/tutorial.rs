//! Runs the commands of docs/TUTORIAL.md on a machine that has only what the tutorial installs, and those of
//! a backup.

use anyhow::{Context as _, bail, ensure};
use mesh_harness::Result;
use mesh_harness::machine::Machine;

use crate::packages::manual;
use crate::packages::systemd::checkout;

const TUTORIAL: &str = "docs/TUTORIAL.md";

/// Files of a real installation, which the tutorial must not change.
const OWN_FILES: &str = "~/mesh-ca/certs/ca.key /etc/mesh/proxy-1.toml /etc/mesh/a1.join /var/lib/mesh/proxy-1/epoch /srv/site-1/index.html /etc/prometheus/prometheus.yml";

/// Queries in the tutorial, in order, and a part of the expected output. The test repeats a query until it matches.
const ANSWERS: [(&str, &str); 11] = [
    ("mesh status", "ok: proxy proxy-1 of example.com is serving"),
    ("mesh peers", "proxy-3"),
    ("mesh status --admin http://127.0.0.3:7480", "peers 2 of 2"),
    (
        "curl --fail http://127.0.0.1:8123/client/a1/",
        "this is site 1",
    ),
    (
        "curl --fail http://127.0.0.3:8123/client/a2/",
        "this is site 2",
    ),
    ("mesh routes a2", "proxy-1"),
    ("mesh agents", "a2"),
    ("promtool query instant ", "127.0.0.3:7481"),
    (
        "curl --fail http://127.0.0.2:8123/client/a1/",
        "this is site 1",
    ),
    ("mesh status", "ok: proxy proxy-1 of example.com is serving"),
    (
        "curl --fail http://127.0.0.2:8123/client/a2/",
        "this is site 2",
    ),
];

/// The tutorial starts a monitored fleet.
#[test]
fn tutorial_starts_a_fleet() -> Result {
    let checkout = checkout()?;
    let machine = Machine::boot(checkout.path())?;
    machine.must(&format!(
        "deploy/install && for file in {OWN_FILES}; do mkdir -p $(dirname $file); echo '# own' >$file; done"
    ))?;
    let text = manual::document(TUTORIAL)?;
    let mut answers = ANSWERS.iter();
    let mut headings = 0;
    for heading in text.lines().filter(|line| line.starts_with("## ")) {
        let Ok(blocks) = manual::commands(TUTORIAL, heading) else {
            continue;
        };
        headings += 1;
        for block in blocks {
            // The binary is already built. The machine has no network, so packages cannot be upgraded.
            let block = block
                .replace("apt-get update\n", "")
                .replace("cargo build ", "# cargo build ")
                .replace(
                    "apt-get install --yes",
                    "apt-get install --yes --no-upgrade",
                );
            // Other commands run together as one script. Each query is repeated until its output matches.
            let mut script = String::new();
            for line in block.lines() {
                if [
                    "curl ",
                    "mesh status",
                    "mesh agents",
                    "mesh peers",
                    "mesh routes",
                    "promtool query",
                ]
                .iter()
                .any(|query| line.starts_with(query))
                {
                    run(&machine, &mut script)?;
                    let (expected_query, answer) = answers.next().context(line.to_owned())?;
                    ensure!(
                        line.starts_with(expected_query),
                        "{line} is not {expected_query}"
                    );
                    let output = machine.until(&format!(
                        "{line} | grep . | tee /dev/stderr | grep -F '{answer}'"
                    ));
                    output.with_context(|| line.to_owned())?;
                    if line == "mesh agents" {
                        // The text also links to the admin page, which tests/page.rs tests in a browser.
                        machine.must("curl --fail http://127.0.0.1:7480/ | grep '<title>'")?;
                    }
                } else {
                    script += line;
                    script += "\n";
                }
            }
            run(&machine, &mut script)?;
        }
    }
    ensure!(answers.next().is_none() && headings == 8, "{headings}");
    machine.must(&format!(
        "for file in {OWN_FILES}; do grep -x '# own' $file || exit; done"
    ))?;
    let left =
        machine.must("find ~ /etc/mesh /var/lib/mesh /srv -maxdepth 1 -name '*tutorial*'")?;
    ensure!(left.trim().is_empty(), "{left}");
    for name in ["proxy-1", "proxy-2", "proxy-3", "a1", "a2"] {
        let unit = format!("mesh@tutorial-{name}");
        let log = machine.must(&format!("journalctl --no-pager --unit {unit}"))?;
        if log.contains("ERROR") || log.contains("panicked") {
            bail!("{unit}:\n{log}");
        }
    }
    Ok(())
}

/// The commands of docs/operate/running.md restore a host with a proxy and the signer, whose keys and deny lists are in
/// their state directories.
#[test]
fn a_backup_restores_a_host() -> Result {
    let checkout = checkout()?;
    let machine = Machine::boot(checkout.path())?;
    machine.must(
        r#"set -e
        deploy/install
        mesh certs init --cluster example.com --dir certs
        install -d -m 700 -o mesh -g mesh /var/lib/mesh/p1
        mesh certs bundle proxy p1 --output /var/lib/mesh/p1/p1.join
        echo user:mallory >/var/lib/mesh/p1/denied.txt
        chown mesh /var/lib/mesh/p1/*
        printf '%s\n' 'join = "/var/lib/mesh/p1/p1.join"' 'tls.deny = "/var/lib/mesh/p1/denied.txt"' \
            'admin.listen = "127.0.0.1:7480"' 'proxy.drain_notice = "0s"' >/etc/mesh/p1.toml
        mesh certs bundle agent signer --proxy 127.0.0.1:7443 --output signer.join
        install -d -m 700 -o mesh-signer -g mesh-signer /var/lib/mesh-signer
        install -m 600 -o mesh-signer certs/ca.pem certs/ca.key signer.join /var/lib/mesh-signer
        mkdir /etc/systemd/system/mesh@p1.service.d
        printf '[Service]\nLimitNOFILE=4321\n' >/etc/systemd/system/mesh@p1.service.d/override.conf
        systemctl enable --now mesh@p1 mesh-signer"#,
    )?;
    machine.until("mesh agents | grep signer")?;
    let blocks = manual::commands("docs/operate/running.md", "## Back up and restore")?;
    let [backup, restore] = &blocks[..] else {
        bail!("{blocks:?}");
    };
    // As on a host with a disk for data.
    machine.must("mv /etc/mesh /etc/mesh-disk && ln -s mesh-disk /etc/mesh")?;
    machine.must(&format!("set -e\n{backup}"))?;
    machine.must(
        "set -e
        test $(stat -c %a mesh-*.tar.gz) = 600
        mv mesh-*.tar.gz mesh-2026-12-20T030000.tar.gz || true
        systemctl disable --now mesh@p1 mesh-signer
        rm -r /etc/mesh /etc/mesh-disk /var/lib/mesh /var/lib/mesh-signer /etc/systemd/system/mesh@p1.service.d
        deploy/install",
    )?;
    machine.must(&format!("set -e\n{restore}"))?;
    machine.until("mesh agents | grep signer")?;
    machine.must("grep mallory /var/lib/mesh/p1/denied.txt")?;
    machine.must("test $(systemctl show -P LimitNOFILE mesh@p1) = 4321")?;
    // A second restore must not replace newer files.
    machine.must("echo user:eve >>/var/lib/mesh/p1/denied.txt")?;
    machine.run(restore)?;
    machine.must("grep eve /var/lib/mesh/p1/denied.txt")?;
    Ok(())
}

fn run(machine: &Machine, script: &mut String) -> Result {
    if !script.is_empty() {
        machine.must(&format!("set -e\n{script}"))?;
        script.clear();
    }
    Ok(())
}
