//! The number of connection attempts until an agent is connected to all proxies.

use std::time::Duration;

use super::world::{Balancer, Setup, World, seconds};
use crate::depth;

/// Returns how many attempts a single agent needs to connect to all of `count` proxies, and how long this takes.
fn attempts_to_mesh(
    count: usize,
    balancer: Balancer,
    reachable: bool,
    seed: u64,
) -> (usize, Duration) {
    let mut world = World::new(Setup {
        seed,
        balancer,
        ..Setup::default()
    })
    .with_proxies(count);
    for proxy in &mut world.proxies {
        proxy.reachable = reachable;
    }
    world.add_agent(None);
    let time = world.run_until(seconds(6 * 3600), "a full mesh", World::is_full_mesh);
    let agent = &world.agents[0];
    let attempts = if reachable {
        agent.attempts()
    } else {
        agent.attempts_configured
    };
    (attempts, time)
}

#[test]
fn no_redundant_attempt() {
    for balancer in [
        Balancer::RoundRobin,
        Balancer::Random,
        Balancer::Sticky,
        Balancer::Always(0),
    ] {
        for count in [1, 2, 3, 5, 10, 50] {
            for seed in 0..depth(5, 20) {
                let (attempts, time) = attempts_to_mesh(count, balancer, true, seed);
                assert_eq!(attempts, count, "{balancer:?}, seed {seed}");
                assert!(
                    time < seconds(2),
                    "{count} proxies, {balancer:?}, seed {seed}: {time:?}"
                );
            }
        }
    }
}

/// An announced spread does not delay the attempts after the first list of members, which is new to only one agent.
#[test]
fn attempts_after_the_first_list_are_not_delayed() {
    let setup = Setup {
        spread: seconds(300),
        ..Setup::default()
    };
    let mut world = World::new(setup).with_proxies(10).with_agents(1, None);
    world.run_until(seconds(2), "a full mesh", World::is_full_mesh);
    assert_eq!(world.agents[0].attempts(), 10);
    world.run(seconds(600));
    assert_eq!(world.agents[0].attempts(), 10);
}

#[test]
fn an_idle_pool_hardly_wakes() {
    let mut world = World::new(Setup::default())
        .with_proxies(5)
        .with_agents(1, None);
    world.run(seconds(60));
    let wakes = world.agents[0].wakes;
    world.run(seconds(3600));
    assert_eq!(world.agents[0].attempts(), 5);
    assert!(
        world.agents[0].wakes - wakes <= 2,
        "{}",
        world.agents[0].wakes - wakes
    );
}

#[test]
fn mesh_through_round_robin_lb() {
    for count in [1, 2, 3, 4, 5, 10, 50] {
        for seed in 0..depth(5, 20) {
            let (attempts, _) = attempts_to_mesh(count, Balancer::RoundRobin, true, seed);
            assert!(
                attempts <= count + 1,
                "{count} proxies: {attempts} attempts"
            );
        }
    }
    // Without direct addresses, a single agent reaches all proxies in turn through the round-robin balancer.
    for count in [2, 3, 4, 10] {
        let (attempts, _) = attempts_to_mesh(count, Balancer::RoundRobin, false, 1);
        assert!(
            attempts <= count + 1,
            "{count} proxies: {attempts} attempts through the balancer"
        );
    }
}

/// The expected number of attempts to reach all proxies at random: n times the nth harmonic number (coupon collector's
/// problem).
fn coupon_collector(count: u32) -> f64 {
    (1..=count)
        .map(|drawn| f64::from(count) / f64::from(drawn))
        .sum()
}

#[test]
fn attempts_to_full_mesh() {
    println!("proxies  directed  balancer only   random     time (directed)  time (balancer only)");
    for (count, runs) in [(2u32, 500u32), (3, 500), (5, 300), (10, 100), (50, 20)] {
        let mean = |reachable| {
            let (attempts, time) = (0..runs).fold((0, Duration::ZERO), |(attempts, time), seed| {
                let balancer = Balancer::Random;
                let (more, longer) =
                    attempts_to_mesh(count as usize, balancer, reachable, seed.into());
                (attempts + more, time + longer)
            });
            (attempts as f64 / f64::from(runs), time / runs)
        };
        let (directed, time_directed) = mean(true);
        let (balanced, time_balanced) = mean(false);
        let expected = coupon_collector(count);
        println!(
            "{count:7}  {directed:8.2}  {balanced:14.2}  {expected:9.2}  {time_directed:15.1?}  \
             {time_balanced:21.1?}"
        );
        assert!((directed - f64::from(count)).abs() < 1e-9);
        // The deviation of a coupon collector is at most n pi / sqrt(6).
        let deviation = f64::from(count) * 1.283 / f64::from(runs).sqrt();
        assert!(
            balanced < expected + 3.0 * deviation,
            "{count} proxies: {balanced} attempts, expected {expected}"
        );
    }
}

/// A balancer that always selects the same proxy cannot lead to the others. The agent must not try it all the time.
#[test]
fn a_sticky_balancer_is_tried_rarely() {
    for balancer in [Balancer::Sticky, Balancer::Always(1)] {
        let mut world = World::new(Setup {
            balancer,
            ..Setup::default()
        })
        .with_proxies(4);
        for proxy in &mut world.proxies {
            proxy.reachable = false;
        }
        world.add_agent(None);
        world.run(seconds(3600));
        let agent = &world.agents[0];
        assert_eq!(agent.connections.len(), 1);
        // The waits are uniformly distributed up to 10 s, with an attempt after each.
        assert!(
            (400..1000).contains(&agent.attempts_configured),
            "{}",
            agent.attempts_configured
        );
        assert!(
            agent.attempts_directed < 1200,
            "{}",
            agent.attempts_directed
        );
    }
}

/// If the only known proxy is connected, the agent does not try the configured address again.
#[test]
fn a_single_proxy_is_tried_once() {
    let mut world = World::new(Setup::default())
        .with_proxies(1)
        .with_agents(1, None);
    world.run(seconds(3600));
    assert_eq!(world.agents[0].attempts(), 1);
}

/// The agent connects to reachable addresses directly, and to the other proxies through the balancer.
#[test]
fn unreachable_addresses_are_reached_through_the_balancer() {
    for seed in 0..depth(5, 20) {
        let setup = Setup {
            seed,
            balancer: Balancer::Random,
            ..Setup::default()
        };
        let mut world = World::new(setup).with_proxies(6);
        for proxy in [1, 4] {
            world.proxies[proxy].reachable = false;
        }
        world.add_agent(None);
        world.run_until(seconds(900), "a full mesh", World::is_full_mesh);
    }
}

#[test]
fn private_addresses_delay_the_balancer_only_once() {
    for count in [2, 3] {
        for seed in 0..200 {
            let (_, time) = attempts_to_mesh(count, Balancer::Random, false, seed);
            assert!(time < seconds(20), "{count} proxies, seed {seed}: {time:?}");
        }
    }
}
