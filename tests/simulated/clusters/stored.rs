//! Random changes of many tunnels in a store with outages, in virtual time: the store, the watch and the pools
//! together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::clusters::tunnel;
use mesh_harness::pki::Pki;
use mesh_harness::sim::{self, NodeId, World};
use mesh_harness::store::{Memory, Outages, virtual_clock};
use mesh_proto::tunnel::{KEY_PREFIX, Tunnel};
use node::config::TrustConfig;
use node::proxy::Phase;
use node::store::{Revision, Store};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::clusters::fleet::{LIVE, cluster, trust_of, trusts, tunnel_count};

/// Number of proxies that keep the tunnels.
const KEEPERS: usize = 2;

/// Number of rounds of changes.
const ROUNDS: usize = 20;

/// Time after a change until the running pools match the store.
const BOUND: Duration = Duration::from_secs(1);

/// The same after an outage or a failed watch: the longest wait between two attempts, plus the bound above.
const BOUND_AFTER_FAILURE: Duration = Duration::from_secs(11);

/// Proxies of each reachable cluster. They do not know each other, so that a session shows the tunnel's address.
const DOORS: usize = 2;

/// An unreachable address.
const NOWHERE: &str = "10.99.0.1:7443";

/// The proxies, and the store that they follow.
struct Keepers {
    memory: Memory,
    /// The store as each keeper sees it, with outages of its own.
    ways: Vec<Arc<Outages>>,
    keepers: Vec<NodeId>,
    /// The proxies of each reachable cluster.
    live: Vec<Vec<NodeId>>,
}

/// Stored or running tunnels: for each cluster, the addresses and the connection count.
type TunnelSettings = BTreeMap<String, (Vec<String>, u32)>;

#[test]
fn pools_follow_the_store() -> Result {
    sim::run("pools_follow_the_store", scenario)
}

async fn scenario(world: &mut World) -> Result {
    let fleet = start(world).await?;
    let mut rng = StdRng::seed_from_u64(world.seed());
    // For each keeper in an outage, the tunnels that ran when it began.
    let mut before: Vec<Option<TunnelSettings>> = vec![None; KEEPERS];
    let mut lives = 0;
    for round in 0..ROUNDS {
        for _ in 0..rng.random_range(1..4) {
            lives += change(world, &fleet, &mut rng, round).await?;
        }
        let mut bound = BOUND;
        if rng.random_ratio(1, 10) {
            // Compact before the watches have delivered the changes, so that they fail and the keepers list all tunnels
            // again.
            fleet.memory.compact();
            bound = BOUND_AFTER_FAILURE;
        }
        for (keeper, was) in before.iter_mut().enumerate() {
            if was.is_none() && rng.random_ratio(1, 4) {
                settled(world, &fleet, keeper, bound).await?;
                fleet.ways[keeper].set_down(true);
                *was = Some(running(world, fleet.keepers[keeper])?);
            } else if was.is_some() && rng.random_ratio(1, 2) {
                fleet.ways[keeper].set_down(false);
                *was = None;
                bound = BOUND_AFTER_FAILURE;
            }
        }
        for (keeper, was) in before.iter().enumerate() {
            if was.is_none() {
                settled(world, &fleet, keeper, bound).await?;
            }
        }
        // Some changes follow while dials are in progress.
        let pause = Duration::from_millis(rng.random_range(50..2000));
        world.run_for(pause).await;
        for (keeper, was) in before.iter().enumerate() {
            let Some(was) = was else { continue };
            ensure!(
                running(world, fleet.keepers[keeper])? == *was,
                "the running tunnels changed during an outage, in round {round}"
            );
            let metrics = world.metrics(fleet.keepers[keeper])?;
            ensure!(
                metrics.get("mesh_store_connected")? == 0.0,
                "mesh_store_connected does not show the outage, in round {round}"
            );
        }
    }
    ensure!(lives > 20, "only {lives} tunnels had a time to live");
    rest(world, &fleet).await
}

