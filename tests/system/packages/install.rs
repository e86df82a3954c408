//! The binary that `deploy/install` chooses, and what `deploy/release` leaves when it fails.

use std::fs::{self, File};
use std::process::Command;
use std::time::SystemTime;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::programs::run;

use crate::packages::manual;
use crate::packages::systemd::checkout;

#[test]
fn install_takes_the_binary_that_was_built_last() -> Result {
    let checkout = checkout()?;
    let built = checkout.path().join("target/release");
    let installed = || -> Result<String> {
        let root = checkout.path().join("root");
        run(Command::new(checkout.path().join("deploy/install")).env("DESTDIR", &root))?.must()?;
        Ok(fs::read_to_string(root.join("usr/bin/mesh"))?)
    };
    fs::remove_file(built.join("mesh"))?;
    for (name, older) in [
        ("node", None),
        ("mesh", Some("node")),
        ("node", Some("mesh")),
    ] {
        let program = format!("#!/bin/sh\n# {name}\n");
        manual::program(&built.join(name), &program)?;
        if let Some(older) = older {
            File::open(built.join(older))?.set_modified(SystemTime::UNIX_EPOCH)?;
        }
        assert_eq!(installed()?, program);
    }
    Ok(())
}

#[test]
fn install_adds_the_alert_rules_and_the_dashboard_if_it_has_them() -> Result {
    let checkout = checkout()?;
    let deploy = checkout.path().join("deploy");
    let root = checkout.path().join("root");
    manual::program(&checkout.path().join("target/release/mesh"), "#!/bin/sh\n")?;
    let mut install = Command::new(deploy.join("install"));
    install.env("DESTDIR", &root);
    run(&mut install)?.must()?;
    for file in ["prometheus/alerts.yml", "grafana/mesh.json"] {
        let installed = fs::read(root.join("usr/share/mesh").join(file))?;
        ensure!(installed == fs::read(deploy.join(file))?, "{file} differs");
        fs::remove_file(deploy.join(file))?;
    }
    run(&mut install)?.must()?;
    Ok(())
}

#[test]
fn release_without_a_rust_target_fails_and_leaves_no_files() -> Result {
    let dir = tempfile::tempdir()?;
    let (bin, target) = (dir.path().join("bin"), dir.path().join("target"));
    fs::create_dir(&bin)?;
    // A toolchain without targets. The other programs only have to exist.
    for program in [
        "rustc",
        "rustup",
        "cargo",
        "jq",
        "musl-gcc",
        "qemu-aarch64",
        "rpmbuild",
    ] {
        manual::program(&bin.join(program), "#!/bin/sh\nexit 1\n")?;
    }
    // A clone without changes, whatever the state of this one.
    manual::program(&bin.join("git"), "#!/bin/sh\n")?;
    fs::create_dir_all(target.join("dist"))?;
    fs::write(target.join("dist/SHA256SUMS"), "of an earlier run")?;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/release");
    let path = format!("{}:{}", bin.display(), std::env::var("PATH")?);
    let failed = run(Command::new(script)
        .args(["--arch", "aarch64"])
        .env("PATH", path)
        .env("CARGO_TARGET_DIR", &target))?;
    let reason = "requires the Rust target aarch64-unknown-linux-musl";
    ensure!(
        failed.code() == Some(1) && failed.stderr.contains(reason),
        "{failed:?}"
    );
    assert_eq!(fs::read_dir(&target)?.count(), 0);
    Ok(())
}
