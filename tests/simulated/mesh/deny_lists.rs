//! Proxies compare their deny lists and grants.

mod access;
mod adoption;

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run, settings};
use mesh_proto::wire::{FRAME_HEADER_BYTES, Frame as _, FrameHeader, PeerFrame};
use node::proxy::Phase;

use crate::mesh::support::{SECOND, is_meshed};

/// Returns the peers that the problem of a proxy names.
fn differing(world: &World, proxy: NodeId) -> Result<String> {
    let mut problems = world.proxy(proxy)?.reports().status().problems;
    problems.retain(|problem| problem.kind_name() == "deny_lists_differ");
    let Some(problem) = problems.pop() else {
        return Ok(String::new());
    };
    ensure!(problem.remedy.contains("tls.deny"), "{problem:?}");
    let (_, peers) = problem.what.split_once("that of ").context("no peers")?;
    let (peers, _) = peers.split_once(": ").context("no entries")?;
    Ok(peers.to_owned())
}

fn all_differing(world: &World) -> Result<Vec<String>> {
    let proxies = world.proxies().iter();
    proxies.map(|proxy| differing(world, *proxy)).collect()
}

fn deny(world: &mut World, proxy: NodeId, entries: &[&str]) -> Result {
    for entry in entries {
        world.settings(proxy).deny(entry)?;
    }
    world.reload(proxy)
}

#[test]
fn a_lasting_difference_of_deny_lists_is_a_problem() -> Result {
    let name = "a_lasting_difference_of_deny_lists_is_a_problem";
    run(name, async |world| {
        let proxies = world.start_proxies(3).await?;
        world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
        world.run_for(90 * SECOND).await;
        assert_eq!(all_differing(world)?, ["", "", ""]);

        let entries = ["agent:a1", "serial 8f:0a"];
        let respelled = ["serial 008F0A", "spiffe://sim.example.com/agent/a1"];
        deny(world, proxies[0], &entries)?;
        deny(world, proxies[1], &respelled)?;
        world.run_for(30 * SECOND).await;
        // The replacement of its connections does not restart the time.
        let renewed = world.pki().issue(Kind::Proxy, "proxy-3")?;
        world.config(proxies[2]).common_mut().credentials = renewed;
        world.reload(proxies[2])?;
        world.run_for(25 * SECOND).await;
        assert_eq!(all_differing(world)?, ["", "", ""]);
        world.run_for(10 * SECOND).await;
        let expected = ["proxy-3", "proxy-3", "proxy-1, proxy-2"];
        assert_eq!(all_differing(world)?, expected);
        // A node without a listener counts its problems once an hour.
        world.run_for(3600 * SECOND).await;
        let counted = r#"mesh_problems{kind="deny_lists_differ"}"#;
        ensure!(world.metrics(proxies[0])?.get(counted)? > 0.0);

        world.stop(proxies[2]).await?;
        world.run_for(SECOND).await;
        assert_eq!(differing(world, proxies[0])?, "");
        world.restart(proxies[2]).await?;
        world.run_for(90 * SECOND).await;
        assert_eq!(all_differing(world)?, expected);

        deny(world, proxies[2], &entries)?;
        // An earlier time beside a later one denies nothing more.
        deny(
            world,
            proxies[0],
            &["user:al issued-before 2020-01-01T00:00:00Z"],
        )?;
        for proxy in &proxies {
            deny(
                world,
                *proxy,
                &["user:al issued-before 2021-01-01T00:00:00Z"],
            )?;
        }
        world.run_for(SECOND).await;
        assert_eq!(all_differing(world)?, ["", "", ""]);
        world.run_for(90 * SECOND).await;
        assert_eq!(all_differing(world)?, ["", "", ""]);
        Ok(())
    })
}

#[test]
fn a_list_that_has_missed_entries_is_a_problem_from_the_start() -> Result {
    let name = "a_list_that_has_missed_entries_is_a_problem_from_the_start";
    for is_released_peer in [false, true] {
        run(name, async |world| {
            let proxies = world
                .start_proxies_with(2, &mut |index, plan| {
                    if index == 0 && is_released_peer {
                        plan.hooks.on_frame = Some(Arc::new(without_entries));
                    }
                    Ok(())
                })
                .await?;
            world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
            world.stop(proxies[1]).await?;
            deny(world, proxies[0], &["user:alice"])?;
            world.restart(proxies[1]).await?;
            world
                .within(5 * SECOND, "readiness", |w| is_ready(w, proxies[1]))
                .await?;
            assert_eq!(all_differing(world)?, ["", "proxy-1"]);

            deny(world, proxies[1], &["user:alice"])?;
            world.run_for(SECOND).await;
            assert_eq!(all_differing(world)?, ["", ""]);
            Ok(())
        })?;
    }
    Ok(())
}

