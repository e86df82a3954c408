//! Setup during and after a rotation of the CA.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::checked;
use mesh_harness::ports::free_port;

use super::{cluster, expect};

const MANUAL: &str = include_str!("../../../../docs/reference/certificates.md");
const MISMATCH: &str = "the cluster does not use the CA in";
const NEW_CA: &str = "certs init --cluster example.com --dir new";

/// Runs the manual's commands below a comment, with the signer's directory of `--dir first`.
fn run_block(dir: &Path, comment: &str) -> Result {
    let block = MANUAL.split(&format!("# {comment}\n")).nth(1);
    let (script, _) = block
        .and_then(|rest| rest.split_once("```"))
        .context("no such block")?;
    let script = script.replace("/var/lib/mesh-signer", "first/signer");
    let script = format!("mesh() {{ \"$0\" \"$@\"; }}\n{script}");
    checked(
        &Command::new("sh")
            .args(["-ec", &script])
            .arg(binary::path()?)
            .current_dir(dir)
            .output()?,
        0,
    )
    .map(drop)
}

#[test]
fn each_round_of_the_manual_issues_files_that_the_proxy_accepts() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let first_host = cluster(free_port()?.port())?;
    expect(dir, &first_host, 0, "wrote")?;
    expect(dir, NEW_CA, 0, "wrote")?;
    let key = fs::read(dir.join("new/ca.key"))?;
    run_block(dir, "Once, before the first round")?;
    for round in 1..=3 {
        run_block(dir, &format!("Round {round}"))?;
        let output = expect(dir, &format!("{first_host} --replace"), 0, "")?;
        assert_eq!(
            output.matches("\nreplaced ").count() + usize::from(output.starts_with("replaced ")),
            3,
            "{output}"
        );
        expect(
            dir,
            &format!("setup user u{round} --agent a1 --dir first"),
            0,
            "wrote",
        )?;
    }
    // Without the directory `new`, a round fails, and must not empty the files.
    let ca = fs::read(dir.join("first/signer/ca.pem"))?;
    for round in 1..=3 {
        ensure!(run_block(dir, &format!("Round {round}")).is_err());
    }
    ensure!(fs::read(dir.join("first/signer/ca.pem"))? == ca);
    ensure!(fs::read(dir.join("first/signer/ca.key"))? == key);

    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    for (user, code) in [("u1", 1), ("u2", 0), ("u3", 0)] {
        expect(
            dir,
            &format!("agents --identity first/{user}.join"),
            code,
            "",
        )?;
    }
    Ok(())
}

#[test]
fn the_denials_outlast_the_rounds_of_the_manual() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let first_host = cluster(free_port()?.port())?;
    let start = || -> Result<Process> {
        let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
        proxy.wait_for_log("proxy started")?;
        Ok(proxy)
    };
    let deny = |words: &str| {
        expect(
            dir,
            &format!("certs deny {words} --dir first/signer"),
            0,
            "",
        )
    };
    expect(dir, &first_host, 0, "wrote")?;
    let mut proxy = start()?;
    for words in ["proxy:stolen", "user:bob", "user:eve", "--remove user:eve"] {
        deny(words)?;
    }
    expect(dir, NEW_CA, 0, "wrote")?;
    run_block(dir, "Once, before the first round")?;
    for round in 1..=3 {
        proxy.signal("TERM")?;
        proxy.wait()?;
        run_block(dir, &format!("Round {round}"))?;
        expect(dir, &format!("{first_host} --replace"), 0, "")?;
        proxy = start()?;
        if round == 2 {
            run_block(dir, "After round 2")?;
        }
    }
    let list = deny("--list")?;
    let lines: Vec<&str> = list.lines().collect();
    ensure!(
        matches!(lines[..], [proxy, user] if proxy.starts_with("proxy:stolen  # signed by ")
            && user.starts_with("user:bob ")),
        "{list}"
    );
    let join = "certs bundle agent a1 --proxy 127.0.0.1 --dir first/signer --output a1.join";
    expect(dir, join, 0, "wrote")?;
    let join = fs::read_to_string(dir.join("a1.join"))?;
    assert_eq!(join.matches("# record: ").count(), 1);
    Ok(())
}

#[test]
fn a_ca_that_the_nodes_have_left_issues_nothing_unnoticed() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let first_host = cluster(free_port()?.port())?;
    expect(dir, &first_host, 0, "wrote")?;
    expect(dir, NEW_CA, 0, "wrote")?;
    let user = "setup user bob --agent a1 --dir first";
    let bundle = |line: &str| {
        expect(
            dir,
            &format!("certs bundle {line} --proxy 127.0.0.1"),
            0,
            "wrote",
        )
    };

    // Each node suffices, because a host may have only one of them.
    for (identity, file) in [
        ("agent signer", "first/signer/signer.join"),
        ("proxy proxy-1", "first/state/proxy-1/proxy-1.join"),
    ] {
        fs::rename(dir.join(file), dir.join("previous.join"))?;
        bundle(&format!("{identity} --dir new --output {file}"))?;
        let rotated = fs::read(dir.join(file))?;
        ensure!(expect(dir, user, 1, MISMATCH)?.contains(file));
        expect(dir, &format!("{first_host} --replace"), 1, MISMATCH)?;
        ensure!(fs::read(dir.join(file))? == rotated);
        ensure!(bundle("agent a1 --dir first/signer --output a1.join")?.contains(MISMATCH));
        fs::remove_file(dir.join("a1.join"))?;
        fs::rename(dir.join("previous.join"), dir.join(file))?;
    }
    ensure!(
        !dir.join("first/bob.join").exists() && !dir.join("first/shared/user-bob.toml").exists()
    );

    // The remedy for a change at once, as after a theft.
    for file in ["ca.pem", "ca.key"] {
        fs::copy(
            dir.join("new").join(file),
            dir.join("first/signer").join(file),
        )?;
    }
    expect(dir, user, 1, "move those join files away")?;
    fs::remove_file(dir.join("first/signer/signer.join"))?;
    fs::remove_file(dir.join("first/state/proxy-1/proxy-1.join"))?;
    expect(dir, &format!("{first_host} --replace"), 0, "wrote")?;
    expect(dir, user, 0, "login bob.join").map(drop)
}
