//! ssh, psql and copies continue while their path changes. The proxies are on one host, and all else is on another.

use std::thread;
use std::time::Duration;

use anyhow::ensure;
use mesh_harness::processes::SHORT_TIMERS;
use mesh_harness::{Result, depth};
use serde_json::Value;

use super::fleet::Restartable;
use super::workload::{Servers, Workload};
use crate::websocket::support::Hosts;

#[test]
fn proxies_restart_in_turn_without_a_pause() -> Result {
    let hosts = Hosts::new()?;
    let servers = Servers::start(&hosts.private)?;
    let mut site = Restartable::start(Some(&hosts), 3, "")?;
    let mut workload = Workload::start(&site, &servers, "")?;
    for proxy in 0..3 {
        workload.send()?;
        site.restart_in_order(proxy)?;
        workload.check()?;
    }
    for log in [workload.forward.0.log(), workload.stdio_log()] {
        ensure!(!log.contains("paused"), "{log}");
    }
    workload.finish()
}

#[test]
fn all_proxies_are_killed_and_return() -> Result {
    let hosts = Hosts::new()?;
    let servers = Servers::start(&hosts.private)?;
    let mut site = Restartable::start(Some(&hosts), 3, SHORT_TIMERS)?;
    let mut workload = Workload::start(&site, &servers, "--resume 2m")?;
    site.kill_proxies()?;
    workload.send()?;
    assert_eq!(workload.forward.wait_for("paused")?["timeout_ms"], 120_000);
    workload.send()?;
    // At full depth, the outage is longer than the default of `--resume`.
    thread::sleep(Duration::from_secs(depth(1, 30)));
    site.start_proxies()?;
    workload.check()?;
    let ended = workload.forward.wait_for("pause_ended")?;
    ensure!(ended["resumed"] == 4 && ended["reset"] == 0, "{ended}");
    workload.finish()
}

#[test]
fn udp_is_blocked() -> Result {
    let hosts = Hosts::new()?;
    let servers = Servers::start(&hosts.private)?;
    let site = Restartable::start(Some(&hosts), 3, SHORT_TIMERS)?;
    let mut workload = Workload::start(&site, &servers, "")?;
    workload.forward.until(|events| uses(events, "udp"))?;
    hosts.firewall("meta l4proto udp drop")?;
    workload.check()?;
    workload.forward.until(|events| uses(events, "websocket"))?;
    workload.finish()
}

/// Whether the newest connection of a forward has this transport.
fn uses(events: &[Value], transport: &str) -> bool {
    let newest = events
        .iter()
        .rfind(|event| event["event"] == "connected" || event["event"] == "moved");
    newest.is_some_and(|event| event["transport"] == transport)
}
