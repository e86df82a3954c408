//! Configuration errors, a cluster with another identity, revoked trust, and a proxy that stops.

use anyhow::{Context as _, ensure};
use mesh_harness::{Result, depth};

use crate::clusters::hosts::{A, ADDRESSES, B, Place, StoreKind, TwoClusters};
use crate::clusters::support::until;

/// Invalid tunnels are rejected or report an error, and do not affect others.
#[test]
fn invalid_tunnels_report_the_reason() -> Result {
    let site = TwoClusters::start(StoreKind::File)?;
    let own = site.node(B, 0, &["tunnel", "upsert", B, ADDRESSES])?;
    ensure!(
        own.code() == Some(1) && own.stderr.contains("this cluster itself"),
        "{own:?}"
    );
    site.tunnel(&["upsert", A, ADDRESSES])?;
    site.until_connected()?;
    let mut session = site.ssh(Place::Inside, 0)?;

    // The cluster C is not trusted.
    site.tunnel(&["upsert", "c.example.com", ADDRESSES])?;
    // The tunnel to C has the addresses of A.
    until("the tunnel is reported as failing", || {
        site.has_counts(0, &[("connected", 1), ("failing", 1)])?;
        let status = site.must(B, 0, &["status"])?;
        ensure!(
            status.contains("c.example.com is not trusted here: add a [[trust]]"),
            "{status}"
        );
        Ok(())
    })?;
    for index in 0..2 {
        let trust_c = "[[trust]]\ncluster = \"c.example.com\"\nca = \"c-ca.pem\"\n";
        site.configure_b(index, &format!("{}{trust_c}", site.trust_a()))?;
        site.b[index].signal("HUP")?;
    }
    // Now C is trusted, but the proxies at these addresses belong to A: B does not accept their certificates.
    for index in 0..2 {
        until("the wrong cluster is reported", || {
            let tunnels = site.list(index)?.tunnels;
            let c = tunnels
                .iter()
                .find(|tunnel| tunnel.cluster == "c.example.com");
            let c = c.context("the tunnel to C is not stored")?;
            let why = c.why.as_deref().unwrap_or_default();
            ensure!(
                c.state == "failing" && why.contains("do not trust each other"),
                "{c:?}"
            );
            ensure!(c.failing_seconds.is_some());
            site.has_counts(index, &[("connected", 1), ("failing", 1)])
        })?;
    }
    let listed = site.must(B, 0, &["tunnel", "ls"])?;
    ensure!(listed.contains("failing for "), "{listed}");
    // Deletes the tunnel while a proxy dials.
    site.tunnel(&["del", "c.example.com"])?;
    site.until_connected()?;
    session.exchange("undisturbed")?;
    session.end()
}

/// A tunnel ends when its cluster is no longer trusted, even if it is still stored. It returns with the trust.
#[test]
fn revoked_trust_ends_the_tunnel() -> Result {
    let site = TwoClusters::start(StoreKind::File)?;
    site.tunnel(&["upsert", A, ADDRESSES])?;
    site.until_connected()?;
    for index in 0..2 {
        site.configure_b(index, "")?;
        site.b[index].signal("HUP")?;
    }
    site.until_sessions(&[])?;
    site.until_no_agent()?;
    for index in 0..2 {
        site.has_counts(index, &[("failing", 1)])?;
        let tunnel = site.tunnel_to_a(index)?;
        let why = tunnel.why.context("no reason")?;
        ensure!(why.contains("a.example.com is not trusted here"), "{why}");
        site.configure_b(index, &site.trust_a())?;
        site.b[index].signal("HUP")?;
    }
    site.until_connected()?;
    site.reaches_all()
}

/// When a proxy of B drains, its sessions end normally and the other proxy carries new dials, so that no request fails.
#[test]
fn draining_proxy_is_replaced() -> Result {
    let mut site = TwoClusters::start(StoreKind::File)?;
    site.tunnel(&["upsert", A, ADDRESSES])?;
    site.until_connected()?;
    // Dials alternate between the connections of a cluster, so that the draining proxy carries some of these sessions.
    let mut sessions = (0..4)
        .map(|index| site.ssh(Place::Inside, index % 2))
        .collect::<Result<Vec<_>>>()?;
    let mut leaving = site.b.remove(0);
    leaving.signal("TERM")?;
    leaving.wait_for_log("leaving a tunnel")?;
    for round in 0..5 {
        site.reaches_all()?;
        for session in &mut sessions {
            session.exchange(&format!("round {round}"))?;
        }
    }
    for session in sessions {
        session.end()?;
    }
    let ended = leaving.wait()?;
    ensure!(ended.success(), "{ended}: {}", leaving.log());
    ensure!(
        leaving.log().contains("drained streams_cut=0"),
        "{}",
        leaving.log()
    );
    site.until_sessions(&["a1<b2", "a2<b2"])?;
    site.reaches_all()
}

/// After many changes in quick succession, only the last one has an effect.
#[test]
fn last_of_many_changes_applies() -> Result {
    let site = TwoClusters::start(StoreKind::File)?;
    let mut session = None;
    for round in 0..depth(15, 30) {
        // Some addresses have no proxy, some belong to one proxy of A, and some tunnels are deleted.
        let addresses = [
            "10.0.0.4:2023",
            "10.0.0.9:2023",
            "10.0.0.5:2033",
            "10.0.0.5:2023",
        ];
        site.tunnel(&["upsert", A, addresses[round % 4]])?;
        if round % 7 == 6 {
            site.tunnel(&["del", A])?;
        }
        if round == 9 {
            site.tunnel(&["upsert", A, ADDRESSES])?;
            site.until_connected()?;
            session = Some(site.ssh(Place::Hidden, 1)?);
        }
    }
    site.tunnel(&["upsert", A, ADDRESSES])?;
    let mut session = session.context("no session")?;
    session.exchange("after the storm")?;
    session.end()?;
    site.until_connected()?;
    site.reaches_all()
}
