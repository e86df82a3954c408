//! The repository as other projects use it: installed by its git URL, and as a git dependency.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::programs::{self, must_finish};
use serde_json::Value;

use crate::readme::first_real_use;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The build directory. Later runs reuse the crates of the registry.
const SHARED: &str = env!("CARGO_TARGET_TMPDIR");

/// The repository URL in docs/reference/library.md.
const DOCUMENTED_URL: &str = "https://git.example.com/mesh.git";

/// The programs in `node/examples` that end by themselves, and their output.
const EXAMPLES: [(&str, &str); 2] = [
    ("dial", "hello from behind the agent\n"),
    ("grants_and_hooks", ""),
];

/// Creates a git repository with one commit of the current files; returns its URL. The commit's hash depends only on
/// the files, so that cargo reuses its checkout.
fn publish() -> Result<String> {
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
    Ok(format!("file://{}", dir.display()))
}

/// The fenced blocks of a document in this language.
fn blocks<'t>(text: &'t str, language: &str) -> Vec<&'t str> {
    let start = format!("```{language}\n");
    let blocks = text.split(start.as_str()).skip(1);
    blocks.filter_map(|rest| rest.split("```").next()).collect()
}

/// Creates a package outside the repository, with the dependencies and examples of docs/reference/library.md.
fn embedding(url: &str) -> Result<PathBuf> {
    let text = fs::read_to_string(Path::new(ROOT).join("docs/reference/library.md"))?;
    let [dependencies] = blocks(&text, "toml")[..] else {
        anyhow::bail!("docs/reference/library.md does not have exactly one toml block")
    };
    ensure!(
        dependencies.matches(DOCUMENTED_URL).count() == 3,
        "{dependencies}"
    );
    // The same profile as for `cargo install`, so that registry crates are compiled only once.
    let workspace = fs::read_to_string(Path::new(ROOT).join("Cargo.toml"))?;
    let (_, quick) = workspace
        .split_once("[profile.quick]")
        .context("no profile")?;
    let manifest = format!(
        "[package]\nname = \"embedding\"\nedition = \"2024\"\n\n[workspace]\n\n{}\n[profile.quick]{quick}",
        dependencies.replace(DOCUMENTED_URL, url)
    );
    let dir = Path::new(SHARED).join("embedding");
    let bin = dir.join("src/bin");
    fs::create_dir_all(&bin)?;
    fs::write(dir.join("Cargo.toml"), manifest)?;
    fs::copy(Path::new(ROOT).join("Cargo.lock"), dir.join("Cargo.lock"))?;
    for (name, _) in EXAMPLES {
        let example = Path::new(ROOT).join(format!("node/examples/{name}.rs"));
        fs::copy(example, bin.join(format!("{name}.rs")))?;
    }
    Ok(dir)
}

#[cfg_attr(feature = "release", test)]
fn git_url_works_for_install_and_as_dependency() -> Result {
    fs::create_dir_all(SHARED)?;
    let lock = File::create(Path::new(SHARED).join("sources.lock"))?;
    lock.lock()?;
    let url = publish()?;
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
    first_real_use(&bin.join("mesh"))?;

    let dir = embedding(&url)?;
    for (name, shown) in EXAMPLES {
        let output = must_finish(
            programs::cargo()
                .current_dir(&dir)
                .args(["run", "--quiet", "--bin", name])
                .args(options),
        )?;
        ensure!(output == shown, "{name}: {output}");
    }
    Ok(())
}

fn target_dir() -> Result<String> {
    let metadata =
        must_finish(programs::cargo().args(["metadata", "--no-deps", "--format-version", "1"]))?;
    let metadata: Value = serde_json::from_str(&metadata)?;
    let dir = metadata["target_directory"].as_str();
    Ok(dir.context("no target directory")?.to_owned())
}
