//! Proxies that share one store, in virtual time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::sim::{NodeId, World, run};
use mesh_harness::store::{Memory, Outages, virtual_clock};
use mesh_proto::name::Cluster;
use mesh_proto::tunnel::{Draft, Tunnel};
use node::proxy::tunnels::{TunnelRunner, TunnelState};
use node::store::{Revision, Store};
use parking_lot::Mutex;

const SECOND: Duration = Duration::from_secs(1);

/// Records the tunnels that the proxy applies, and reports the states that the test sets.
#[derive(Debug, Default)]
struct Runner {
    applied: Mutex<Vec<Vec<Tunnel>>>,
    states: Mutex<BTreeMap<Cluster, TunnelState>>,
}

impl TunnelRunner for Runner {
    fn apply(&self, wanted: Vec<Tunnel>) {
        self.applied.lock().push(wanted);
    }

    fn states(&self) -> Vec<(Cluster, TunnelState)> {
        let states = self.states.lock();
        states
            .iter()
            .map(|(cluster, state)| (cluster.clone(), state.clone()))
            .collect()
    }
}

impl Runner {
    /// The number of calls of `apply`.
    fn times(&self) -> usize {
        self.applied.lock().len()
    }

    /// The tunnels of the last call of `apply`, each as in [`form`]. `None` before the first call.
    fn wanted(&self) -> Option<Vec<String>> {
        let applied = self.applied.lock();
        let wanted = applied.last()?;
        Some(wanted.iter().map(form).collect())
    }

    /// Sets the state that the runner reports for a tunnel.
    fn set_state(&self, cluster: &str, state: TunnelState) -> Result {
        self.states.lock().insert(cluster.parse()?, state);
        Ok(())
    }
}

/// Formats the cluster, the addresses and the number of connections of a tunnel.
fn form(tunnel: &Tunnel) -> String {
    let addresses: Vec<String> = tunnel.addresses().iter().map(ToString::to_string).collect();
    format!(
        "{} {} {}",
        tunnel.cluster(),
        addresses.join(","),
        tunnel.connections()
    )
}

/// A tunnel that does not expire.
fn tunnel(cluster: &str, addresses: &[&str]) -> Result<Tunnel> {
    let draft = Draft {
        cluster: cluster.to_owned(),
        addresses: addresses
            .iter()
            .map(|&address| address.to_owned())
            .collect(),
        ..Draft::default()
    };
    Ok(draft.check()?)
}

/// Returns the same runner twice: for the test, and for the proxy's hooks.
fn runner() -> (Arc<Runner>, Arc<dyn TunnelRunner>) {
    let runner = Arc::new(Runner::default());
    (runner.clone(), runner)
}

/// Proxies with a shared store, and the runner of each.
struct Watchers {
    store: Arc<dyn Store>,
    cut: Arc<Outages>,
    runners: Vec<Arc<Runner>>,
    proxies: Vec<NodeId>,
}

/// Starts proxies that share a store. `is_down` sets whether the store is unreachable at first.
async fn fleet(world: &mut World, count: usize, is_down: bool) -> Result<Watchers> {
    let store: Arc<dyn Store> = Arc::new(Memory::new(virtual_clock()));
    let cut = Outages::new(store.clone());
    cut.set_down(is_down);
    let mut runners = Vec::new();
    let proxies = world
        .start_proxies_with(count, &mut |_, plan| {
            let (mine, its) = runner();
            runners.push(mine);
            plan.store = Some(cut.clone());
            plan.hooks.tunnels = Some(its);
            Ok(())
        })
        .await?;
    Ok(Watchers {
        store,
        cut,
        runners,
        proxies,
    })
}

impl Watchers {
    /// Waits until all runners have exactly these tunnels, for a second at most.
    async fn wait_for_tunnels(&self, world: &World, wanted: &[&str]) -> Result {
        let all = |_: &World| {
            let applied = |runner: &Arc<Runner>| runner.wanted();
            self.runners
                .iter()
                .all(|runner| applied(runner).is_some_and(|applied| applied == wanted))
        };
        let applied = world
            .within(SECOND, "all runners have the tunnels", all)
            .await;
        applied.map(drop).with_context(|| {
            let applied: Vec<_> = self.runners.iter().map(|runner| runner.wanted()).collect();
            format!("applied {applied:?}, not {wanted:?}")
        })
    }

