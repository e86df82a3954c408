//! Nodes that cannot start, and the demo.

use std::net::{TcpListener, UdpSocket};

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::command_line::{exits, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;

/// If a port is in use, the exit code is 1, and the error names the config key and the address.
#[test]
fn ports_in_use_are_named() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let admin = free_port()?;
    let more = format!("[admin]\nlisten = \"{admin}\"\n");
    std::fs::write(
        fleet.dir().join("proxy.toml"),
        proxy_config(&fleet, "0s", "1s", &more),
    )?;
    let take = |address, is_udp| -> Result<Box<dyn Send>> {
        Ok(if is_udp {
            Box::new(UdpSocket::bind(address)?)
        } else {
            Box::new(TcpListener::bind(address)?)
        })
    };
    for (key, address, is_udp) in [
        ("quic.listen", fleet.proxies[0].quic, true),
        ("ingress[0].listen", fleet.proxies[0].http, false),
        ("metrics.listen", fleet.proxies[0].metrics, false),
        ("admin.listen", admin, false),
    ] {
        let taken = take(address, is_udp)?;
        let (_, error) = exits(fleet.dir(), &["--config", "proxy.toml"], 1)?;
        let last = error.lines().last().unwrap_or_default();
        ensure!(
            last.starts_with("error: ")
                && last.contains(key)
                && last.contains(&address.to_string()),
            "{key}: {error}"
        );
        drop(taken);
    }
    Ok(())
}

/// An error about a file names the file and the reason.
#[test]
fn unusable_files_are_named() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let blocked = fleet.dir().join("blocked");
    std::fs::write(&blocked, "a file")?;
    let config = proxy_config(&fleet, "0s", "1s", "")
        .replace("[proxy]\n", "[proxy]\nstate_dir = \"blocked/state\"\n");
    std::fs::write(fleet.dir().join("proxy.toml"), config)?;
    let (_, error) = exits(fleet.dir(), &["--config", "proxy.toml"], 1)?;
    ensure!(
        error.contains("proxy.state_dir") && error.contains("blocked/state"),
        "{error}"
    );
    let config = proxy_config(&fleet, "0s", "1s", "").replace("proxy-1.key", "a1.key");
    std::fs::write(fleet.dir().join("proxy.toml"), config)?;
    let (_, error) = exits(fleet.dir(), &["--config", "proxy.toml"], 2)?;
    ensure!(
        error.contains("proxy.toml:") && error.contains("a1.key"),
        "{error}"
    );
    let (_, error) = exits(fleet.dir(), &["--config", "missing.toml"], 2)?;
    ensure!(error.contains("missing.toml"), "{error}");
    Ok(())
}
