//! Runs the manual's commands for a backup.

use anyhow::bail;
use mesh_harness::Result;
use mesh_harness::machine::Machine;

use crate::packages::manual;
use crate::packages::systemd::checkout;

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