async fn start(world: &mut World) -> Result<Keepers> {
    let pkis: Vec<Pki> = (0..LIVE)
        .map(|number| Pki::new(&cluster(number)))
        .collect::<Result<_>>()?;
    let trusts: Vec<TrustConfig> = trusts(world, &pkis)?;
    let memory = Memory::new(virtual_clock());
    let mut ways = Vec::new();
    let keepers = world
        .start_proxies_with(KEEPERS, &mut |_, plan| {
            let way = Outages::new(Arc::new(memory.clone()));
            ways.push(way.clone());
            plan.store = Some(way);
            plan.config.trust = trusts.clone();
            Ok(())
        })
        .await?;
    let own = trust_of(world.pki())?;
    let doors = world
        .start_proxies_with(LIVE * DOORS, &mut |index, plan| {
            let config = &mut plan.config;
            let credentials = pkis[index / DOORS].issue(Kind::Proxy, &format!("door-{index}"))?;
            config.common.name = credentials.identity().name.clone();
            config.common.cluster = credentials.identity().cluster.clone();
            config.common.credentials = credentials;
            config.peers = Vec::new();
            config.trust = vec![own.clone()];
            Ok(())
        })
        .await?;
    // A proxy keeps no tunnels before it has joined, because it does not know yet where agents are.
    let serves = |world: &World, keeper: &NodeId| {
        let proxy = world.proxy(*keeper);
        proxy.is_ok_and(|proxy| *proxy.readiness().borrow() == Phase::Serving)
    };
    world
        .until("the keepers have joined", |world| {
            keepers.iter().all(|keeper| serves(world, keeper))
        })
        .await?;
    Ok(Keepers {
        memory,
        ways,
        keepers,
        live: doors.chunks(DOORS).map(<[NodeId]>::to_vec).collect(),
    })
}

/// Changes one or many tunnels in the store. Returns how many of them got a time to live.
async fn change(world: &World, fleet: &Keepers, rng: &mut StdRng, round: usize) -> Result<usize> {
    let mut lives = 0;
    let puts = match rng.random_range(0..4) {
        // The first round creates all tunnels at once.
        _ if round == 0 => tunnel_count(world),
        0 => rng.random_range(1..100),
        _ => rng.random_range(1..10),
    };
    for put in 0..puts {
        let number = if round == 0 { put } else { pick(world, rng) };
        let place = match fleet.live.get(number) {
            Some(doors) => world.quic_addr(*doors.choose(rng).context("a door")?),
            None => NOWHERE.parse()?,
        };
        let stored = tunnel(&cluster(number), &[place], rng.random_range(0..3))?;
        let ttl = rng
            .random_ratio(1, 4)
            .then(|| Duration::from_millis(rng.random_range(2000..60_000)));
        lives += usize::from(ttl.is_some());
        let key = Tunnel::key(stored.cluster());
        let there = fleet.memory.get(&key).await?;
        let there = there.map_or(Revision::NONE, |entry| entry.modified);
        fleet
            .memory
            .put(&key, stored.encode().into(), there, ttl)
            .await?;
    }
    for _ in 0..rng.random_range(0..puts.min(20)) {
        let key = format!("{KEY_PREFIX}{}", cluster(pick(world, rng)));
        fleet.memory.delete(&key, None).await?;
    }
    Ok(lives)
}

/// Chooses a tunnel; in one of five cases, one to a reachable cluster.
fn pick(world: &World, rng: &mut StdRng) -> usize {
    if rng.random_ratio(1, 5) {
        rng.random_range(0..LIVE)
    } else {
        rng.random_range(0..tunnel_count(world))
    }
}

/// Returns the tunnels in the store.
async fn stored(fleet: &Keepers) -> Result<TunnelSettings> {
    let listing = fleet.memory.list(KEY_PREFIX).await?;
    let forms = listing.entries.iter().map(|entry| {
        let tunnel = Tunnel::decode(&entry.key, &entry.value, entry.modified.0)?;
        let addresses = tunnel.addresses().iter().map(ToString::to_string).collect();
        Ok((
            tunnel.cluster().to_string(),
            (addresses, tunnel.connections()),
        ))
    });
    forms.collect()
}

