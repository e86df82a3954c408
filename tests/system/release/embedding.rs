//! The examples of the library, in a package outside the repository.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::programs::{self, must_finish};

use crate::packages::sources::unpacked_crates;
use crate::release::sources::{ROOT, publish, target_dir};

/// The source of the crate in docs/reference/library.md.
const DOCUMENTED_SOURCE: &str = "git = \"https://git.example.com/mesh.git\"";

/// This panics if rustls has two providers.
const PLAIN_TLS: &str = "fn main() { let _ = rustls::ClientConfig::builder(); }";

#[cfg_attr(feature = "release", test)]
fn the_examples_run_from_a_git_url() -> Result {
    let (url, _lock) = publish()?;
    run_examples(&format!("git = {url:?}"), "")
}

#[cfg_attr(feature = "release", test)]
fn the_examples_run_from_crate_packages() -> Result {
    let (dir, mut patches) = (tempfile::tempdir()?, "[patch.crates-io]\n".to_owned());
    for (name, path) in unpacked_crates(dir.path())? {
        patches += &format!("{name}.path = {path:?}\n");
    }
    run_examples(
        &format!("version = {:?}", env!("CARGO_PKG_VERSION")),
        &patches,
    )
}

fn run_examples(source: &str, patches: &str) -> Result {
    let (root, dir) = (Path::new(ROOT), tempfile::tempdir()?);
    let page = fs::read_to_string(root.join("docs/reference/library.md"))?;
    let dependencies = page
        .split("```")
        .find_map(|it| it.strip_prefix("toml\n"))
        .context("no toml block")?;
    assert_eq!(dependencies.matches(DOCUMENTED_SOURCE).count(), 1);
    // The same profile as for `cargo install`, so that most crates are compiled only once.
    let workspace = fs::read_to_string(root.join("Cargo.toml"))?;
    let (_, quick) = workspace
        .split_once("[profile.quick]")
        .context("no profile")?;
    let manifest = format!(
        "[package]\nname = 'embedding'\nedition = '2024'\n{}rustls = '0.23'\n{patches}[profile.quick]{quick}",
        dependencies.replace(DOCUMENTED_SOURCE, source)
    );
    let (dir, bin) = (dir.path(), dir.path().join("src/bin"));
    fs::create_dir_all(&bin)?;
    fs::write(dir.join("Cargo.toml"), manifest)?;
    fs::copy(root.join("Cargo.lock"), dir.join("Cargo.lock"))?;
    fs::write(bin.join("plain_tls.rs"), PLAIN_TLS)?;
    for file in [
        "dial.rs",
        "grants_and_hooks.rs",
        "server.rs",
        "client.rs",
        "control_plane.rs",
    ] {
        fs::copy(
            root.join("node/library/examples").join(file),
            bin.join(file),
        )?;
    }
    let cargo = |args: &[&str]| must_finish(programs::cargo().current_dir(dir).args(args));
    let crates = cargo(&["tree", "--prefix", "none"])?;
    for name in ["clap", "mesh-cli", "mesh-session", "mimalloc", "ring"] {
        ensure!(
            !crates.contains(&format!("\n{name} v")),
            "{name} is compiled"
        );
    }
    cargo(&[
        "install",
        "--locked",
        "--path",
        ".",
        "--root",
        ".",
        "--profile",
        "quick",
        "--target-dir",
        &target_dir()?,
    ])?;
    for (name, shown) in [
        ("dial", "hello from behind the agent\n"),
        ("grants_and_hooks", ""),
        ("plain_tls", ""),
    ] {
        assert_eq!(
            must_finish(&mut Command::new(dir.join("bin").join(name)))?,
            shown
        );
    }

    // The client needs only the feature `agent`.
    let manifest = fs::read_to_string(dir.join("Cargo.toml"))?;
    let light = format!("{source}, default-features = false, features = ['agent']");
    fs::write(dir.join("Cargo.toml"), manifest.replacen(source, &light, 1))?;
    let target = target_dir()?;
    cargo(&[
        "check",
        "--bin",
        "client",
        "--profile",
        "quick",
        "--target-dir",
        &target,
    ])?;
    Ok(())
}
