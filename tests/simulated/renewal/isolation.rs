//! The signer does not keep a proxy ready for users.

use std::time::Duration;

use mesh_harness::Result;
use mesh_harness::sim::{self, NodeId, World};

use super::support::start_signer;

async fn is_isolated_after(world: &World, proxy: NodeId, seconds: u64) -> Result<bool> {
    world.run_for(Duration::from_secs(seconds)).await;
    Ok(*world.proxy(proxy)?.isolation().borrow())
}

#[test]
fn the_signer_counts_only_at_a_lone_proxy() -> Result {
    sim::run("the_signer_counts_only_at_a_lone_proxy", async |world| {
        let proxy = world.start_proxies(1).await?[0];
        start_signer(world).await?;
        assert!(!is_isolated_after(world, proxy, 30).await?);

        let peer = world.start_proxies(1).await?[0];
        let agent = world.start_agents(1).await?[0];
        assert!(!is_isolated_after(world, proxy, 30).await?);
        world.cut(proxy, peer);
        assert!(!is_isolated_after(world, proxy, 30).await?);
        world.cut(proxy, agent);
        assert!(is_isolated_after(world, proxy, 3).await?);
        // Gossip has forgotten the peer by then.
        assert!(is_isolated_after(world, proxy, 900).await?);

        world.heal(proxy, agent);
        assert!(!is_isolated_after(world, proxy, 300).await?);
        world.cut(proxy, agent);
        assert!(is_isolated_after(world, proxy, 30).await?);
        Ok(())
    })
}
