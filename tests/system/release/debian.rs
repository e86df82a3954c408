//! The Debian package: in a fresh root, and under a real systemd from installation to purge.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::machine::Machine;
use mesh_harness::programs::{find, must_finish};

use crate::packages::systemd::checkout;
use crate::packages::{manual, upgrade};
use crate::readme::first_real_use;
use crate::release::dist;

/// Creates a root with Debian's essential packages, the package, `others`, and the dependencies of these.
fn create_root(root: &Path, others: &[&str]) -> Result {
    // With these namespaces, no mount and no process remains if mmdebstrap fails.
    must_finish(
        Command::new(find("unshare")?)
            .args(["--mount", "--pid", "--fork", "--kill-child", "--mount-proc"])
            .arg(find("mmdebstrap")?)
            .args(["--mode=root", "--variant=essential"])
            .arg("--hook-dir=/usr/share/mmdebstrap/hooks/file-mirror-automount")
            .arg("--include")
            .arg(dist::package()?)
            .args(others.iter().map(|name| format!("--include={name}")))
            .arg("bookworm")
            .arg(root),
    )?;
    Ok(())
}

/// The units and scripts call no program that such a host lacks, as it does `kill` and D-Bus.
#[cfg_attr(feature = "release", test)]
fn units_and_scripts_work_on_a_minimal_host() -> Result {
    let dir = tempfile::Builder::new().prefix("mesh-debian-").tempdir()?;
    let root = dir.path().join("root");
    create_root(&root, &["systemd"])?;
    fs::copy(dist::package()?, dir.path().join("mesh.deb"))?;
    let machine = Machine::boot_from(&root, dir.path())?;
    machine.must(include_str!("minimal_host.sh")).map(drop)
}

/// `mesh` runs in a minimal root; ssh, curl and the web server are those of this host.
#[cfg_attr(feature = "release", test)]
fn package_in_a_fresh_root_runs_the_first_real_use() -> Result {
    let dir = tempfile::Builder::new().prefix("mesh-debian-").tempdir()?;
    let root = dir.path().join("root");
    create_root(&root, &[])?;
    ensure!(!root.join("usr/bin/node").exists(), "`node` hides Node.js");
    for file in [
        "etc/mesh",
        "usr/bin/mesh-upgrade",
        "usr/lib/systemd/system/mesh@.service",
        "usr/share/bash-completion/completions/mesh",
        "usr/share/doc/mesh/copyright",
        "usr/share/man/man1/mesh-certs-bundle.1.gz",
        "usr/share/mesh/ansible/mesh.yml",
        "usr/share/mesh/grafana/mesh.json",
        "usr/share/mesh/prometheus/alerts.yml",
    ] {
        ensure!(root.join(file).exists(), "no {file}");
    }

    // The README's machines are temporary directories of this host.
    let mesh = dir.path().join("mesh");
    let script = format!(
        r#"#!/bin/sh
PATH=/usr/sbin:/usr/bin exec unshare --mount sh -ec '
    for dir in /dev /proc "$PWD"; do mkdir -p "$0$dir" && mount --bind "$dir" "$0$dir"; done
    exec unshare --root "$0" --wd "$PWD" mesh "$@"' '{}' "$@"
"#,
        root.display()
    );
    manual::program(&mesh, &script)?;
    first_real_use(&mesh)
}

/// The host starts with nodes that `deploy/install` has set up.
#[cfg_attr(feature = "release", test)]
fn package_takes_over_upgrades_and_leaves() -> Result {
    let checkout = checkout()?;
    fs::copy(dist::package()?, checkout.path().join("mesh.deb"))?;
    let machine = upgrade::machine(checkout.path())?;
    machine.must("systemctl stop requests && systemctl enable mesh@a1")?;
    machine.must("dpkg-deb --extract mesh.deb unpacked")?;
    let (packaged, built) = ("unpacked/usr/lib/mesh/node", "target/release/mesh");
    let processes = "systemctl show -P MainPID mesh@a1 mesh@proxy-1";
    let before = machine.must(processes)?;

    // An installation that was interrupted before postinst.
    machine.must("dpkg --unpack mesh.deb")?;
    // The second installation runs the scripts of an upgrade, with the same binary.
    for _ in 0..2 {
        machine.must("dpkg --install mesh.deb")?;
        machine.must(&format!("cmp {built} /usr/lib/mesh/node.former"))?;
    }
    ensure!(before == machine.must(processes)?, "a node was restarted");
    machine.must("test ! -e /usr/share/man/man1/mesh.1")?;
    machine.must("mesh-upgrade /usr/lib/mesh/node")?;
    upgrade::assert_installed(&machine, packaged, built)?;

    let refused = machine.run("deploy/install")?;
    ensure!(
        !refused.status.success() && refused.stderr.contains("the package mesh is installed"),
        "{refused:?}"
    );

    machine.must("dpkg --remove mesh")?;
    machine.must("! systemctl is-active mesh@a1 mesh@proxy-1")?;
    machine.must("test ! -e /usr/lib/mesh && test ! -L /usr/bin/mesh")?;
    let enabled = "test -L /etc/systemd/system/multi-user.target.wants/mesh@a1.service";
    machine.must(enabled)?;

    let purged = machine.must("dpkg --purge mesh")?;
    ensure!(purged.contains("/etc/mesh is kept"), "{purged}");
    machine.must(&format!("test -f /etc/mesh/a1.key && ! {enabled}"))?;
    machine.must("deploy/install").map(drop)
}