fn is_ready(world: &World, proxy: NodeId) -> bool {
    world
        .proxy(proxy)
        .is_ok_and(|proxy| *proxy.readiness().borrow() == Phase::Serving)
}

/// Removes the entries of deny lists from the frames to peers, as version 0.3.0 sends them.
fn without_entries(frame: Vec<u8>) -> Vec<u8> {
    edit_frame(frame, |decoded| match decoded {
        PeerFrame::Hello(hello) => hello.ext.retain(|(tag, _)| *tag != 8),
        PeerFrame::Changed(changed) => changed.ext.retain(|(tag, _)| *tag != 8),
        PeerFrame::TakenForDead(_) => {}
    })
}

/// Removes the digests from the frames to peers, as version 0.1.0 sends them.
fn without_digests(frame: Vec<u8>) -> Vec<u8> {
    edit_frame(frame, |decoded| match decoded {
        PeerFrame::Hello(hello) => hello.ext.clear(),
        PeerFrame::Changed(changed) => changed.ext.retain(|(tag, _)| *tag == 1),
        PeerFrame::TakenForDead(_) => {}
    })
}

fn edit_frame(frame: Vec<u8>, edit: fn(&mut PeerFrame)) -> Vec<u8> {
    let (header, body) = frame.split_first_chunk::<FRAME_HEADER_BYTES>().unwrap();
    let header = FrameHeader::decode(*header, body.len()).unwrap();
    let Ok(Some(mut decoded)) = PeerFrame::decode(header, body) else {
        return frame;
    };
    edit(&mut decoded);
    let mut bytes = Vec::new();
    decoded.encode(&mut bytes).unwrap();
    bytes
}

#[test]
fn a_peer_without_a_digest_is_not_compared() -> Result {
    let name = "a_peer_without_a_digest_is_not_compared";
    run(name, async |world| {
        let proxies = world
            .start_proxies_with(2, &mut |index, plan| {
                if index == 1 {
                    plan.hooks.on_frame = Some(Arc::new(without_digests));
                }
                Ok(())
            })
            .await?;
        world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
        deny(world, proxies[0], &["agent:a1"])?;
        world.run_for(300 * SECOND).await;
        ensure!(is_meshed(world, &proxies));
        assert_eq!(all_differing(world)?, ["", "proxy-1"]);
        Ok(())
    })
}

#[test]
fn old_peers_are_a_problem_only_with_single_sign_on() -> Result {
    const CONFIG: &str = "role = 'proxy'\n[[ingress]]\nkind = 'sites'\nlisten = '0.0.0.0:80'\nopen = true\n\
                          [[site]]\nname = 'id.test'\nagent = 'signer'\ntarget = 'service:sso'\n";
    let name = "old_peers_are_a_problem_only_with_single_sign_on";
    run(name, async |world| {
        let mut sites = Vec::new();
        for path in ["/.well-known/mesh", "/"] {
            let config = format!("{CONFIG}path = '{path}'");
            sites.push(settings(world, Kind::Proxy, &config)?);
        }
        let proxies = world
            .start_proxies_with(3, &mut |index, plan| {
                match sites.get(index) {
                    Some(with_site) => plan.settings = with_site.clone(),
                    None => plan.hooks.on_frame = Some(Arc::new(without_digests)),
                }
                Ok(())
            })
            .await?;
        world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
        let expected = "proxies are too old for single sign-on, and refuse its logins: proxy-3";
        for (proxy, expected) in [(proxies[0], expected), (proxies[1], "")] {
            let reports = world.proxy(proxy)?.reports();
            let mut problems = reports.status().problems;
            problems.retain(|problem| problem.kind_name() == "peers");
            let texts: String = problems.into_iter().map(|it| it.what).collect();
            assert_eq!(texts, expected);
        }
        Ok(())
    })
}

#[test]
fn peers_with_other_grants_are_marked() -> Result {
    run("peers_with_other_grants_are_marked", async |world| {
        let proxies = world
            .start_proxies_with(3, &mut |index, plan| {
                plan.config.grants.clear();
                if index == 2 {
                    plan.hooks.on_frame = Some(Arc::new(without_digests));
                }
                Ok(())
            })
            .await?;
        world.until("a mesh", |w| is_meshed(w, &proxies)).await?;
        for (proxy, expected) in [(proxies[0], "proxy-2 grants"), (proxies[1], "")] {
            world.settings(proxy).set_dial_needs_grant(true);
            world.reload(proxy)?;
            world.run_for(SECOND).await;
            let mut marked = Vec::new();
            for peer in world.proxy(proxies[0])?.reports().peers() {
                if !peer.config_differs.is_empty() {
                    marked.push(peer.name);
                    marked.extend(peer.config_differs);
                }
            }
            assert_eq!(marked.join(" "), expected);
        }
        Ok(())
    })
}
