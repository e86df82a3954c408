//! A rolling upgrade and its roll-back, under load.

use std::fs;

use anyhow::{Context as _, ensure};
use mesh_harness::{Result, web};

use super::Version::{Current, Released};
use super::fleet::MixedVersions;
use super::load::Load;
use super::reports::{Baseline, log_fields};
use super::{Names, Version, lost};

/// Proxies go first in both directions, so that agents of each version use proxies of the other one. Each node starts
/// with the files that the other version left.
#[cfg_attr(
    feature = "release",
    tokio::test(flavor = "multi_thread", worker_threads = 2)
)]
async fn upgrade_and_roll_back_lose_no_request_and_no_report() -> Result {
    let target = web::start().await?;
    let mut fleet = MixedVersions::install(target.addr)?;
    fleet.start().await?;
    let load = Load::start(&fleet).await?;

    let baseline = Baseline::record(&fleet).await?;
    baseline.check(&fleet, Current).await?;
    let released_logs = logs(&fleet, Released);
    load.check().await.context("before the upgrade")?;

    replace_all(&mut fleet, &load, Current, &["eve"]).await?;
    check_denied(&fleet, &["dan"])?;
    for client in Version::BOTH {
        baseline.check(&fleet, client).await?;
    }
    for ((name, released), (_, current)) in released_logs.iter().zip(logs(&fleet, Current)) {
        ensure!(!released.is_empty(), "{name} logged nothing");
        let missing = lost(name, released, &current);
        ensure!(missing.is_empty(), "lost in the log: {missing:#?}");
    }
    load.check().await.context("after the upgrade")?;

    // The step of the manual before a rollback.
    let admin = fleet.proxies[2].admin;
    let list = Current.must(fleet.dir(), &format!("certs deny --list --admin {admin}"))?;
    fs::write(fleet.dir().join("denied"), list)?;
    replace_all(&mut fleet, &load, Released, &["eve", "dan"]).await
}

fn check_denied(fleet: &MixedVersions, users: &[&str]) -> Result {
    for proxy in fleet.proxies {
        for user in users {
            let line = format!("agents --identity certs/{user}.pem --proxy {}", proxy.quic);
            let error = Current.run(fleet.dir(), &line)?.stderr;
            ensure!(error.contains("is denied by"), "{line}: {error}");
        }
    }
    Ok(())
}

/// Denies a user while only the first proxy is upgraded.
fn deny_in_mixed_fleet(fleet: &MixedVersions) -> Result {
    let line = format!("certs deny user:dan --admin {}", fleet.proxies[0].admin);
    let finished = Current.run(fleet.dir(), &line)?;
    let error = finished.stderr.clone();
    ensure!(finished.must().is_err(), "{error}");
    ensure!(
        error.contains("not denied at p2") && error.contains("p3"),
        "{error}"
    );
    Ok(())
}

async fn replace_all(
    fleet: &mut MixedVersions,
    load: &Load,
    version: Version,
    denied: &[&str],
) -> Result {
    for proxy in fleet.proxies {
        let step = || format!("{} to {version:?}", proxy.name);
        load.exclude(proxy).await.with_context(step)?;
        fleet
            .replace_proxy(proxy, version)
            .await
            .with_context(step)?;
        load.include_all();
        check_denied(fleet, denied).with_context(step)?;
        if (proxy.name, version) == ("p1", Current) {
            deny_in_mixed_fleet(fleet)?;
        }
        load.check().await.with_context(step)?;
    }
    for agent in ["a1", "a2"] {
        let step = || format!("{agent} to {version:?}");
        fleet
            .replace_agent(agent, version)
            .await
            .with_context(step)?;
        load.check().await.with_context(step)?;
    }
    Ok(())
}

fn logs(fleet: &MixedVersions, forward: Version) -> [(&'static str, Names); 3] {
    [
        ("p1", log_fields(&fleet.nodes["p1"].process)),
        ("a1", log_fields(&fleet.nodes["a1"].process)),
        ("forward", log_fields(&fleet.forwards[&forward].1)),
    ]
}
