//! The deny list of the cluster, and the comparison of grants.

mod access;
mod proxies;
mod spreading;

use certs::Validity;
use mesh_config::DenyEntry;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run};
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

/// Removes the status of the cluster's list from the frames to peers, as version 0.6.0 sends them.
pub(super) fn without_denial_status(frame: Vec<u8>) -> Vec<u8> {
    let (header, body) = frame.split_first_chunk::<FRAME_HEADER_BYTES>().unwrap();
    let header = FrameHeader::decode(*header, body.len()).unwrap();
    let Ok(Some(mut decoded)) = PeerFrame::decode(header, body) else {
        return frame;
    };
    match &mut decoded {
        PeerFrame::Hello(hello) => hello.ext.retain(|(tag, _)| *tag != 16),
        PeerFrame::Changed(changed) => changed.ext.retain(|(tag, _)| *tag != 16),
        PeerFrame::TakenForDead(_) => {}
    }
    let mut bytes = Vec::new();
    decoded.encode(&mut bytes).unwrap();
    bytes
}

#[test]
fn peers_with_other_grants_are_marked() -> Result {
    run("peers_with_other_grants_are_marked", async |world| {
        let proxies = world
            .start_proxies_with(2, &mut |_, plan| {
                plan.config.grants.clear();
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
