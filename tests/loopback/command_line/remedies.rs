//! A new user follows the commands that messages suggest.

use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::command_line::{checked, exits};
use mesh_harness::{Result, binary};

#[test]
fn next_steps_can_be_pasted_into_a_shell() -> Result {
    let dir = tempfile::tempdir()?;
    let shell = |arguments: &str| -> Result<String> {
        let output = Command::new("sh")
            .args(["-c", &format!("\"$0\" {arguments}")])
            .arg(binary::path()?)
            .current_dir(dir.path())
            .output()?;
        Ok(checked(&output, 0)?.0)
    };
    for first in [
        "certs init --cluster example.com --dir 'my ca'",
        "config init proxy --join proxy-1.join --output 'my proxy.toml'",
    ] {
        let printed = shell(first)?;
        let next = printed
            .lines()
            .find_map(|line| line.strip_prefix("next: mesh "));
        shell(next.context("no next step")?)?;
    }
    Ok(())
}

#[test]
fn a_role_as_a_command_shows_how_to_run_it() -> Result {
    let dir = tempfile::tempdir()?;
    for role in ["agent", "proxy"] {
        let (_, error) = exits(dir.path(), &[role, "--join", "a.join"], 2)?;
        ensure!(
            error.contains(&format!("mesh --role {role} --join")),
            "{error}"
        );
    }
    Ok(())
}

#[test]
fn long_arguments_have_short_errors() -> Result {
    let dir = tempfile::tempdir()?;
    let long = "x".repeat(50_000);
    for (args, code) in [
        (&["--role"][..], 2),
        (&["forward"], 2),
        (&["certs", "show"], 1),
    ] {
        let (_, error) = exits(dir.path(), &[args, &[long.as_str()]].concat(), code)?;
        ensure!(error.len() < 3000, "{args:?}: {} bytes", error.len());
    }
    Ok(())
}
