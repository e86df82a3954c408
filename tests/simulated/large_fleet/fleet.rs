//! The fleet, and the invariants that it checks at each step.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use mesh_harness::sim::{Fleet, Link, NodeId, Running, Service, World};
use mesh_harness::{Result, depth};
use mesh_proto::name::AgentName;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::large_fleet::load::{Ended, Load};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
const MS: Duration = Duration::from_millis(1);

/// Connections of each agent.
pub(crate) const WANTED: usize = 3;

/// Interval between checks of the fleet.
const TICK: Duration = Duration::from_millis(200);

/// Dials started in each tick: for each 100 agents, and the minimum.
const DIALS: (usize, usize) = (1, 4);

/// The membership is complete this long after the network was restored.
const HEALED: Duration = Duration::from_secs(10);

/// All agents have their connections this long after the last fault. This covers the idle timeout (15 s), after which
/// the loss of a proxy is noticed, the longest backoff (30 s), one failed dial (10 s) and another backoff.
const RECOVERED: Duration = Duration::from_secs(90);

/// The number of nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Size {
    pub(crate) proxies: usize,
    pub(crate) agents: usize,
}

/// The nodes, and the results of their dials.
pub(crate) struct LoadedFleet {
    pub(crate) rng: StdRng,
    pub(crate) proxies: Vec<NodeId>,
    pub(crate) agents: Vec<(NodeId, Running)>,
    pub(crate) load: Load,
    /// There is no fault, and the fleet has recovered from the last one.
    calm: bool,
    /// No proxy may consider another one dead.
    pub(crate) expect_no_deaths: bool,
}

/// The network without faults.
pub(crate) fn healthy() -> Link {
    Link::latency(20 * MS).jittery(5 * MS)
}

impl LoadedFleet {
    /// Starts a fleet and waits until all nodes are connected.
    pub(crate) async fn start(world: &mut World, size: Size) -> Result<Self> {
        world.net().set_default_link(healthy());
        let Fleet {
            proxies,
            agents: started,
            ..
        } = Fleet::builder(size.proxies, size.agents)
            .each_agent(&|plan| {
                plan.config.connection_count = Some(u32::try_from(WANTED)?);
                Ok(())
            })
            .allow("127.0.0.1:7")
            .start(world)
            .await?;
        let mut agents = Vec::new();
        for agent in started {
            agents.push((agent, world.serve_loopback(agent, 7, Service::Echo)?));
        }
        let mut fleet = Self {
            rng: StdRng::seed_from_u64(world.seed()),
            proxies,
            agents,
            load: Load::new(world.seed()),
            calm: false,
            expect_no_deaths: false,
        };
        fleet.log(
            world,
            format!(
                "seed {}: {} proxies, {} agents",
                world.seed(),
                size.proxies,
                size.agents
            ),
        );
        fleet.recover(world, RECOVERED).await?;
        Ok(fleet)
    }

    /// Prints progress immediately, because a large fleet runs for minutes.
    pub(crate) fn log(&self, world: &World, what: impl std::fmt::Display) {
        println!("{:>9.3?} {what}", world.elapsed());
    }

    /// Prints the results of all dials.
    pub(crate) fn log_dials(&self, world: &World) {
        let Load { ended, longest, .. } = &self.load;
        self.log(world, format!("dials: {ended:?}, the longest {longest:?}"));
    }

    // ---- time

    /// Starts dials, advances the time by one tick, then checks the invariants.
    async fn tick(&mut self, world: &World) -> Result {
        let nodes = (&self.proxies[..], &self.agents[..]);
        let dials = (DIALS.0 * self.agents.len() / 100).max(depth(1, DIALS.1));
        self.load.begin(world, nodes, dials, self.calm)?;
        world.run_for(TICK).await;
        self.load.check(self.calm)?;
        if self.calm {
            for (agent, _) in &self.agents {
                let held = world.connections(*agent);
                let name = world.name(*agent);
                ensure!(
                    held >= WANTED,
                    "{name} has {held} connections, without a fault"
                );
            }
        }
        if self.expect_no_deaths {
            for proxy in &self.proxies {
                for peer in world.proxy(*proxy)?.reports().peers() {
                    let (observer, peer_name) = (world.name(*proxy), &peer.name);
                    ensure!(
                        peer.state != "down" && peer.state != "left",
                        "{observer} considers {peer_name} {} at {:?}",
                        peer.state,
                        world.elapsed()
                    );
                }
            }
        }
        Ok(())
    }

