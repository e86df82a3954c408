//! A tunnel is created, carries users' traffic, and gets new addresses.

use std::fs;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::programs::{Sha256, run};
use mesh_harness::services::pattern;

use crate::clusters::hosts::{A, ADDRESSES, B, Place, StoreKind, TwoClusters};
use crate::clusters::support::until;

/// With etcd, one upsert reaches both proxies of B. `ends` has proxies that each store tunnels in their own file.
#[test]
fn tunnel_upsert_is_watched() -> Result {
    #[cfg(feature = "etcd")]
    let site = TwoClusters::start(StoreKind::Etcd)?;
    #[cfg(not(feature = "etcd"))]
    let site = TwoClusters::start(StoreKind::File)?;
    site.until_no_agent()?;
    (0..2).try_for_each(|index| site.has_counts(index, &[]))?;

    let created = site.tunnel(&["upsert", A, ADDRESSES, "--ttl", "10m"])?;
    ensure!(
        created == "tunnel to a.example.com created; it has a time to live\n",
        "{created}"
    );
    site.until_connected()?;
    site.list_has(&[A, "connected 2 of 2", "9m ", ADDRESSES])?;
    let status = site.must(B, 1, &["status"])?;
    ensure!(status.contains("tunnels: 1 connected"), "{status}");
    site.reaches_all()?;
    scp_both_ways(&site, Place::Inside, 0)?;
    scp_both_ways(&site, Place::Hidden, 1)?;
    refusals(&site)?;
    tunnel_gets_new_addresses(&site)
}

/// Copies a file with scp to the target and back.
fn scp_both_ways(site: &TwoClusters, place: Place, index: usize) -> Result {
    let (sshd, ingress) = site.sshd(place, index)?;
    let bytes = pattern(3, 5 << 20);
    let sent = sshd.path("sent");
    fs::write(&sent, &bytes)?;
    let (there, back) = (sshd.path("there"), sshd.path("back"));
    let sent = sent.to_str().context("the path is not UTF-8")?.to_owned();
    let remote = sshd.remote(ingress, &there);
    let local = back.to_str().context("the path is not UTF-8")?.to_owned();
    for (from, to) in [(&sent, &remote), (&remote, &local)] {
        let mut scp = sshd.client("scp", ingress)?;
        scp.args([from, to]);
        run(&mut site.as_user(&scp))?.must()?;
    }
    ensure!(
        Sha256::of(&fs::read(there)?) == Sha256::of(&bytes),
        "the uploaded file differs"
    );
    ensure!(
        Sha256::of(&fs::read(back)?) == Sha256::of(&bytes),
        "the downloaded file differs"
    );
    Ok(())
}

/// Dials that B does not allow are refused, and users of A get the reason.
fn refusals(site: &TwoClusters) -> Result {
    for (path, expected, why) in [
        (
            format!("{B}/http/127.0.0.1:8081/"),
            "403 not_allowed",
            "does not allow",
        ),
        (
            format!("db.{B}/http/127.0.0.1:8081/"),
            "403 not_allowed",
            "127.0.0.1:8081",
        ),
        (
            format!("other.{B}/http/127.0.0.1:8080/"),
            "403 not_allowed",
            "cluster:a.example.com may not",
        ),
        (
            "c.example.com/http/127.0.0.1:8080/".to_owned(),
            "502 no_agent",
            "c.example.com",
        ),
    ] {
        let (reason, text) = site.refusal(0, &path)?;
        ensure!(
            reason == expected && text.contains(why),
            "{path}: {reason}: {text}"
        );
    }
    Ok(())
}

/// Open sessions continue while the tunnel gets other addresses. Connections to the former addresses close once no
/// stream uses them.
fn tunnel_gets_new_addresses(site: &TwoClusters) -> Result {
    let mut sessions = [site.ssh(Place::Inside, 0)?, site.ssh(Place::Hidden, 1)?];
    let changed = site.tunnel(&["upsert", A, "10.0.0.5:2033"])?;
    let expected = format!(
        "tunnel to a.example.com changed; addresses {ADDRESSES} -> 10.0.0.5:2033; it is permanent\n"
    );
    ensure!(changed == expected, "{changed}");
    // Each proxy of B has opened new connections, and closed those without a session.
    until("the new addresses are in use", || {
        let connected = "a proxy of another cluster connected";
        for (index, proxy) in site.a.iter().enumerate() {
            let count = proxy.log().matches(connected).count();
            ensure!(count == 4, "a{}: {count} connections", index + 1);
        }
        let held = site.held()?;
        ensure!(held == 6.0, "{held} sessions");
        Ok(())
    })?;
    for session in &mut sessions {
        session.exchange("after the move")?;
    }
    site.reaches_all()?;
    for session in sessions {
        session.end()?;
    }
    site.until_connected()?;
    ensure!(site.tunnel_to_a(0)?.addresses == ["10.0.0.5:2033"]);
    ensure!(site.tunnel_to_a(0)?.left_seconds.is_none());
    Ok(())
}
