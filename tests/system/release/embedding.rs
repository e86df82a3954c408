//! The examples of the library, in a package outside the repository.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::programs::{self, must_finish};
use mesh_harness::{Result, probe};

use crate::packages::sources::unpacked_crates;
use crate::release::sources::{ROOT, publish, target_dir};

/// The source of the crate in docs/reference/library.md.
const DOCUMENTED_SOURCE: &str = "git = \"https://git.example.com/mesh.git\"";

/// This panics if rustls has two providers.
const PLAIN_TLS: &str = "fn main() { let _ = rustls::ClientConfig::builder(); }";

#[cfg_attr(feature = "release", tokio::test)]
async fn the_examples_run_from_a_git_url() -> Result {
    let (url, _lock) = publish()?;
    run_examples(&format!("git = {url:?}"), "").await
}

#[cfg_attr(feature = "release", tokio::test)]
async fn the_examples_run_from_crate_packages() -> Result {
    let (dir, mut patches) = (tempfile::tempdir()?, "[patch.crates-io]\n".to_owned());
    for (name, path) in unpacked_crates(dir.path())? {
        patches += &format!("{name}.path = {path:?}\n");
    }
    run_examples(
        &format!("version = {:?}", env!("CARGO_PKG_VERSION")),
        &patches,
    )
    .await
}

async fn run_examples(source: &str, patches: &str) -> Result {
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
    for file in ["dial.rs", "grants_and_hooks.rs", "server.rs", "client.rs"] {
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
    two_servers_reach_a_client(dir).await
}

async fn two_servers_reach_a_client(dir: &Path) -> Result {
    let mesh = |line: &str| binary::must(dir, &Vec::from_iter(line.split(' ')));
    let start = |name: &str, args: &str| {
        let mut command = Command::new(dir.join("bin").join(name));
        command.args(args.split(' ')).current_dir(dir);
        Process::spawn(command)
    };
    let (first, second, ports) = (free_port()?, free_port()?, [free_port()?, free_port()?]);
    mesh("certs init --cluster example.com")?;
    for (kind, name) in [("proxy", "p1"), ("proxy", "p2"), ("agent", "a1")] {
        mesh(&format!(
            "certs bundle {kind} {name} --proxy {first} --output {name}.join"
        ))?;
    }
    let one = start("server", &format!("p1.join {first} {}", ports[0].port()))?;
    let other = start(
        "server",
        &format!("p2.join {second} {} {first}", ports[1].port()),
    )?;
    let client = start("client", "a1.join")?;
    for port in ports {
        for (agent, expected) in [
            ("a1", "hello, ingress:embedded"),
            ("private-1", "private-1 is private"),
        ] {
            let has_answer = probe::eventually(expected, || async {
                let page =
                    must_finish(programs::command("curl")?.arg(format!("http://{port}/{agent}")))?;
                ensure!(page.contains(expected), "{page}");
                Ok(())
            });
            has_answer
                .await
                .with_context(|| one.log() + &other.log() + &client.log())?;
        }
    }
    Ok(())
}
