//! Single sign-on with the real binary, at a provider in the test process.

mod devices;
mod exchange;
mod hostile;
mod hostile_server;
mod jobs;
mod names;
mod outages;
mod people;
mod providers;
mod sites;
mod ssh;
mod status;
mod tokens;
mod trials;
mod web_client;

use anyhow::{Context as _, ensure};
use certs::Credentials;
use mesh_harness::Result;
use mesh_harness::processes::CLUSTER;
use mesh_harness::sso::{Laptop, SsoFleet, unix_seconds, wait_for};
use node::config::join::JoinFile;

/// Waits for a refusal in the signer's log that contains `reason`.
fn logs_refusal(sso: &SsoFleet, reason: &str) -> Result {
    let is_it = |line: &str| line.contains("refused") && line.contains(reason);
    wait_for(reason, || sso.signer.log().lines().any(is_it).then_some(()))
        .with_context(|| sso.signer.log())
}

/// Returns the stored login.
fn credentials(laptop: &Laptop) -> Result<Credentials> {
    let login = laptop.stored(CLUSTER).context("no login is stored")?;
    let login = JoinFile::parse(&login).map_err(anyhow::Error::msg)?;
    let [ca, cert, key] = [&login.ca, &login.cert, &login.key].map(String::as_bytes);
    Ok(Credentials::from_pem(ca, cert, key)?)
}

/// Checks that the stored certificate ends `secs` after its issue, which was after `began`.
fn lasts(laptop: &Laptop, began: u64, secs: u64) -> Result {
    let issued = credentials(laptop)?.not_after().cast_unsigned() - secs;
    ensure!((began..=unix_seconds()).contains(&issued), "{issued}");
    Ok(())
}

/// Checks that the proxy's grants refuse a dial of the laptop's user.
fn cannot_dial(laptop: &Laptop, target: &str) -> Result {
    let mut forward = laptop.forward(target)?;
    ensure!(forward.echoes().is_err(), "reached {target}");
    forward.process.wait_for_log("not_allowed")
}
