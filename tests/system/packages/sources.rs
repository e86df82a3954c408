//! The crates as `cargo package` writes them.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::programs::{self, must_finish};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Packages the crates below `dir`, and returns the name and the unpacked directory of each.
pub(crate) fn unpacked_crates(dir: &Path) -> Result<Vec<(String, PathBuf)>> {
    must_finish(
        programs::cargo()
            .current_dir(ROOT)
            .args([
                "package",
                "--workspace",
                "--exclude",
                "mesh-tests",
                "--exclude",
                "mesh-system-tests",
                "--exclude",
                "mesh-harness",
                "--exclude",
                "mesh-benches",
            ])
            // Otherwise cargo asks the registry, for each crate, which dependencies were yanked.
            .arg("--offline")
            .args(["--no-verify", "--allow-dirty", "--quiet", "--target-dir"])
            .arg(dir),
    )?;
    let unpack = |name: String| {
        let stem = format!("{name}-{}", env!("CARGO_PKG_VERSION"));
        let mut tar = programs::command("tar")?;
        // With the fixed times of a package, cargo would reuse the build of earlier sources.
        must_finish(tar.current_dir(dir).args([
            "--touch",
            "-xf",
            &format!("package/{stem}.crate"),
        ]))?;
        Ok((name, dir.join(stem)))
    };
    programs::product_crates()?
        .into_iter()
        .map(unpack)
        .collect()
}

/// Each package contains all files that its sources include.
#[test]
fn packages_contain_included_files() -> Result {
    let dir = tempfile::tempdir()?;
    let mut included = 0;
    for (_, package) in unpacked_crates(dir.path())? {
        let mut remaining = vec![package.join("src")];
        while let Some(path) = remaining.pop() {
            if path.is_dir() {
                for entry in fs::read_dir(&path)? {
                    remaining.push(entry?.path());
                }
                continue;
            }
            let text = fs::read_to_string(&path)?;
            for rest in text.split("include_str!(").skip(1) {
                let file = rest.split('"').nth(1).context("no file name")?;
                let file = path.with_file_name("").join(file);
                ensure!(file.is_file(), "{} is not in its package", file.display());
                included += 1;
            }
        }
    }
    ensure!(included > 5, "only {included} files");
    Ok(())
}
