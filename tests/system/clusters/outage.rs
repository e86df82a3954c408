//! etcd is killed and restarted.

use anyhow::{Context as _, ensure};
use mesh_harness::Result;

use crate::clusters::hosts::{A, ADDRESSES, B, Place, StoreKind, TwoClusters};
use crate::clusters::support::until;

/// During the outage, tunnels and sessions continue, and a proxy that starts has no tunnels. After it, the proxies
/// follow the store again.
#[test]
fn store_outage_changes_nothing() -> Result {
    let mut site = TwoClusters::start(StoreKind::Etcd)?;
    site.tunnel(&["upsert", A, ADDRESSES])?;
    site.until_connected()?;
    let mut session = site.ssh(Place::Hidden, 0)?;

    site.kill_etcd();
    until("the outage is reported", || {
        for index in 0..2 {
            let status = site.must(B, index, &["status"])?;
            ensure!(
                status.contains("the store of tunnels etcd://127.0.0.1:2379/mesh/ cannot be read"),
                "{status}"
            );
            site.has_counts(index, &[("connected", 1)])?;
            ensure!(site.metrics(B, index)?.get("mesh_store_connected")? == 0.0);
        }
        Ok(())
    })?;
    let listed = site.must(B, 0, &["tunnel", "ls"])?;
    ensure!(
        listed.contains("is not up to date") && listed.contains("connected 2 of 2"),
        "{listed}"
    );
    for change in [
        &["tunnel", "upsert", A, "10.0.0.4:2023"][..],
        &["tunnel", "del", A],
    ] {
        let failed = site.node(B, 0, change)?;
        ensure!(
            failed.code() == Some(1) && !failed.stderr.is_empty(),
            "{failed:?}"
        );
    }
    session.exchange("without a store")?;
    session.end()?;
    site.reaches_all()?;
    site.until_connected()?;

    // A proxy that starts during the outage serves everything except tunnels; the other proxy keeps them.
    site.restart_b(1)?;
    site.until_sessions(&["a1<b1", "a2<b1"])?;
    until("the restarted proxy is in the mesh", || site.reaches_all())?;
    ensure!(site.status(B, 1)?.state == "serving");
    ensure!(site.list(1)?.tunnels.is_empty());
    site.has_counts(1, &[])?;
    let mut session = site.ssh(Place::Hidden, 0)?;

    site.start_etcd()?;
    site.until_connected()?;
    until("the store is read again", || {
        for index in 0..2 {
            let status = site.status(B, index)?;
            ensure!(status.problems.is_empty(), "{:?}", status.problems);
            ensure!(
                status
                    .proxy
                    .and_then(|proxy| proxy.store)
                    .context("no store")?
                    .up_to_date
            );
        }
        Ok(())
    })?;
    session.exchange("with a store again")?;
    session.end()?;
    site.tunnel(&["del", A])?;
    site.until_no_agent()?;
    site.until_sessions(&[]).map(drop)
}
