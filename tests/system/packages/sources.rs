//! The crates as `cargo package` writes them.

use std::fs;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::programs::{self, must_finish};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Each package contains all files that its sources include.
#[test]
fn packages_contain_included_files() -> Result {
    let dir = tempfile::tempdir()?;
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
            .arg(dir.path()),
    )?;
    let mut included = 0;
    for name in programs::product_crates()? {
        let package = dir
            .path()
            .join(format!("package/{name}-{}", env!("CARGO_PKG_VERSION")));
        must_finish(
            programs::command("tar")?
                .arg("-xf")
                .arg(package.with_file_name(format!("{name}-{}.crate", env!("CARGO_PKG_VERSION"))))
                .arg("-C")
                .arg(dir.path().join("package")),
        )?;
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
