//! The packets of an idle connection, whose number a polling loop would raise.

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{Action, Transport, run};

use crate::agents::support::SECOND;

/// The agent sends a keepalive every 5 s, which the proxy acknowledges, and the proxy sends its view every minute:
/// 24 packets a minute, and a few more.
const PACKETS_PER_MINUTE_MAX: u64 = 30;

#[test]
fn an_idle_connection_costs_its_keepalives() -> Result {
    run("an_idle_connection_costs_its_keepalives", async |world| {
        let proxies = world.start_proxies(1).await?;
        let agents = world.start_agents(1).await?;
        world
            .until("the agent is connected", |w| {
                w.agent_connections(proxies[0]) == 1
            })
            .await?;
        world.run_for(60 * SECOND).await;
        let before = world.net().count(Transport::Udp, Action::Sent);
        world.run_for(600 * SECOND).await;
        let packets = world.net().count(Transport::Udp, Action::Sent) - before;
        ensure!(world.all_hold(&agents, 1));
        ensure!(packets > 100, "no keepalives: {packets} packets");
        ensure!(
            packets <= 10 * PACKETS_PER_MINUTE_MAX,
            "{packets} packets in ten minutes"
        );
        Ok(())
    })
}
