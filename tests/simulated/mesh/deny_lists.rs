//! The deny list of the cluster, and the comparison of grants.

mod access;
mod proxies;
mod spreading;

use std::sync::Arc;

use certs::{Kind, Validity};
use mesh_config::DenyEntry;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run, settings};
use mesh_link::denied;
use mesh_proto::denials::{Denial, Scope, Statement};
use mesh_proto::wire::{FRAME_HEADER_BYTES, Frame as _, FrameHeader, PeerFrame};
use node::proxy::Phase;

use crate::mesh::support::{SECOND, is_meshed};

/// Returns the problems with which a proxy reports that lists differ.
fn differing(world: &World, proxy: NodeId) -> Result<String> {
    let mut problems = world.proxy(proxy)?.reports().status().problems;
    problems.retain(|problem| problem.kind_name() == "deny_lists_differ");
    Ok(problems.into_iter().map(|problem| problem.what).collect())
}

/// Adds lines to `tls.deny`.
fn deny(world: &mut World, proxy: NodeId, entries: &[&str]) -> Result {
    for entry in entries {
        world.settings(proxy).deny(entry)?;
    }
    world.reload(proxy)
}

fn listed(world: &World, proxy: NodeId) -> Vec<String> {
    let proxy = world.proxy(proxy).ok();
    let denials = proxy.map(|proxy| proxy.reporter().denials().listed(Scope::All).denials);
    let denials = denials.unwrap_or_default().into_iter();
    denials.map(|denial| denial.entry).collect()
}

/// Gives a proxy a statement of the CA key.
async fn submit(world: &World, proxy: NodeId, statement: &Statement) -> Result {
    let record = denied::sign(statement, world.pki().authority(), &Validity::days(1)?)?;
    let proxy = world.proxy(proxy)?.reporter();
    Ok(proxy.deny(&[], vec![record], "test").await?)
}

async fn deny_signed(world: &World, proxy: NodeId, entry: &str) -> Result {
    let entry = DenyEntry::parse(entry, &world.cluster().parse()?)?;
    let denial = Denial::new(entry.to_string(), 0, "test");
    submit(world, proxy, &Statement::Deny(denial)).await
}

/// Lifts the denial of a line, or that of [`deny_signed`].
pub(super) async fn lift(world: &World, proxy: NodeId, entry: &str) -> Result {
    let entry = DenyEntry::parse(entry, &world.cluster().parse()?)?;
    let ids = vec![denied::id_of(&entry, 0), denied::signed_id_of(&entry, 0)];
    submit(world, proxy, &Statement::Lift(ids)).await
}

fn is_ready(world: &World, proxy: NodeId) -> bool {
    world
        .proxy(proxy)
        .is_ok_and(|proxy| *proxy.readiness().borrow() == Phase::Serving)
}

/// Removes the digests from the frames to peers, as version 0.1.0 sends them.
fn without_digests(frame: Vec<u8>) -> Vec<u8> {
    edit_frame(frame, |decoded| match decoded {
        PeerFrame::Hello(hello) => hello.ext.clear(),
        PeerFrame::Changed(changed) => changed.ext.retain(|(tag, _)| *tag == 1),
        PeerFrame::TakenForDead(_) => {}
    })
}

/// Removes the status of the cluster's list from the frames to peers, as version 0.6.0 sends them.
pub(super) fn without_denial_status(frame: Vec<u8>) -> Vec<u8> {
    edit_frame(frame, |decoded| match decoded {
        PeerFrame::Hello(hello) => hello.ext.retain(|(tag, _)| *tag != 16),
        PeerFrame::Changed(changed) => changed.ext.retain(|(tag, _)| *tag != 16),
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
                    Some(with_site) => plan.load(&with_site),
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
