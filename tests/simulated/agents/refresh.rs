//! A proxy sends all members to its agents at intervals, so that no entry expires.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::run;
use mesh_proto::wire::{FRAME_HEADER_BYTES, Frame as _, FrameHeader, ProxyFrame};

use super::support::{MS, SECOND, wait_until_proxies_know_each_other};

const PROXIES: usize = 2;

fn lists_all_proxies(frame: &[u8]) -> bool {
    let Some((header, body)) = frame.split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return false;
    };
    let header = FrameHeader::decode(*header, body.len());
    let decoded = header.and_then(|header| ProxyFrame::decode(header, body));
    matches!(decoded, Ok(Some(ProxyFrame::Members(list))) if list.members.len() == PROXIES)
}

#[test]
fn constant_changes_do_not_prevent_the_refresh() -> Result {
    run("constant_changes_and_the_refresh", async |world| {
        let refreshes = Arc::new(AtomicUsize::new(0));
        let proxies = world
            .start_proxies_with(PROXIES, &mut |index, plan| {
                if index == 0 {
                    let refreshes = refreshes.clone();
                    plan.hooks.on_frame = Some(Arc::new(move |frame| {
                        refreshes.fetch_add(lists_all_proxies(&frame).into(), Ordering::Relaxed);
                        frame
                    }));
                }
                Ok(())
            })
            .await?;
        wait_until_proxies_know_each_other(world).await;
        let agents = world.start_agents(1).await?;
        world.run_for(10 * SECOND).await;
        ensure!(world.all_hold(&agents, PROXIES));

        // Each call changes the proxy's own entry before the previous change has been sent.
        refreshes.store(0, Ordering::Relaxed);
        for _ in 0..700 {
            world.proxy(proxies[0])?.cancel_notice();
            world.run_for(100 * MS).await;
        }
        ensure!(refreshes.load(Ordering::Relaxed) > 0);
        Ok(())
    })
}
