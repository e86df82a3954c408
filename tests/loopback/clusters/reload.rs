//! The binary reloads `[[trust]]` on SIGHUP.

use std::fs;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::binary::metrics;
use mesh_harness::clusters::{A, B, trust, tunnel};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};

use crate::clusters::support::ClusterNodes;

const RELOADED: &str = "mesh_config_last_reload_successful";

#[tokio::test]
async fn trust_is_reloaded_by_sighup() -> Result {
    let (a_pki, b_pki) = (Arc::new(Pki::new(A)?), Arc::new(Pki::new(B)?));
    let fleet = Fleet::of(Pki::clone(&a_pki))?;
    fleet.write("b-ca.pem", b_pki.authority().ca_pem())?;
    let (quic, metrics_at) = (free_port()?, free_port()?);
    let proxy = fleet
        .node(Kind::Proxy, "p1")
        .listen("quic", quic)
        .table("proxy", "drain_notice = \"0s\"")
        .listen("metrics", metrics_at);
    let (base, path) = (proxy.config(), fleet.dir().join("p1.toml"));
    let trusting = format!("{base}[[trust]]\ncluster = \"{B}\"\nca = \"b-ca.pem\"\n");
    let mut process = proxy.start()?;

    let echo = Service::echo().await?;
    let b = ClusterNodes::start(&b_pki, 1, |_, config| {
        config.trust = vec![trust(&a_pki, &[echo.rule()])?];
        Ok(())
    })
    .await?;
    b.apply(&[tunnel(A, &[quic], 0)?])?;
    let sessions = |count: f64| async move {
        probe::eventually(&format!("{count} sessions"), || async move {
            let held = metrics(metrics_at).await?.get("mesh_proxy_agents")?;
            ensure!(held == count, "{held}");
            Ok(())
        })
        .await
    };
    fs::write(&path, &trusting)?;
    process.signal("HUP")?;
    process.wait_for_log("reloaded the config: changed: trust (with b.example.com)")?;
    sessions(1.0).await.context("trusted")?;

    // An invalid file changes nothing, and the log names the error.
    fs::write(
        &path,
        format!("{base}[[trust]]\ncluster = \"{B}\"\nca = \"nowhere.pem\"\n"),
    )?;
    process.signal("HUP")?;
    process.wait_for_log("nowhere.pem does not exist")?;
    ensure!(metrics(metrics_at).await?.get(RELOADED)? == 0.0);
    sessions(1.0).await.context("after a bad file")?;

    fs::write(&path, &base)?;
    process.signal("HUP")?;
    process.wait_for_log("ended a session of another cluster")?;
    sessions(0.0).await.context("not trusted")?;
    ensure!(metrics(metrics_at).await?.get(RELOADED)? == 1.0);
    process.signal("TERM")?;
    ensure!(process.wait()?.success(), "{}", process.log());
    b.stop().await;
    Ok(())
}
