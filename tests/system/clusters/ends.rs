//! A tunnel ends.

use anyhow::ensure;
use mesh_harness::Result;

use crate::clusters::hosts::{A, ADDRESSES, Place, StoreKind, TwoClusters};
use crate::clusters::support::until;

/// A tunnel ends with its time to live, and with `del`. An open session continues, new dials are refused, and the
/// proxies of B stop dialling.
#[test]
fn tunnel_removed_stops() -> Result {
    removed(StoreKind::File)
}

/// The same with an etcd lease.
#[cfg(feature = "etcd")]
#[test]
fn tunnel_removed_from_etcd_stops() -> Result {
    removed(StoreKind::Etcd)
}

fn removed(kind: StoreKind) -> Result {
    let site = TwoClusters::start(kind)?;
    for expires in [true, false] {
        let ttl = if expires { "4s" } else { "1h" };
        site.tunnel(&["upsert", A, ADDRESSES, "--ttl", "1h"])?;
        site.until_connected()?;
        site.reaches_all()?;
        let mut session = site.ssh(Place::Hidden, 0)?;
        if expires {
            // A renewal with a shorter time to live opens no new connection.
            let renewed = site.tunnel(&["upsert", A, ADDRESSES, "--ttl", ttl])?;
            ensure!(
                renewed.contains("renewed; it has a time to live"),
                "{renewed}"
            );
        } else {
            let deleted = site.tunnel(&["del", A])?;
            ensure!(deleted == "tunnel to a.example.com deleted\n", "{deleted}");
        }
        // The connection that carries the session is reported as draining.
        site.until_refused(&["503 draining", "502 no_agent"])?;
        session.exchange("still there")?;
        for index in 0..2 {
            until("no tunnel is reported", || site.has_counts(index, &[]))?;
            ensure!(site.list(index)?.tunnels.is_empty());
        }
        // Only the connection that carries the session stays open.
        until("the other connections are closed", || {
            let held = site.held()?;
            ensure!(held == 1.0, "{held} sessions");
            Ok(())
        })?;
        session.end()?;
        site.until_sessions(&[])?;
        site.until_no_agent()?;
    }
    let connected = "a proxy of another cluster connected";
    for proxy in &site.a {
        let count = proxy.log().matches(connected).count();
        ensure!(count == 4, "{count} connections: {}", proxy.log());
    }
    // Deleting a missing tunnel fails with exit code 1.
    let missing = site.node(crate::clusters::hosts::B, 0, &["tunnel", "del", A])?;
    ensure!(
        missing.code() == Some(1) && missing.stderr.contains("there is no tunnel to"),
        "{missing:?}"
    );
    Ok(())
}
