//! The phases of the scenario, each with one kind of fault.

use std::collections::BTreeSet;

use anyhow::ensure;
use mesh_harness::sim::{NodeId, World};
use mesh_harness::{Result, depth};
use rand::RngExt as _;
use rand::seq::SliceRandom as _;

use crate::large_fleet::fleet::{LoadedFleet, SECOND, healthy};
use crate::large_fleet::load::Ended;

/// All certificates are valid for a clock that is off by this much.
const HALF_AN_HOUR: i64 = 1_800;

/// No certificate is valid for a clock that is off by this much.
const A_YEAR: i64 = 365 * 86_400;

impl LoadedFleet {
    /// Runs all phases; the fleet recovers after each.
    pub(crate) async fn run_phases(&mut self, world: &mut World) -> Result {
        self.partition(world).await?;
        self.one_way_partition(world).await?;
        self.cut_random_pairs(world).await?;
        self.packet_loss(world).await?;
        self.clock_jumps(world).await?;
        self.restart_with_wrong_clocks(world).await?;
        self.dial_all_agents(world).await
    }

    /// Half of the proxies and half of the agents are cut off from the others.
    async fn partition(&mut self, world: &World) -> Result {
        self.begin_fault(world, "the network is split");
        let (left, right) = self.proxies.split_at(self.proxies.len() / 2);
        let (left, right) = (left.to_vec(), right.to_vec());
        let middle = self.agents.len() / 2;
        for (proxies, others, agents) in [
            (&left, &right, &self.agents[middle..]),
            (&right, &left, &self.agents[..middle]),
        ] {
            for proxy in proxies {
                for other in others {
                    world.cut(*proxy, *other);
                }
                for (agent, _) in agents {
                    world.cut(*proxy, *agent);
                }
            }
        }
        let sides = [left, right];
        let took = self
            .within(
                world,
                60 * SECOND,
                "each side considers the other one dead",
                |_, world| {
                    let [left, right] = &sides;
                    are_down(world, left, right) && are_down(world, right, left)
                },
            )
            .await?;
        self.log(world, format!("the sides are separated after {took:?}"));
        self.run_for(world, 60 * SECOND).await?;
        // Each side reaches its own agents.
        for (side, proxies) in sides.iter().enumerate() {
            let agents = if side == 0 {
                &self.agents[..middle]
            } else {
                &self.agents[middle..]
            };
            for (agent, echo) in agents.iter().take(50) {
                let at = self.rng.random_range(0..proxies.len());
                let tunnel = world.dial(proxies[at], *agent, &echo.rule()).await?;
                mesh_harness::sim::echoes(tunnel, b"on this side").await?;
            }
        }
        self.heal(world).await
    }

    /// Half of the proxies receive packets from the other half, but cannot send any to it.
    async fn one_way_partition(&mut self, world: &World) -> Result {
        self.begin_fault(
            world,
            "packets between the halves of the proxies pass in one direction only",
        );
        let (left, right) = self.proxies.split_at(self.proxies.len() / 2);
        for a in left {
            for b in right {
                world.net().cut_one_way(*a, *b);
            }
        }
        self.run_for(world, 60 * SECOND).await?;
        self.heal(world).await
    }

    /// A fifth of all pairs of nodes is disconnected: pairs of proxies, and pairs of a proxy and an agent.
    async fn cut_random_pairs(&mut self, world: &World) -> Result {
        self.begin_fault(world, "a fifth of all pairs is cut");
        for (index, a) in self.proxies.iter().enumerate() {
            let agents = self.agents.iter().map(|(agent, _)| agent);
            for b in self.proxies[index + 1..].iter().chain(agents) {
                if self.rng.random_bool(0.2) {
                    world.cut(*a, *b);
                }
            }
        }
        self.run_for(world, 60 * SECOND).await?;
        self.heal(world).await
    }