    /// Runs the fleet for this time.
    pub(crate) async fn run_for(&mut self, world: &World, time: Duration) -> Result {
        let until = world.elapsed() + time;
        while world.elapsed() < until {
            self.tick(world).await?;
        }
        Ok(())
    }

    /// Runs the fleet until `condition` holds; returns the time that it took.
    pub(crate) async fn within(
        &mut self,
        world: &World,
        bound: Duration,
        what: &str,
        mut condition: impl FnMut(&Self, &World) -> bool,
    ) -> Result<Duration> {
        let started = world.elapsed();
        loop {
            if condition(self, world) {
                return Ok(world.elapsed() - started);
            }
            if world.elapsed() - started >= bound {
                bail!("waited {bound:?} of virtual time for: {what}");
            }
            self.tick(world).await?;
        }
    }

    // ---- states

    /// Whether every proxy is connected to every other one and considers it alive.
    pub(crate) fn all_peers_alive(&self, world: &World) -> bool {
        self.proxies.iter().all(|proxy| {
            let peers = world.proxy(*proxy).map(|proxy| proxy.reports().peers());
            let alive = peers.into_iter().flatten();
            let alive = alive.filter(|peer| peer.state == "alive" && peer.connection.is_some());
            alive.count() == self.proxies.len() - 1
        })
    }

    /// Whether every agent has its connections, and the proxies report the same number. An agent notices a dead
    /// connection only when it sends the next packet, and counts it until then.
    fn is_connected(&self, world: &World) -> bool {
        let mut sessions: BTreeMap<AgentName, usize> = BTreeMap::new();
        for proxy in &self.proxies {
            let held = world.proxy(*proxy).map(|proxy| proxy.agent_connections());
            for session in held.into_iter().flatten() {
                *sessions.entry(session.agent.clone()).or_default() += 1;
            }
        }
        self.agents.iter().all(|(agent, _)| {
            let held = world.connections(*agent);
            held >= WANTED && sessions.get(world.name(*agent)) == Some(&held)
        })
    }

    /// Marks the start of a fault.
    pub(crate) fn begin_fault(&mut self, world: &World, what: &str) {
        self.calm = false;
        self.load.faults += 1;
        self.log(world, what);
    }

    /// Ends all faults of a phase. The membership must soon be complete, then every agent has its connections, and all
    /// invariants must hold for a while.
    pub(crate) async fn heal(&mut self, world: &World) -> Result {
        world.net().heal_all();
        world.net().set_default_link(healthy());
        self.recover(world, HEALED).await
    }

    /// Like [`LoadedFleet::heal`], for faults that have already ended.
    pub(crate) async fn recover(&mut self, world: &World, bound: Duration) -> Result {
        let meshed = self
            .within(
                world,
                bound,
                "the proxies are a mesh",
                Self::all_peers_alive,
            )
            .await?;
        let left = RECOVERED - meshed;
        let connected = self
            .within(
                world,
                left,
                "agents have their connections",
                Self::is_connected,
            )
            .await?;
        self.log(
            world,
            format!(
                "whole after {meshed:?}, all agents connected after {:?}",
                meshed + connected
            ),
        );
        self.calm = true;
        self.run_for(world, 20 * SECOND).await
    }

    /// Dials agents through every proxy: all pairs in a small fleet, a sample in a large one.
    pub(crate) async fn dial_all_agents(&mut self, world: &World) -> Result {
        let before = self.load.count_of(Ended::Reached);
        let each = (PAIRS / self.proxies.len())
            .max(self.agents.len().div_ceil(self.proxies.len()))
            .min(self.agents.len());
        for (index, proxy) in self.proxies.iter().enumerate() {
            for turn in 0..each {
                let at = (index * each + turn) % self.agents.len();
                let way = (std::slice::from_ref(proxy), &self.agents[at..=at]);
                self.load.begin(world, way, 1, true)?;
            }
            world.run_for(TICK).await;
            self.load.check(true)?;
        }
        self.load.finish().await?;
        let after = self.load.count_of(Ended::Reached);
        ensure!(
            after.0 - before.0 == after.1 - before.1,
            "some agents are unreachable: {:?}",
            self.load.ended
        );
        self.log(
            world,
            format!("{} pairs reach each other", after.0 - before.0),
        );
        Ok(())
    }
}

/// Maximum number of pairs of a proxy and an agent that are dialled at the end.
const PAIRS: usize = 4_000;
