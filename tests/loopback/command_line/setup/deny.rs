//! A proxy is revoked at an agent whose config has no deny list.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;

use super::{cluster, expect, ports};

const CONFIG: &str = "agent/a1.toml";
const LIST: &str = "agent/state/a1/denied.txt";

/// Sets up a cluster and the agent `a1`. Returns the proxy's address, and the command that has set up the agent.
fn set_up(dir: &Path) -> Result<(String, String)> {
    let proxy = free_port()?;
    expect(dir, &cluster(proxy.port())?, 0, "wrote")?;
    let bundle =
        format!("certs bundle agent a1 --dir first/signer --proxy {proxy} --output a1.join");
    expect(dir, &bundle, 0, "a1.join")?;
    // Setup checks that each service accepts connections, as the proxy's TCP port does.
    let line = format!(
        "setup agent a1.join --service web={proxy} --dir agent {}",
        ports()?
    );
    Ok((proxy.to_string(), line))
}

#[test]
fn a_local_entry_makes_a_running_agent_leave_the_proxy() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let (_, setup) = set_up(dir)?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    expect(dir, &setup, 0, "wrote")?;
    let mut agent = Process::start(dir, &["--config", CONFIG])?;
    agent.wait_for_log("connected to a proxy")?;

    expect(
        dir,
        "setup deny proxy:proxy-1 --dir agent",
        0,
        "a1 refuses proxy:proxy-1",
    )?;
    agent.wait_for_log("rejected the proxy at")?;
    // The agent applies its list beside a typo.
    let config = fs::read_to_string(dir.join(CONFIG))?;
    fs::write(dir.join(CONFIG), format!("{config}[admin\n"))?;
    expect(
        dir,
        "setup deny proxy:proxy-2 --dir agent",
        0,
        "a1 refuses proxy:proxy-2",
    )
    .map(drop)
}

#[test]
fn the_first_command_can_be_repeated_and_keeps_the_deny_list() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let (address, setup) = set_up(dir)?;
    let mut proxy = Process::start(dir, &["--config", "first/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    let change =
        |line: &str, code, part| expect(dir, &format!("setup {line} --dir agent"), code, part);
    let read = |file| fs::read_to_string(dir.join(file));
    expect(dir, &setup, 0, "wrote")?;
    change("deny proxy-2", 2, "is not an entry of tls.deny")?;
    change("deny proxy:proxy-2 --dry-run", 0, "+ tls.deny")?;
    ensure!(!dir.join(LIST).exists());

    change("allow 127.0.0.1:2", 0, "replaced")?;
    change("deny proxy:proxy-2", 0, "+ tls.deny")?;
    change(&format!("allow db={address}"), 0, "replaced")?;
    let config = read(CONFIG)?;
    expect(dir, &setup, 0, "kept")?;
    assert_eq!(read(CONFIG)?, config);
    let corrected = setup.replace("web=", "shop=") + " --replace";
    expect(dir, &corrected, 0, "replaced")?;
    expect(dir, &format!("config show --config {CONFIG}"), 0, LIST)?;

    // As an editor on Windows saves it.
    fs::write(
        dir.join(LIST),
        "spiffe://example.com/proxy/proxy-2 # stolen\r\nserial 4f",
    )?;
    change("deny proxy:proxy-2", 0, "kept")?;
    change("deny proxy:proxy-3", 0, "+ proxy:proxy-3")?;
    change("deny proxy:proxy-2 --remove", 0, "replaced")?;
    assert_eq!(read(LIST)?, "serial 4f\nproxy:proxy-3\n");
    change("deny proxy:proxy-2 --remove", 0, "has no entry").map(drop)
}
