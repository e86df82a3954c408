//! Proxies whose state directory cannot be written: they run, and report it.

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{exits, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, http as client, probe, programs};

/// Moves the state directory to a small file system.
const MOVE: &str =
    "rm -rf kept; cp -a state kept; mount -t tmpfs -o size=64k tmpfs state; cp -a kept/. state";
const FILL: &str = "dd if=/dev/zero of=state/rest bs=4k 2>&- || true";

/// Starts the proxy in a mount namespace, after a script in its directory.
fn start_after(fleet: &Fleet, script: &str) -> Result<Process> {
    let mut command = programs::command("unshare")?;
    let script = format!("{script}\nexec \"$0\" --config proxy.toml");
    command
        .current_dir(fleet.dir())
        .args(["--mount", "sh", "-ec", &script])
        .arg(binary::path()?);
    Process::spawn(command)
}

/// Returns the number after `epoch` in a node's output.
fn epoch(text: &str) -> Result<u64> {
    let (_, rest) = text.split_once("epoch").unwrap_or_default();
    let digits = rest.trim_start_matches(['=', ' ']);
    let end = digits.find(|c: char| !c.is_ascii_digit());
    Ok(digits[..end.unwrap_or(digits.len())].parse()?)
}

#[tokio::test]
async fn proxy_runs_with_unwritable_state_directory() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let admin = free_port()?;
    let config = proxy_config(
        &fleet,
        "0s",
        "1s",
        &format!("[admin]\nlisten = \"{admin}\"\n"),
    )
    .replace("[proxy]\n", "[proxy]\nstate_dir = \"state\"\n");
    let mut first = fleet.spawn("proxy", &config)?;
    first.wait_for_log("proxy started")?;
    let before = epoch(&first.log())?;
    first.signal("TERM")?;
    first.wait()?;
    // Without a stored epoch, the clock alone makes the next one higher, and it counts seconds.
    let clock = certs::system_time();
    let has_passed = || {
        clock
            .current_time()
            .is_some_and(|now| now.as_secs() > before)
    };
    probe::until("the second of the first start has passed", has_passed).await?;

    let full = ["state/", "No space left on device", "free some space"];
    let read_only = ["state/", "Read-only file system", "mount it writable"];
    for (script, reasons) in [
        (format!("{MOVE}; {FILL}"), full),
        (format!("{MOVE}; rm state/*; {FILL}"), full),
        (format!("{MOVE}; mount -o remount,ro state"), read_only),
    ] {
        let mut proxy = start_after(&fleet, &script)?;
        proxy.wait_for_log("proxy started")?;
        let log = proxy.log();
        ensure!(
            log.contains("WARN") && log.contains("state of this proxy cannot be stored"),
            "{log}"
        );
        ensure!(reasons.iter().all(|reason| log.contains(reason)), "{log}");
        ensure!(epoch(&log[log.find("proxy started").unwrap_or(0)..])? > before);
        ensure!(
            client::get(fleet.proxies[0].metrics, "/readyz")
                .await?
                .status
                == 200
        );
        let url = format!("http://{admin}");
        let (status, _) = exits(fleet.dir(), &["status", "--admin", &url], 0)?;
        ensure!(
            status.contains("the state of this proxy cannot be stored")
                && reasons.iter().all(|reason| status.contains(reason)),
            "{status}"
        );
        proxy.signal("TERM")?;
        ensure!(proxy.wait()?.code() == Some(0), "{}", proxy.log());
    }
    Ok(())
}
