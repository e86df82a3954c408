//! The commit in `--version`, for each way to obtain the sources. A small test package replaces `node`.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::programs::{must_finish, with_cargo};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

const FILES: [(&str, &str); 5] = [
    (".gitignore", "target\nCargo.lock\n"),
    (
        "node/Cargo.toml",
        "[workspace]\n[package]\nname = \"node\"\nversion = \"1.2.3\"\nedition = \"2024\"\n\
         [dependencies]\nmesh-commit = { path = \"commit\" }\n",
    ),
    ("node/src/lib.rs", ""),
    (
        "node/src/main.rs",
        "fn main() { print!(\"{}\", mesh_commit::version!()) }",
    ),
    (
        "node/commit/Cargo.toml",
        "[package]\nname = \"mesh-commit\"\nedition = \"2024\"\n[lib]\nproc-macro = true\n",
    ),
];

const COMMIT: &str = "git add --all && git -c user.name=mesh -c user.email=mesh@example.com commit --quiet --allow-empty \
                      --message change && git rev-parse HEAD";

const RUN: &str = "cargo run --quiet --manifest-path node/Cargo.toml";

fn shell(dir: &Path, line: &str) -> Result<String> {
    let mut shell = with_cargo("sh");
    shell
        .env_remove("CARGO_TARGET_DIR")
        .env_remove("MESH_COMMIT");
    must_finish(shell.current_dir(dir).args(["-ec", line]))
}

#[cfg_attr(feature = "release", test)]
fn version_follows_the_commit_without_rebuilding_the_library() -> Result {
    let dir = tempfile::tempdir()?;
    let (own, other) = (dir.path().join("own"), dir.path().join("other"));
    fs::create_dir_all(own.join("node/src"))?;
    fs::create_dir_all(own.join("node/commit/src"))?;
    for (path, text) in FILES {
        fs::write(own.join(path), text)?;
    }
    for path in [".gitattributes", "node/commit/src/lib.rs"] {
        fs::copy(Path::new(ROOT).join(path), own.join(path))?;
    }
    assert_eq!(shell(&own, RUN)?, "1.2.3");

    // The outer repository is that of another project.
    shell(dir.path(), &format!("git init --quiet && {COMMIT}"))?;
    assert_eq!(
        shell(&own, &format!("touch node/src/main.rs && {RUN}"))?,
        "1.2.3"
    );

    let first = shell(
        &own,
        &format!("touch node/src/main.rs && git init --quiet && {COMMIT}"),
    )?;
    assert_eq!(shell(&own, RUN)?, format!("1.2.3 ({first:.12})"));

    let built = "stat --format %y node/target/debug/build/node/*/out/libnode-*.rlib";
    let library = shell(&own, built)?;
    let second = shell(&own, COMMIT)?;
    assert_eq!(shell(&own, RUN)?, format!("1.2.3 ({second:.12})"));
    let given = format!("MESH_COMMIT=0123abc {RUN}");
    assert_eq!(shell(&own, &given)?, "1.2.3 (0123abc)");
    let error = shell(&own, &format!("! MESH_COMMIT=main {RUN} 2>&1"))?;
    ensure!(error.contains("MESH_COMMIT is \"main\""), "{error}");
    assert_eq!(shell(&own, built)?, library);

    let edited = format!("echo >>node/src/lib.rs && {RUN}");
    assert_eq!(
        shell(&own, &edited)?,
        format!("1.2.3 ({second:.12}-modified)")
    );

    shell(
        &own,
        "git archive --prefix other/ HEAD | tar --extract --directory ..",
    )?;
    assert_eq!(shell(&other, RUN)?, format!("1.2.3 ({second:.12})"));

    // The record that `cargo package` writes.
    let record = format!(
        "{{\n  \"git\": {{\n    \"sha1\": \"{}\"\n  }}\n}}",
        first.trim()
    );
    fs::write(other.join("node/.cargo_vcs_info.json"), record)?;
    let packaged = format!("touch node/src/main.rs && {RUN}");
    assert_eq!(shell(&other, &packaged)?, format!("1.2.3 ({first:.12})"));
    Ok(())
}
