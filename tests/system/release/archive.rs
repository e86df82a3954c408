//! The static archive, and the checksums.

use std::fs;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::machine::Machine;
use mesh_harness::programs::{command, run};

use crate::release::dist;

#[cfg_attr(feature = "release", test)]
fn every_file_has_its_checksum() -> Result {
    let dir = dist::dir()?;
    let checked = run(command("sha256sum")?
        .args(["--check", "--strict", "SHA256SUMS"])
        .current_dir(&dir))?
    .must()?
    .text();
    let files = fs::read_dir(&dir)?.count();
    ensure!(checked.lines().count() == files - 1, "{checked}");
    Ok(())
}

#[cfg_attr(feature = "release", test)]
fn archive_installs_without_the_repository() -> Result {
    let archive = dist::unpack_archive()?;
    let machine = Machine::boot(archive.path())?;
    machine.must("deploy/install ./mesh")?;
    machine.must("cmp mesh /usr/bin/mesh && systemctl cat mesh@a1 mesh-signer")?;
    machine.must("test -s docs/start/setup.md")?;
    for file in [
        "prometheus/alerts.yml",
        "grafana/mesh.json",
        "ansible/mesh.yml",
    ] {
        machine.must(&format!("cmp deploy/{file} /usr/share/mesh/{file}"))?;
    }
    let rules = fs::read_to_string(archive.path().join("deploy/prometheus/alerts.yml"))?;
    let runbook = concat!("/blob/v", env!("CARGO_PKG_VERSION"), "/docs/ALERTS.md#");
    ensure!(rules.matches(runbook).count() == rules.matches("- alert: ").count());
    let licenses = fs::read_to_string(archive.path().join("THIRD-PARTY-LICENSES"))?;
    // `etcd-client` is linked only with the feature `etcd`.
    for name in ["musl:", "aws-lc-sys ", "etcd-client ", "quinn "] {
        ensure!(licenses.contains(&format!("\n======== {name}")), "{name}");
    }
    Ok(())
}
