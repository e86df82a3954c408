//! The output of commands that other programs read.

use std::process::Stdio;

use anyhow::ensure;
use mesh_harness::command_line::{checked, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, binary};

#[test]
fn a_closed_pipe_ends_every_command_quietly() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let admin = free_port()?;
    let more = format!("[admin]\nlisten = \"{admin}\"\n");
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "5s", &more))?;
    proxy.wait_for_log("proxy started")?;
    let url = format!("http://{admin}");
    for args in [
        &["agents", "--admin", &url][..],
        &["status", "--admin", &url],
        &["status", "--watch", "--json", "--admin", &url],
        &["peers", "--admin", &url],
        &["services", "--admin", &url],
        &["streams", "--admin", &url],
        &["log-level", "--admin", &url],
        &["doctor"],
        &["certs", "show", "ca.pem"],
        &["certs", "issue", "user", "alice", "--dir", "."],
        &["config", "show", "--config", "proxy.toml"],
        &["config", "schema"],
        &["config", "init", "agent"],
        &["completions", "bash"],
        &["demo", "--check"],
        &["--help"],
    ] {
        // The reader is closed before the command writes anything.
        let (reader, writer) = std::io::pipe()?;
        drop(reader);
        let output = binary::program()?
            .args(args)
            .current_dir(fleet.dir())
            .env_remove("RUST_LOG")
            .stdout(writer)
            .stderr(Stdio::piped())
            .output()?;
        let (_, stderr) = checked(&output, 0)?;
        ensure!(!stderr.contains("rror"), "{args:?}: {stderr}");
    }
    // The same applies to standard error.
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let status = binary::program()?
        .args(["certs", "show", "nowhere.pem"])
        .stderr(writer)
        .status()?;
    ensure!(status.code() == Some(1), "{status}");
    Ok(())
}

#[test]
fn watching_as_json_reports_each_failure_and_continues() -> Result {
    let admin = free_port()?;
    let url = format!("http://{admin}");
    let args = ["status", "--watch", "--json", "--admin", &url];
    let mut watching = binary::Process::start(".".as_ref(), &args)?;
    watching.wait_for_logs("error: ", 2)?;
    ensure!(watching.log().contains(&admin.to_string()));
    Ok(())
}