/// Returns the pools of a keeper, each with the tunnel that the keeper reports for it. Adds an entry for each reported
/// tunnel without a pool.
fn running(world: &World, keeper: NodeId) -> Result<TunnelSettings> {
    let proxy = world.proxy(keeper)?;
    let mut reported: TunnelSettings = proxy
        .reporter()
        .tunnels()
        .map(|tunnels| tunnels.report())
        .context("there is a store")?
        .tunnels
        .into_iter()
        .map(|tunnel| (tunnel.cluster, (tunnel.addresses, tunnel.connections)))
        .collect();
    let mut pools = TunnelSettings::new();
    for (cluster, _) in proxy.tunnels().states() {
        let form = reported.remove(cluster.as_str());
        pools.insert(cluster.to_string(), form.unwrap_or_default());
    }
    // A reported tunnel without a pool: its key equals no stored cluster.
    pools.extend(
        reported
            .into_keys()
            .map(|cluster| (format!("no pool: {cluster}"), <_>::default())),
    );
    Ok(pools)
}

/// Waits until the pools of a keeper match the store.
async fn settled(world: &World, fleet: &Keepers, keeper: usize, bound: Duration) -> Result {
    let started = world.elapsed();
    loop {
        // Entries expire meanwhile, so the store is read each time.
        let (stored, runs) = (stored(fleet).await?, running(world, fleet.keepers[keeper])?);
        if stored == runs {
            return Ok(());
        }
        let waited = world.elapsed() - started;
        ensure!(
            waited < bound,
            "after {bound:?}, of {} stored tunnels and {} running ones at keeper {keeper} these differ: {:?}",
            stored.len(),
            runs.len(),
            differing(&stored, &runs)
        );
        world.run_for(Duration::from_millis(50)).await;
    }
}

fn differing<'a>(stored: &'a TunnelSettings, runs: &'a TunnelSettings) -> Vec<&'a String> {
    let differs = |name: &&String| stored.get(*name) != runs.get(*name);
    let names = stored.keys().chain(runs.keys());
    names.filter(differs).take(5).collect()
}

/// Ends all outages and stops the changes. Checks that sessions exist exactly for the stored tunnels, that the metrics
/// agree, and that no session is left after all tunnels are deleted.
async fn rest(world: &World, fleet: &Keepers) -> Result {
    for way in &fleet.ways {
        way.set_down(false);
    }
    for number in 0..LIVE {
        let door = world.quic_addr(fleet.live[number][number % DOORS]);
        let stored = tunnel(&cluster(number), &[door], 0)?;
        let key = Tunnel::key(stored.cluster());
        let there = fleet.memory.get(&key).await?;
        let there = there.map_or(Revision::NONE, |entry| entry.modified);
        fleet
            .memory
            .put(&key, stored.encode().into(), there, None)
            .await?;
    }
    fleet
        .memory
        .delete(&format!("{KEY_PREFIX}{}", cluster(0)), None)
        .await?;
    world
        .until(
            "the reachable tunnels are connected to the right proxies",
            |w| {
                fleet.live.iter().enumerate().all(|(number, doors)| {
                    doors.iter().enumerate().all(|(door, proxy)| {
                        let wanted = number != 0 && door == number % DOORS;
                        w.agent_connections(*proxy) == if wanted { KEEPERS } else { 0 }
                    })
                })
            },
        )
        .await?;
    // By then, all times to live have expired.
    world.run_for(Duration::from_secs(61)).await;
    for keeper in 0..KEEPERS {
        settled(world, fleet, keeper, BOUND_AFTER_FAILURE).await?;
        let metrics = world.metrics(fleet.keepers[keeper])?;
        let stored = stored(fleet).await?.len();
        ensure!(stored > LIVE, "{stored} are left");
        let connected = metrics.get("mesh_tunnel_resources{state=\"connected\"}")?;
        ensure!(connected == (LIVE - 1) as f64, "{connected} connected");
        let all = metrics.sum("mesh_tunnel_resources");
        ensure!(all == stored as f64, "{all} of {stored} are counted");
        ensure!(metrics.get("mesh_store_connected")? == 1.0);
    }
    for entry in fleet.memory.list(KEY_PREFIX).await?.entries {
        fleet.memory.delete(&entry.key, None).await?;
    }
    for keeper in 0..KEEPERS {
        settled(world, fleet, keeper, BOUND).await?;
    }
    world
        .within(BOUND, "all sessions have ended", |w| {
            fleet
                .live
                .iter()
                .flatten()
                .all(|door| w.agent_connections(*door) == 0)
        })
        .await
        .map(drop)
}
