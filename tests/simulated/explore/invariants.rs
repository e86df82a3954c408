//! Invariants: those that always hold, and those that hold again after the faults have ended.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World};

use crate::explore::fleet::{RECONNECTS_PER_SECOND, RandomFleet, SECOND};

/// Time after the last fault until every agent has its connections: the idle timeout (15 s) to detect the loss of a
/// proxy, the longest backoff (30 s), one failed dial to a proxy that has not returned yet (10 s), and another backoff.
const RECOVERY: Duration = Duration::from_secs(90);

/// Time without faults until surplus connections are closed and all leases are released.
const QUIET: Duration = Duration::from_secs(60);

/// Maximum number of concurrent dials of an agent.
const PARALLEL_DIALS_MAX: f64 = 4.0;

/// Maximum number of dials of one agent per minute, even with faults.
const DIALS_PER_MINUTE_MAX: f64 = 240.0;

impl RandomFleet {
    /// Checks the invariants that always hold.
    pub(crate) fn check_limits(&self, world: &World) -> Result {
        let minutes = (world.elapsed().as_secs_f64() / 60.0).max(1.0);
        for (agent, _) in &self.agents {
            if self.down.contains(agent) {
                continue;
            }
            let metrics = world.metrics(*agent)?;
            let name = world.name(*agent);
            let leases = metrics.get("mesh_agent_inflight_leases")?;
            ensure!(
                (0.0..=PARALLEL_DIALS_MAX).contains(&leases),
                "{name} has {leases} leases in flight"
            );
            let dials = metrics.sum("mesh_agent_dials_total");
            ensure!(
                dials <= DIALS_PER_MINUTE_MAX * minutes,
                "{name} has made {dials} dials in {minutes:.1} minutes"
            );
            let connected = metrics.get("mesh_agent_connected_proxies")?;
            ensure!(
                connected <= metrics.get("mesh_agent_connections")?,
                "{name} claims {connected} proxies with fewer connections"
            );
        }
        Ok(())
    }

    fn wanted(&self) -> usize {
        match self.count {
            0 => self.proxies.len(),
            count => self.proxies.len().min(count as usize),
        }
    }

    /// Waits until every agent has its connections, and every proxy is connected to all others.
    pub(crate) async fn wait_until_connected(&mut self, world: &World, bound: Duration) -> Result {
        let wanted = self.wanted();
        let agents: Vec<NodeId> = self.agents.iter().map(|(agent, _)| *agent).collect();
        let is_connected = |agent: &NodeId| {
            world.metrics(*agent).is_ok_and(|metrics| {
                metrics
                    .get("mesh_agent_connected_proxies")
                    .is_ok_and(|connected| connected >= wanted as f64)
            })
        };
        let took = world
            .within(bound, "every agent has its connections", |_| {
                agents.iter().all(is_connected)
            })
            .await?;
        let others = self.proxies.len() - 1;
        world
            .within(bound, "the proxies are a mesh", |w| {
                self.proxies.iter().all(|proxy| {
                    w.proxy(*proxy).is_ok_and(|proxy| {
                        let peers = proxy.reports().peers();
                        let alive = peers
                            .iter()
                            .filter(|peer| peer.state == "alive" && peer.connection.is_some());
                        alive.count() == others
                    })
                })
            })
            .await?;
        self.record(world, format!("all nodes are connected, after {took:?}"));
        Ok(())
    }

    /// Ends the faults, and checks that the fleet recovers within the time limit and stays connected.
    pub(crate) async fn recover(&mut self, world: &mut World) -> Result {
        self.heal(world).await?;
        self.wait_until_connected(world, RECOVERY).await?;
        world.run_for(QUIET).await;
        self.check_limits(world)?;
        self.check_all_reachable(world).await?;

        let wanted = self.wanted();
        let mut held = 0;
        for (agent, _) in &self.agents {
            let metrics = world.metrics(*agent)?;
            let name = world.name(*agent);
            for (series, value) in [
                ("mesh_agent_inflight_leases", 0.0),
                ("mesh_agent_connections", wanted as f64),
                ("mesh_agent_connected_proxies", wanted as f64),
                ("mesh_agent_desired_proxies", wanted as f64),
            ] {
                let is = metrics.get(series)?;
                ensure!(is == value, "{series} of {name} is {is}, not {value}");
            }
            held += world.connections(*agent);
        }
        let believed: usize = self
            .proxies
            .iter()
            .map(|proxy| world.agent_connections(*proxy))
            .sum();
        ensure!(
            believed == held,
            "the proxies have {believed} sessions, the agents {held} connections"
        );

        // No agent dials without need.
        let dials = |world: &World| -> Result<f64> {
            let mut sum = 0.0;
            for (agent, _) in &self.agents {
                sum += world.metrics(*agent)?.sum("mesh_agent_dials_total");
            }
            Ok(sum)
        };
        let before = dials(world)?;
        world.run_for(QUIET).await;
        let idle = dials(world)? - before;
        ensure!(idle == 0.0, "{idle} dials in a quiet minute");

        // Another proxy dies: its agents connect to each of the others within the reconnect budget.
        if self.count > 0 && self.proxies.len() > 2 {
            let lost = self.proxies[0];
            let moving = world.agent_connections(lost);
            self.record(
                world,
                format!("{} dies, of {moving} sessions", world.name(lost)),
            );
            world.kill(lost);
            let mut before: Vec<usize> = Vec::new();
            for _ in 0..60 {
                world.run_for(SECOND).await;
                let now: Vec<usize> = self.proxies[1..]
                    .iter()
                    .map(|proxy| world.agent_connections(*proxy))
                    .collect();
                for (now, before) in now.iter().zip(&before) {
                    ensure!(
                        now.saturating_sub(*before) <= RECONNECTS_PER_SECOND as usize,
                        "{} agents connected to one proxy in a second",
                        now - before
                    );
                }
                before = now;
            }
            let after: usize = before.iter().sum();
            ensure!(after == held, "{after} sessions of {held} are back");
        }
        Ok(())
    }
}
