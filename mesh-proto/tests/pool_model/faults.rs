//! Random faults. Invariants hold at all times, and the fleet recovers afterwards.

use mesh_proto::pool::{JitterSource, Limits};

use super::world::{Balancer, Health, Rng, Setup, World, millis, seconds};
use crate::depth;

/// Simulates random faults for a while, then none, and checks that all agents have recovered.
fn faults(seed: u64, rebalancing: bool) {
    let mut rng = Rng(seed);
    let own_count = [None, None, Some(1), Some(2), Some(3)][rng.below(5)];
    let setup = Setup {
        seed,
        rebalancing,
        balancer: [
            Balancer::RoundRobin,
            Balancer::Random,
            Balancer::Sticky,
            Balancer::Always(0),
        ][rng.below(4)],
        spread: [seconds(0), seconds(0), seconds(5), seconds(20)][rng.below(4)],
        ttl: [seconds(180), seconds(30)][rng.below(2)],
        gossip: rng.up_to(seconds(3)),
        crash_noticed: rng.up_to(seconds(20)),
        latency: rng.between(millis(1), seconds(1)),
        hello: rng.up_to(seconds(1)),
        failures_per_mille: [0, 50, 300][rng.below(3)],
        linger: [millis(1), seconds(1), seconds(20)][rng.below(3)],
        limits: Limits {
            stable: seconds(10),
            ..Limits::default()
        },
        ..Setup::default()
    };
    let proxies = 1 + rng.below(5);
    let mut world = World::new(setup)
        .with_proxies(proxies)
        .with_agents(3, own_count);
    let mut generation = 1;
    for _ in 0..40 {
        world.run(rng.up_to(seconds(20)));
        let proxy = rng.below(world.proxies.len());
        match rng.below(8) {
            0 | 1 if world.proxies[proxy].health != Health::Down => world.crash(proxy),
            2 if world.proxies[proxy].health == Health::Up => {
                world.drain(proxy, rng.between(seconds(1), seconds(30)));
            }
            3 | 4 if world.proxies[proxy].health == Health::Down => world.start(proxy),
            5 if world.proxies.len() < 12 => {
                generation += u64::try_from(rng.below(2)).unwrap();
                let group = ["blue", "green"][rng.below(2)];
                world.add_proxy(group, generation);
            }
            6 => world.proxies[proxy].reachable = !world.proxies[proxy].reachable,
            // A restart before the agents notice the loss.
            7 if world.proxies[proxy].health == Health::Up => {
                world.crash(proxy);
                world.start(proxy);
            }
            _ => {}
        }
    }
    // End all faults. All reachable proxies must become connected, and stay so.
    world.setup.failures_per_mille = 0;
    world.setup.balancer = Balancer::RoundRobin;
    for proxy in 0..world.proxies.len() {
        world.proxies[proxy].reachable = true;
        if world.proxies[proxy].health != Health::Up {
            world.proxies[proxy].health = Health::Down;
        }
    }
    if world.up().is_empty() {
        world.start(0);
    }
    world.run(seconds(if rebalancing { 1800 } else { 600 }));
    let desired: Vec<usize> = world
        .up()
        .into_iter()
        .filter(|proxy| {
            let candidate = &world.proxies[*proxy];
            world.up().iter().all(|other| {
                let other = &world.proxies[*other];
                other.group != candidate.group || other.generation <= candidate.generation
            })
        })
        .collect();
    let wanted = own_count.map_or(desired.len(), |count| desired.len().min(count as usize));
    for agent in &world.agents {
        let serving: Vec<usize> = agent
            .serving()
            .into_iter()
            .filter(|proxy| desired.contains(proxy))
            .collect();
        assert_eq!(
            serving.len(),
            wanted,
            "seed {seed}: served by {:?}, desired {desired:?}",
            agent.serving()
        );
        let counts = agent.pool.counts(world.now);
        assert_eq!(
            (counts.desired, counts.connected),
            (wanted, wanted),
            "seed {seed}: {counts:?}"
        );
        assert_eq!(
            (counts.connecting, counts.cooling),
            (0, 0),
            "seed {seed}: {counts:?}"
        );
    }
    // There are no further attempts.
    let attempts: Vec<usize> = world.agents.iter().map(|agent| agent.attempts()).collect();
    world.run(seconds(600));
    let later: Vec<usize> = world.agents.iter().map(|agent| agent.attempts()).collect();
    assert_eq!(attempts, later, "seed {seed}: attempts without faults");
}

#[test]
fn random_faults() {
    for seed in 0..depth(40, 150) {
        faults(seed, false);
        faults(seed, true);
    }
}

/// Polling only at `next_wake` has the same results as polling all the time.
#[test]
fn polling_at_next_wake_is_sufficient() {
    let run = |seed: u64, step| {
        let mut rng = Rng(seed);
        let setup = Setup {
            seed,
            balancer: [Balancer::Random, Balancer::RoundRobin][rng.below(2)],
            spread: [seconds(0), seconds(7)][rng.below(2)],
            ttl: [seconds(180), seconds(20)][rng.below(2)],
            failures_per_mille: [0, 300][rng.below(2)],
            limits: Limits {
                stable: seconds(5),
                ..Limits::default()
            },
            rebalancing: seed.is_multiple_of(2),
            grid: millis(10),
            step,
            ..Setup::default()
        };
        let own_count = [None, Some(2)][rng.below(2)];
        let mut world = World::new(setup).with_proxies(4).with_agents(1, own_count);
        world.proxies[1].reachable = false;
        for _ in 0..10 {
            // A multiple of the grid, as all times in this test.
            world.run(millis(10) * u32::try_from(1 + rng.below(1000)).unwrap());
            let proxy = rng.below(world.proxies.len());
            match (rng.below(4), world.proxies[proxy].health) {
                (0 | 1, Health::Up) => world.crash(proxy),
                (2, Health::Up) => world.drain(proxy, seconds(10)),
                (3, _) if world.proxies.len() < 8 => {
                    world.add_proxy("blue", 1 + u64::try_from(rng.below(2)).unwrap());
                }
                (_, Health::Down) => world.start(proxy),
                _ => {}
            }
        }
        // Long enough for a move.
        world.run(seconds(50));
        // Without proxies, the entries expire.
        for proxy in 0..world.proxies.len() {
            if world.proxies[proxy].health == Health::Up {
                world.crash(proxy);
            }
        }
        world.run(seconds(60));
        let agent = &world.agents[0];
        (agent.log.clone(), agent.wakes)
    };
    let (mut woken, mut stepped) = (0, 0);
    for seed in 0..depth(8, 24) {
        let (log, wakes) = run(seed, None);
        let (reference, steps) = run(seed, Some(millis(10)));
        assert!(log.len() > 4, "seed {seed}: {log:?}");
        for (index, action) in reference.iter().enumerate() {
            assert_eq!(log.get(index), Some(action), "seed {seed}, action {index}");
        }
        assert_eq!(log.len(), reference.len(), "seed {seed}");
        woken += wakes;
        stepped += steps;
    }
    println!("{woken} wakes replace {stepped} steps");
    assert!(woken * 20 < stepped);
}

/// An attempt reached a restarted proxy while the connection to its earlier start was still counted. The pool rejected
/// the new connection as superfluous, and then released the old one as stale.
#[test]
fn regression_the_last_connection_was_released_as_stale() {
    faults(1582, false);
}
