//! The digest of the config in force: in `config check`, the status, the metrics, and the agents of every proxy.

use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, http, probe};
use serde_json::Value;

fn json(fleet: &Fleet, args: &[&str]) -> Result<Value> {
    let (output, _) = fleet.exits(&[args, &["--json"]].concat(), 0)?;
    Ok(serde_json::from_str(&output)?)
}

/// Returns the digest that `config check` prints, as text and in JSON.
fn checked(fleet: &Fleet, node: &str) -> Result<String> {
    let args = ["config", "check", "--config", &format!("{node}.toml")];
    let report = json(fleet, &args)?;
    let digest = report["config_digest"].as_str().context("no digest")?;
    let (text, _) = fleet.exits(&args, 0)?;
    ensure!(
        text.contains(&format!("\nconfig digest {digest}\n")),
        "{text}"
    );
    Ok(digest.to_owned())
}

/// Returns the digest in a node's status, if that is also its only one in the metrics.
async fn running(fleet: &Fleet, admin: SocketAddr) -> Result<String> {
    let status = json(fleet, &["status", "--admin", &admin.to_string()])?;
    let digest = status["config_digest"].as_str().context("no digest")?;
    let metrics = http::get(admin, "/metrics").await?.text();
    let series: Vec<&str> = metrics
        .lines()
        .filter(|line| line.starts_with("mesh_config_info"))
        .collect();
    ensure!(
        series == [format!("mesh_config_info{{digest=\"{digest}\"}} 1")],
        "{series:?}"
    );
    Ok(digest.to_owned())
}

/// Waits until a proxy lists the agents with these digests.
async fn wait_for_agents(fleet: &Fleet, proxy: usize, digests: [&str; 2]) -> Result {
    let url = fleet.proxies[proxy].url();
    probe::eventually("the digests of the agents", || async {
        let list = json(fleet, &["agents", "--scope", "mesh", "--admin", &url])?;
        let (table, _) = fleet.exits(&["agents", "--admin", &url], 0)?;
        for (index, digest) in digests.into_iter().enumerate() {
            ensure!(list["agents"][index]["config_digest"] == digest, "{list}");
            ensure!(
                table
                    .lines()
                    .nth(index + 1)
                    .is_some_and(|row| row.contains(digest)),
                "{table}"
            );
        }
        Ok(())
    })
    .await
}

fn edit(fleet: &Fleet, node: &str, old: &str, new: &str) -> Result {
    let file = format!("{node}.toml");
    let text = std::fs::read_to_string(fleet.dir().join(&file))?;
    ensure!(text.contains(old), "{text}");
    fleet.write(&file, &text.replace(old, new))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_proxy_shows_the_agent_that_differs() -> Result {
    let mut fleet = Fleet::new(2, 0)?;
    for index in 0..2 {
        fleet.start_proxy(index, 1, "")?;
    }
    // Each agent has one connection, so one of the proxies needs its peer to describe it.
    for number in 1..=2 {
        fleet.start_agent(number, &[0], 1)?;
    }
    let common = checked(&fleet, "a1")?;
    ensure!(running(&fleet, fleet.agents[1].admin).await? == common);
    for proxy in 0..2 {
        wait_for_agents(&fleet, proxy, [&common, &common]).await?;
    }

    edit(&fleet, "a2", "127.0.0.1:*", "127.0.0.0/8:*")?;
    let widened = checked(&fleet, "a2")?;
    ensure!(widened != common);
    for proxy in 0..2 {
        wait_for_agents(&fleet, proxy, [&common, &widened]).await?;
    }
    ensure!(running(&fleet, fleet.agents[1].admin).await? == widened);

    fleet.proxies[1].process = None;
    edit(&fleet, "a2", "127.0.0.0/8:*", "127.0.0.1:*")?;
    wait_for_agents(&fleet, 0, [&common, &common]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_has_the_digest_of_its_files_unless_a_restart_is_pending() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    fleet.start_proxy(0, 1, "dial_deadline = '1s'")?;
    let name = fleet.proxies[0].name.clone();
    let admin = fleet.proxies[0].admin;
    ensure!(running(&fleet, admin).await? == checked(&fleet, &name)?);

    edit(&fleet, &name, "'1s'", "'2s'")?;
    fleet.proxies[0]
        .running()?
        .wait_for_log("changed: proxy.dial_deadline")?;
    let reloaded = running(&fleet, admin).await?;
    ensure!(reloaded == checked(&fleet, &name)?);

    edit(&fleet, &name, "generation = 1", "generation = 2")?;
    fleet.proxies[0]
        .running()?
        .wait_for_log("needs a restart: proxy.generation")?;
    let pending = running(&fleet, admin).await?;
    ensure!(pending != reloaded && pending != checked(&fleet, &name)?);
    Ok(())
}