    fn times(&self) -> Vec<usize> {
        self.runners.iter().map(|runner| runner.times()).collect()
    }

    async fn put(&self, tunnel: &Tunnel, ttl: Option<Duration>) -> Result<Revision> {
        let key = Tunnel::key(tunnel.cluster());
        let there = self.store.get(&key).await?;
        let there = there.map_or(Revision::NONE, |entry| entry.modified);
        Ok(self
            .store
            .put(&key, tunnel.encode().into(), there, ttl)
            .await?)
    }
}

#[test]
fn tunnel_upsert_is_watched() -> Result {
    run("tunnel_upsert_is_watched", async |world| {
        let fleet = fleet(world, 3, false).await?;
        fleet.wait_for_tunnels(world, &[]).await?;
        let b = tunnel("b.example.com", &["10.0.0.4:2023", "lb.b.example.com"])?;
        fleet.put(&b, None).await?;
        let expected_b = "b.example.com 10.0.0.4:2023,lb.b.example.com:7443 0";
        fleet.wait_for_tunnels(world, &[expected_b]).await?;

        // A renewal, or a new time of creation, does not change the connections.
        let times = fleet.times();
        for minute in 1..=3 {
            fleet
                .put(&b.clone().created_at(minute), Some(60 * SECOND))
                .await?;
            world.run_for(30 * SECOND).await;
        }
        ensure!(fleet.times() == times, "{:?}, not {times:?}", fleet.times());

        // A new tunnel, a change and an expiry each reach all proxies within a second.
        fleet
            .put(&tunnel("c.example.com", &["10.1.0.1"])?, None)
            .await?;
        let expected_c = "c.example.com 10.1.0.1:7443 0";
        fleet
            .wait_for_tunnels(world, &[expected_b, expected_c])
            .await?;
        let changed = tunnel("c.example.com", &["10.1.0.2"])?;
        fleet.put(&changed, None).await?;
        let expected_c = "c.example.com 10.1.0.2:7443 0";
        fleet
            .wait_for_tunnels(world, &[expected_b, expected_c])
            .await?;
        world.run_for(29 * SECOND).await;
        fleet
            .wait_for_tunnels(world, &[expected_b, expected_c])
            .await?;
        world.run_for(SECOND).await;
        fleet.wait_for_tunnels(world, &[expected_c]).await?;

        // Invalid entries, which were written by hand, are reported and end no tunnel.
        let key = Tunnel::key(changed.cluster());
        let there = fleet
            .store
            .get(&key)
            .await?
            .context("the entry is missing")?;
        let times = fleet.times();
        let broken = fleet
            .store
            .put(&key, "{}".into(), there.modified, None)
            .await?;
        fleet
            .store
            .put(
                "tunnels/sim.example.com",
                b"x".as_slice().into(),
                Revision::NONE,
                None,
            )
            .await?;
        world.run_for(SECOND).await;
        ensure!(fleet.times() == times);
        for proxy in &fleet.proxies {
            let metrics = world.metrics(*proxy)?;
            let invalid = metrics.get("mesh_tunnel_resources{state=\"invalid\"}")?;
            // An invalid entry with a previous valid value counts once.
            let all = metrics.sum("mesh_tunnel_resources");
            ensure!(invalid >= 2.0 && all <= invalid, "{invalid} of {all}");
            let status = world.proxy(*proxy)?.reports().status();
            let has_problem = |what: &str| {
                status
                    .problems
                    .iter()
                    .any(|problem| problem.what.contains(what))
            };
            ensure!(
                has_problem("stored tunnel to c.example.com is invalid"),
                "{status:?}"
            );
            let report = world
                .proxy(*proxy)?
                .reporter()
                .tunnels()
                .map(|tunnels| tunnels.report())
                .context("the proxy has no store")?;
            ensure!(report.tunnels.len() == 2, "{report:?}");
            ensure!(
                report.tunnels[0].state == "invalid"
                    && report.tunnels[0].addresses == ["10.1.0.2:7443"]
            );
        }
        // A repaired entry changes nothing, and a deleted one ends its tunnel.
        fleet
            .store
            .put(&key, changed.encode().into(), broken, None)
            .await?;
        world.run_for(SECOND).await;
        ensure!(fleet.times() == times);
        fleet.store.delete(&key, None).await?;
        fleet.wait_for_tunnels(world, &[]).await
    })
}

