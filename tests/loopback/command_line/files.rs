//! Files that are too large, cut off, or pipes.

use std::fmt::Write as _;
use std::fs;
use std::process::Command;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{checked, exits, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;

/// Runs a script of bash in which `mesh` is the binary, and checks that its output is short and has `expected`.
fn prints(fleet: &Fleet, script: &str, code: i32, expected: &str) -> Result {
    let output = Command::new("timeout")
        .args(["60", "bash", "-c"])
        .arg(format!("mesh() {{ \"$0\" \"$@\"; }}; {script}"))
        .arg(binary::path()?)
        .current_dir(fleet.dir())
        .output()?;
    let (stdout, stderr) =
        checked(&output, code).map_err(|error| error.context(script.to_owned()))?;
    let output = stdout + &stderr;
    ensure!(output.len() < 3000, "{script}: {} bytes", output.len());
    ensure!(output.contains(expected), "{script}: {output}");
    Ok(())
}

fn site_with_proxy(first_lines: &str) -> Result<Fleet> {
    let fleet = Fleet::new(1, 1)?;
    let config = proxy_config(&fleet, "1s", "5s", "");
    fs::write(
        fleet.dir().join("p.toml"),
        format!("{first_lines}\n{config}"),
    )?;
    Ok(fleet)
}

#[test]
fn pipes_with_a_writer_are_read() -> Result {
    let fleet = Fleet::new(1, 1)?;
    for script in [
        "mesh certs show <(cat a1.pem)",
        "cat a1.pem | mesh certs show /dev/stdin",
        // A writer may prompt for a passphrase for longer than a pipe may lack one.
        "mesh certs show <(sleep 5; cat a1.pem)",
        "mkfifo pipe; cat a1.pem > pipe & mesh certs show pipe",
    ] {
        prints(&fleet, script, 0, "a1")?;
    }
    Ok(())
}

#[test]
fn pipes_without_a_writer_are_refused() -> Result {
    let fleet = site_with_proxy("")?;
    let unused = free_port()?;
    let refusal = "is a pipe without a writer";
    let identity = format!("mkfifo pipe; mesh status --proxy {unused} --identity pipe");
    prints(&fleet, &identity, 2, refusal)?;
    let token = format!("mesh status --admin http://{unused} --token-file pipe");
    prints(&fleet, &token, 2, refusal)?;
    let once = "is a pipe, which can be read only once";
    prints(&fleet, "mesh config check --config pipe", 2, once)?;
    let deny = "mesh config check --config p.toml --set tls.deny=pipe";
    prints(&fleet, deny, 2, once)?;
    prints(&fleet, "mkdir s; mkfifo s/epoch", 0, "")?;
    let args = ["--config", "p.toml", "--set", "proxy.state_dir=s"];
    Process::start(fleet.dir(), &args)?.wait_for_log(once)?;
    let store = "mesh --config p.toml --set store.url=redb:$PWD/pipe";
    prints(&fleet, store, 1, "not a regular file")
}

#[test]
fn cut_files_are_called_cut() -> Result {
    let fleet = site_with_proxy("")?;
    let check = "mesh config check --config p.toml --set";
    let cut = "cut off before its END line";
    for (file, command, code) in [
        ("proxy-1.pem", format!("{check} tls.cert=cut"), 2),
        ("proxy-1.key", format!("{check} tls.key=cut"), 2),
        ("ca.pem", format!("{check} tls.ca=cut"), 2),
        ("a1.pem", "mesh certs show cut".to_owned(), 1),
        (
            "ca.key",
            "mv cut ca.key; mesh certs issue agent a2 --dir .".to_owned(),
            1,
        ),
    ] {
        prints(
            &fleet,
            &format!("head -c 92 {file} > cut; {command}"),
            code,
            cut,
        )?;
    }
    // The parser's own message has the whole line, and with it the key.
    let joined = format!("tr -d '\\n' < proxy-1.key > cut; {check} tls.key=cut");
    prints(
        &fleet,
        &joined,
        2,
        "has lost its line breaks: copy the whole file",
    )
}

#[test]
fn refusals_of_large_input_are_short_and_name_the_cause() -> Result {
    let fleet = site_with_proxy("include = \"more.toml\"")?;
    let long = "k".repeat(1_000_000);
    for (text, expected) in [
        (format!("{long} = 1"), "unknown key"),
        (format!("[tls]\ndeny = \"{long}\""), "too long"),
        (
            "#".repeat(9 << 20),
            "limit of 8MiB for such a file: move parts",
        ),
        (
            "[tls]\ndeny = \"large\"".into(),
            "limit of 1MiB for such a file: check that",
        ),
    ] {
        fs::write(fleet.dir().join("more.toml"), text)?;
        let script = "truncate -s 2M large; mesh config check --config p.toml";
        prints(&fleet, script, 2, expected)?;
    }
    Ok(())
}

#[test]
fn one_file_holds_a_grant_for_each_of_10_000_agents() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let mut grants = String::new();
    for n in 0..10_000 {
        writeln!(
            grants,
            "[[grant]]\nwho = [\"user:manager-{n}\"]\nmay = [\"dial\"]\nagents = [\"store-{n}\"]\ntargets = [\"service:till\", \"service:camera\"]"
        )?;
    }
    fs::write(
        fleet.dir().join("p.toml"),
        proxy_config(&fleet, "1s", "5s", &grants),
    )?;
    let (shown, _) = exits(fleet.dir(), &["config", "show", "--config", "p.toml"], 0)?;
    assert_eq!(shown.matches("user:manager-").count(), 10_000);
    Ok(())
}
