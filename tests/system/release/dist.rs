//! The files that `deploy/release` has built.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use mesh_harness::Result;
use mesh_harness::programs::{command, run};
use tempfile::TempDir;

/// The directory of the release.
pub(crate) fn dir() -> Result<PathBuf> {
    let dir = std::env::var_os("MESH_TEST_DIST");
    let dir = dir.context("MESH_TEST_DIST is not set: run tests/release/run")?;
    fs::canonicalize(&dir).with_context(|| format!("MESH_TEST_DIST is {}", dir.display()))
}

/// The Debian package for this CPU.
pub(crate) fn package() -> Result<PathBuf> {
    let architecture = run(command("dpkg")?.arg("--print-architecture"))?.must()?;
    file(&format!("_{}.deb", architecture.text().trim()))
}

/// A directory with the contents of the archive for this CPU.
pub(crate) fn unpack_archive() -> Result<TempDir> {
    unpack_archive_for(std::env::consts::ARCH)
}

pub(crate) fn unpack_archive_for(cpu: &str) -> Result<TempDir> {
    let dir = tempfile::Builder::new().prefix("mesh-archive-").tempdir()?;
    run(command("tar")?
        .args(["--extract", "--strip-components=1", "--file"])
        .arg(file(&format!("-linux-{cpu}.tar.gz"))?)
        .current_dir(dir.path()))?
    .must()?;
    Ok(dir)
}

fn file(suffix: &str) -> Result<PathBuf> {
    let dir = dir()?;
    for entry in fs::read_dir(&dir)? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(suffix) {
            return Ok(path);
        }
    }
    bail!("{} has no *{suffix}: run deploy/release", dir.display())
}
