//! `mesh completions`: bash loads the script and completes commands with it.

use std::process::Command;

use anyhow::ensure;
use mesh_harness::command_line::{checked, exits};
use mesh_harness::{Result, binary};
use tempfile::TempDir;

/// Returns bash's completions for the last of these words.
fn offered(script: &str, words: &[&str]) -> Result<Vec<String>> {
    let dir = TempDir::new()?;
    std::fs::write(dir.path().join("script"), script)?;
    // The same steps as readline's when Tab is pressed.
    let ask = r#"
        source ./script
        found=$(complete -p mesh) || exit 3
        [[ $found =~ -F\ ([^ ]+) ]] || exit 4
        COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1))
        "${BASH_REMATCH[1]}" "$1" "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        printf '%s\n' "${COMPREPLY[@]}"
    "#;
    let output = Command::new("bash")
        .args(["--norc", "-u", "-c", ask, "bash"])
        .args(words)
        .current_dir(dir.path())
        .output()?;
    let (stdout, stderr) = checked(&output, 0)?;
    ensure!(stderr.is_empty(), "{stderr}");
    Ok(stdout.lines().map(str::to_owned).collect())
}

#[test]
fn bash_completes() -> Result {
    let dir = TempDir::new()?;
    let script = binary::must(dir.path(), &["completions", "bash", "--name", "mesh"])?;
    let verbs = offered(&script, &["mesh", "ag"])?;
    ensure!(verbs == ["agents"], "{verbs:?}");
    let verbs = offered(&script, &["mesh", "tunnel", ""])?;
    ensure!(verbs.iter().any(|verb| verb == "upsert"), "{verbs:?}");
    let flags = offered(&script, &["mesh", "agents", "--st"])?;
    ensure!(flags == ["--state"], "{flags:?}");
    let states = offered(&script, &["mesh", "agents", "--state", "m"])?;
    ensure!(states == ["missing"], "{states:?}");
    Ok(())
}

#[test]
fn each_shell_has_its_script() -> Result {
    let dir = TempDir::new()?;
    for (shell, begins) in [
        ("bash", "_mesh()"),
        ("zsh", "#compdef mesh"),
        ("fish", "# Print an optspec"),
    ] {
        let script = binary::must(dir.path(), &["completions", shell])?;
        ensure!(
            script.starts_with(begins),
            "{shell}: {}",
            script.lines().next().unwrap_or("")
        );
        ensure!(script.contains("log-level"), "{shell}");
    }
    exits(dir.path(), &["completions", "tcsh"], 2)?;
    Ok(())
}