    async fn packet_loss(&mut self, world: &World) -> Result {
        self.begin_fault(world, "5 % of all packets are lost");
        world.net().set_default_link(healthy().lossy(0.05));
        self.expect_no_deaths = true;
        self.run_for(world, depth(60, 180) * SECOND).await?;
        self.expect_no_deaths = false;
        self.begin_fault(world, "20 % of all packets are lost");
        world.net().set_default_link(healthy().lossy(0.2));
        let before = self.load.count_of(Ended::Reached);
        self.run_for(world, depth(40, 120) * SECOND).await?;
        let after = self.load.count_of(Ended::Reached);
        let (reached, dials) = (after.0 - before.0, after.1 - before.1);
        self.log(world, format!("{reached} of {dials} dials reached"));
        ensure!(reached * 2 > dials, "{reached} of {dials} dials reached");
        self.heal(world).await
    }

    /// The clocks of running nodes jump forwards and backwards, without an effect.
    async fn clock_jumps(&mut self, world: &World) -> Result {
        self.log(world, "the clocks of half the nodes jump");
        self.expect_no_deaths = true;
        let mut nodes = self.nodes();
        nodes.shuffle(&mut self.rng);
        nodes.truncate(nodes.len() / 2);
        for off in [HALF_AN_HOUR, -HALF_AN_HOUR, A_YEAR, -A_YEAR] {
            for node in &nodes {
                let off = if self.rng.random_bool(0.5) { off } else { 0 };
                world.set_clock_off(*node, off);
            }
            // `tick` checks that no connection is lost and every dial succeeds.
            self.run_for(world, 20 * SECOND).await?;
        }
        self.expect_no_deaths = false;
        for node in nodes {
            world.set_clock_off(node, 0);
        }
        self.run_for(world, 20 * SECOND).await
    }

    /// Proxies restart with wrong clocks. With a small error, all nodes recover. A proxy for which no certificate is
    /// valid stays disconnected until its clock is correct.
    async fn restart_with_wrong_clocks(&mut self, world: &mut World) -> Result {
        self.begin_fault(
            world,
            "two proxies start again, their clocks half an hour off",
        );
        for (proxy, off) in self
            .proxies
            .clone()
            .into_iter()
            .zip([HALF_AN_HOUR, -HALF_AN_HOUR])
        {
            world.set_clock_off(proxy, off);
            restart(world, proxy).await?;
        }
        self.heal(world).await?;
        self.begin_fault(world, "one starts again, a year ahead");
        let proxy = self.proxies[0];
        world.set_clock_off(proxy, A_YEAR);
        restart(world, proxy).await?;
        self.run_for(world, 60 * SECOND).await?;
        ensure!(
            world.agent_connections(proxy) == 0,
            "it accepted a certificate that is not valid by its clock"
        );
        for proxy in self.nodes() {
            world.set_clock_off(proxy, 0);
        }
        self.log(world, "its clock is right");
        self.recover(world, 60 * SECOND).await
    }

    fn nodes(&self) -> Vec<NodeId> {
        let agents = self.agents.iter().map(|(agent, _)| *agent);
        self.proxies.iter().copied().chain(agents).collect()
    }
}

/// Whether all of `those` consider all of `others` dead.
fn are_down(world: &World, those: &[NodeId], others: &[NodeId]) -> bool {
    those.iter().all(|proxy| {
        let peers = world.proxy(*proxy).map(|proxy| proxy.reports().peers());
        let peers = peers.unwrap_or_default();
        let down: BTreeSet<&str> = peers
            .iter()
            .filter(|peer| peer.state == "down")
            .map(|peer| peer.name.as_str())
            .collect();
        others.iter().all(|other| down.contains(world.name(*other)))
    })
}

/// Kills a proxy and starts it again.
async fn restart(world: &mut World, proxy: NodeId) -> Result {
    world.kill(proxy);
    // The rest of the process releases the state directory.
    world.run_for(SECOND).await;
    world.restart(proxy).await
}
