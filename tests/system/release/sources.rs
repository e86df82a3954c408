//! The repository installed by its git URL.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::programs::{self, must_finish};
use serde_json::Value;

use crate::readme::first_real_use;

pub(super) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The build directory. Later runs reuse the crates of the registry.
const SHARED: &str = env!("CARGO_TARGET_TMPDIR");

/// Creates a git repository with one commit of the current files; returns its URL and a lock. The commit's hash depends only on
/// the files, so that cargo reuses its checkout.
pub(super) fn publish() -> Result<(String, File)> {
    fs::create_dir_all(SHARED)?;
    let lock = File::create(Path::new(SHARED).join("sources.lock"))?;
    lock.lock()?;
    let dir = Path::new(SHARED).join("mesh.git");
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    let git = |args: &[&str]| {
        let mut git = programs::command("git")?;
        git.arg("--git-dir").arg(&dir).args(["--work-tree", ROOT]);
        for role in ["AUTHOR", "COMMITTER"] {
            git.env(format!("GIT_{role}_NAME"), "mesh")
                .env(format!("GIT_{role}_EMAIL"), "mesh@example.com")
                .env(format!("GIT_{role}_DATE"), "2000-01-01T00:00:00Z");
        }
        must_finish(git.args(args))
    };
    git(&["init", "--quiet", "--initial-branch", "main"])?;
    git(&["config", "core.bare", "false"])?;
    git(&["add", "--all"])?;
    git(&["commit", "--quiet", "--message", "Everything"])?;
    Ok((format!("file://{}", dir.display()), lock))
}

#[cfg_attr(feature = "release", test)]
fn git_url_works_for_install() -> Result {
    let (url, _lock) = publish()?;
    let options = ["--profile", "quick", "--target-dir", &target_dir()?];

    // `cargo install` would reuse the builds of these crates from another commit of the same URL.
    let own_crates = programs::product_crates()?;
    must_finish(
        programs::cargo()
            .arg("clean")
            .args(own_crates.iter().flat_map(|name| ["--package", name]))
            .args(options),
    )?;

    let installed = tempfile::tempdir()?;
    must_finish(
        programs::cargo()
            .args([
                "install", "--locked", "--git", &url, "node", "--bin", "mesh",
            ])
            .arg("--root")
            .arg(installed.path())
            .args(options),
    )?;
    let bin = installed.path().join("bin");
    ensure!(!bin.join("node").exists(), "`node` would hide Node.js");
    let commit = must_finish(programs::command("git")?.args(["ls-remote", &url, "HEAD"]))?;
    let version = must_finish(Command::new(bin.join("mesh")).arg("--version"))?;
    let expected = format!("mesh {} ({commit:.12})\n", env!("CARGO_PKG_VERSION"));
    ensure!(version == expected, "{version}");
    first_real_use(&bin.join("mesh"))
}

pub(super) fn target_dir() -> Result<String> {
    let metadata =
        must_finish(programs::cargo().args(["metadata", "--no-deps", "--format-version", "1"]))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let dir = metadata["target_directory"].as_str();
    Ok(dir.context("no target directory")?.to_owned())
}
