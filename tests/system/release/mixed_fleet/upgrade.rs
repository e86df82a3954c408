//! A rolling upgrade and its roll-back, under load.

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

    replace_all(&mut fleet, &load, Current).await?;
    for client in Version::BOTH {
        baseline.check(&fleet, client).await?;
    }
    for ((name, released), (_, current)) in released_logs.iter().zip(logs(&fleet, Current)) {
        ensure!(!released.is_empty(), "{name} logged nothing");
        let missing = lost(name, released, &current);
        ensure!(missing.is_empty(), "lost in the log: {missing:#?}");
    }
    load.check().await.context("after the upgrade")?;

    replace_all(&mut fleet, &load, Released).await
}

async fn replace_all(fleet: &mut MixedVersions, load: &Load, version: Version) -> Result {
    for proxy in fleet.proxies {
        let step = || format!("{} to {version:?}", proxy.name);
        load.exclude(proxy).await.with_context(step)?;
        fleet
            .replace_proxy(proxy, version)
            .await
            .with_context(step)?;
        load.include_all();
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