#[test]
fn store_outage_changes_nothing() -> Result {
    run("store_outage_changes_nothing", async |world| {
        let mut fleet = fleet(world, 2, true).await?;
        // A proxy that starts while its store is unreachable serves, and applies no list of tunnels.
        fleet
            .put(&tunnel("b.example.com", &["10.0.0.4"])?, None)
            .await?;
        world.run_for(600 * SECOND).await;
        ensure!(
            fleet.times() == [0, 0],
            "tunnels were applied before the store answered"
        );
        for proxy in &fleet.proxies {
            ensure!(world.proxy(*proxy)?.reports().status().state == "serving");
        }
        fleet.cut.set_down(false);
        world.run_for(15 * SECOND).await;
        let applied = ["b.example.com 10.0.0.4:7443 0"];
        fleet.wait_for_tunnels(world, &applied).await?;

        for runner in &fleet.runners {
            let state = TunnelState::Connected {
                connections: 2,
                wanted: 3,
            };
            runner.set_state("b.example.com", state)?;
        }
        fleet
            .put(
                &tunnel("ends.example.com", &["10.0.0.9"])?,
                Some(60 * SECOND),
            )
            .await?;
        world.run_for(SECOND).await;
        let applied = [applied[0], "ends.example.com 10.0.0.9:7443 0"];
        fleet.wait_for_tunnels(world, &applied).await?;
        let times = fleet.times();

        fleet.cut.set_down(true);
        // During the outage, entries are deleted, changed and added, and one expires.
        fleet.store.delete("tunnels/b.example.com", None).await?;
        fleet
            .put(&tunnel("c.example.com", &["10.0.0.5"])?, None)
            .await?;
        world.run_for(2 * 3600 * SECOND).await;
        ensure!(
            fleet.times() == times,
            "tunnels were applied during the outage"
        );
        fleet.wait_for_tunnels(world, &applied).await?;
        for proxy in &fleet.proxies {
            let metrics = world.metrics(*proxy)?;
            ensure!(metrics.get("mesh_store_connected")?.to_bits() == 0f64.to_bits());
            let errors = metrics.get("mesh_store_errors_total{operation=\"watch\"}")?;
            // The proxy retries at a bounded rate: every five seconds on average.
            ensure!((500.0..4000.0).contains(&errors), "{errors}");
            ensure!(
                metrics
                    .get("mesh_tunnel_resources{state=\"connected\"}")?
                    .to_bits()
                    == 1f64.to_bits()
            );
            ensure!(
                metrics
                    .get("mesh_tunnel_resources{state=\"connecting\"}")?
                    .to_bits()
                    == 1f64.to_bits()
            );
            let status = world.proxy(*proxy)?.reports().status();
            let outage = status.problems.first().context("no problem is reported")?;
            ensure!(
                outage.what.contains("cannot be read for 2h")
                    && outage.what.contains("it is cut off"),
                "{outage:?}"
            );
            ensure!(status.state == "serving");
            let report = world
                .proxy(*proxy)?
                .reporter()
                .tunnels()
                .map(|tunnels| tunnels.report())
                .context("the proxy has no store")?;
            ensure!(
                !report.store.up_to_date && report.tunnels.len() == 2,
                "{report:?}"
            );
            let b = &report.tunnels[0];
            ensure!((b.state.as_str(), b.connected, b.wanted) == ("connected", Some(2), Some(3)));
        }

        // The runners get all changes in one call.
        fleet.cut.set_down(false);
        world.run_for(15 * SECOND).await;
        fleet
            .wait_for_tunnels(world, &["c.example.com 10.0.0.5:7443 0"])
            .await?;
        let once: Vec<usize> = times.iter().map(|times| times + 1).collect();
        ensure!(fleet.times() == once, "{:?}, not {once:?}", fleet.times());
        for proxy in &fleet.proxies {
            let metrics = world.metrics(*proxy)?;
            ensure!(metrics.get("mesh_store_connected")?.to_bits() == 1f64.to_bits());
            let status = world.proxy(*proxy)?.reports().status();
            ensure!(status.problems.is_empty(), "{status:?}");
        }
        // The proxies do not close the application's store.
        for proxy in fleet.proxies.drain(..) {
            world.stop(proxy).await?;
        }
        fleet.store.get("tunnels/c.example.com").await?;
        Ok(())
    })
}
