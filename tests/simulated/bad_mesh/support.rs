//! A mesh with fake proxies, and the metrics and log lines of its agent.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::logs::{self, Logs};
use mesh_harness::rogue::{Friend, Rogue, Serve, member};
use mesh_harness::sim::{Action, Link, NodeId, Transport, World, run};
use mesh_proto::wire::Member;
use serde_json::Value;

use crate::agents::support::{gauge, to_count};

pub(crate) const MS: Duration = Duration::from_millis(1);
pub(crate) const SECOND: Duration = Duration::from_secs(1);
pub(crate) const MINUTE: Duration = Duration::from_secs(60);

/// Maximum number of concurrent dials of an agent's pool.
pub(crate) const PARALLEL_DIALS_MAX: usize = 4;

/// Number of real proxies.
const GOOD: usize = 2;

/// Runs a scenario with the log captured.
pub(crate) fn scenario<F>(name: &'static str, scenario: F) -> Result
where
    F: AsyncFn(&mut World, Log) -> Result + Sync,
{
    run(name, async |world| {
        let log = Log {
            logs: logs::capture(),
            scenario: logs::of_scenario(),
        };
        world.net().set_default_link(Link::latency(10 * MS));
        scenario(world, log).await
    })
}

/// Log lines of the agents of one scenario.
#[derive(Clone)]
pub(crate) struct Log {
    logs: Logs,
    scenario: String,
}

impl Log {
    /// Returns the agents' warnings that contain all of `parts`.
    pub(crate) fn warnings(&self, parts: &[&str]) -> Vec<Value> {
        let mut all = vec![
            self.scenario.as_str(),
            "\"level\":\"WARN\"",
            "\"target\":\"node::agent",
        ];
        all.extend(parts);
        self.logs.lines_with(&all)
    }

    /// Checks that exactly one warning contains all of `parts`, and that it contains `why`.
    pub(crate) fn warns_once(&self, parts: &[&str], why: &str) -> Result {
        let lines = self.warnings(parts);
        ensure!(lines.len() == 1, "{parts:?}: {lines:#?}");
        ensure!(lines[0].to_string().contains(why), "{why}: {}", lines[0]);
        Ok(())
    }
}

/// Two real proxies, a fake one (`friend`) that announces them and the misbehaving ones, and an agent.
pub(crate) struct Mesh {
    pub(crate) good: Vec<NodeId>,
    pub(crate) friend: Friend,
    pub(crate) rogues: Vec<Rogue>,
    pub(crate) agent: NodeId,
}

impl Mesh {
    /// Starts the mesh, and waits until the agent is connected to the good proxies.
    pub(crate) async fn start(world: &mut World, rogues: Vec<Rogue>) -> Result<Self> {
        let good = world.start_proxies(GOOD).await?;
        world.run_for(5 * SECOND).await;
        let friend = Friend::start(world, "friend")?;
        let address = friend.rogue.address.to_string();
        let mut mesh = Self {
            agent: good[0],
            good,
            friend,
            rogues,
        };
        mesh.friend.announce(mesh.good_view(world)?);
        let agents = world
            .start_agents_with(1, &mut |_, plan| {
                plan.config.proxies = vec![address.clone()];
                Ok(())
            })
            .await?;
        mesh.agent = agents[0];
        let held = GOOD + 1;
        world
            .until("the good ones are held", |w| {
                w.connections(agents[0]) == held
            })
            .await?;
        Ok(mesh)
    }

    /// Starts a mesh whose friend announces these misbehaving proxies.
    pub(crate) async fn with(world: &mut World, rogues: Vec<(&str, Serve)>) -> Result<Self> {
        let rogues = rogues
            .into_iter()
            .map(|(name, serve)| Rogue::start(world, name, &serve))
            .collect::<Result<Vec<_>>>()?;
        let mesh = Self::start(world, rogues).await?;
        mesh.announce_rogues(world)?;
        Ok(mesh)
    }

    /// Makes the friend announce the misbehaving proxies.
    pub(crate) fn announce_rogues(&self, world: &World) -> Result {
        let mut view = self.good_view(world)?;
        for rogue in &self.rogues {
            view.push(rogue.member()?);
        }
        self.friend.announce(view);
        Ok(())
    }

    /// Returns the good proxies, including the friend.
    pub(crate) fn good_view(&self, world: &World) -> Result<Vec<Member>> {
        let mut view = vec![self.friend.rogue.member()?];
        for proxy in &self.good {
            let address = world.quic_addr(*proxy).to_string();
            view.push(member(world.name(*proxy), &[&address])?);
        }
        Ok(view)
    }

    /// Lets time pass, and checks that the number of dials is bounded and that the agent keeps its first connections to
    /// the good proxies.
    pub(crate) async fn live(&self, world: &World, time: Duration) -> Result {
        let end = world.elapsed() + time;
        while world.elapsed() < end {
            world.run_for(SECOND).await;
            let inflight = self.gauge(world, "mesh_agent_inflight_leases")?;
            ensure!(inflight <= PARALLEL_DIALS_MAX, "{inflight} dials at once");
            for proxy in &self.good {
                ensure!(
                    world.agent_connections(*proxy) == 1,
                    "{}",
                    world.name(*proxy)
                );
            }
        }
        for proxy in &self.good {
            let lost = world
                .metrics(*proxy)?
                .sum("mesh_proxy_agent_disconnects_total");
            ensure!(to_count(lost) == 0, "{} was lost", world.name(*proxy));
        }
        let accepted = self.friend.rogue.accepted();
        let duplicates = self.connects(world, "duplicate")?;
        // At most every 45 minutes, up to four dials look for another proxy's deny list.
        let checks = 4 * usize::try_from(world.elapsed().as_secs() / (45 * 60))?;
        ensure!(
            accepted <= 1 + duplicates + checks,
            "{accepted} connections to the friend, {duplicates} duplicates"
        );
        Ok(())
    }

    /// Returns the number of dials of the agent with this result.
    pub(crate) fn connects(&self, world: &World, result: &str) -> Result<usize> {
        let series = format!("mesh_agent_connects_total{{result=\"{result}\"}}");
        self.gauge(world, &series)
    }

    /// Returns the number of completed dials of the agent.
    pub(crate) fn attempts(&self, world: &World) -> Result<usize> {
        Ok(to_count(
            world.metrics(self.agent)?.sum("mesh_agent_connects_total"),
        ))
    }

    /// Returns the number of connections of the agent that ended for this reason.
    pub(crate) fn disconnects(&self, world: &World, reason: &str) -> Result<usize> {
        let series = format!("mesh_agent_disconnects_total{{reason=\"{reason}\"}}");
        self.gauge(world, &series)
    }

    /// Returns the number of entries that the agent ignored for this reason.
    pub(crate) fn ignored(&self, world: &World, reason: &str) -> Result<usize> {
        let series = format!("mesh_agent_members_ignored_total{{reason=\"{reason}\"}}");
        self.gauge(world, &series)
    }

    /// Returns the value of one time series of the agent.
    pub(crate) fn gauge(&self, world: &World, series: &str) -> Result<usize> {
        gauge(world, self.agent, series)
    }
}

/// Returns the number of datagrams to addresses without a host.
pub(crate) fn unroutable_datagrams(world: &World) -> u64 {
    world.net().count(Transport::Udp, Action::NoRoute)
}
