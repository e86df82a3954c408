//! Moves of connections to the highest-ranked proxies, and stand-ins for an unreachable generation.

use std::time::Duration;

use super::world::{Agent, Balancer, Setup, World, millis, seconds};
use crate::depth;

const FIVE_MINUTES: Duration = seconds(300);

fn setup(spread: Duration) -> Setup {
    Setup {
        rebalancing: true,
        balancer: Balancer::Random,
        spread,
        checked: false,
        ..Setup::default()
    }
}

fn settled(setup: Setup, proxies: usize, agents: usize, count: u32) -> World {
    let mut world = World::new(setup)
        .with_proxies(proxies)
        .with_agents(agents, Some(count));
    world.run(FIVE_MINUTES);
    world
}

fn attempts(world: &World) -> usize {
    world.agents.iter().map(Agent::attempts).sum()
}

/// The connections that were released for another one.
fn moves(world: &World) -> usize {
    let actions = world.agents.iter().flat_map(|agent| &agent.log);
    actions.filter(|(_, text)| text.contains("Surplus")).count()
}

fn placement(world: &World) -> Vec<Vec<usize>> {
    world.agents.iter().map(Agent::serving).collect()
}

fn assert_even(loads: &[usize], when: &str) {
    let mean = loads.iter().sum::<usize>() / loads.len();
    let is_even = loads.iter().all(|load| load.abs_diff(mean) <= mean / 3);
    assert!(is_even, "{when}: {loads:?}");
}

/// The update of the manual, with a new generation.
fn update(world: &mut World) {
    for proxy in 0..world.proxies.len() {
        world.drain(proxy, seconds(20));
        world.run(seconds(22));
        world.proxies[proxy].generation += 1;
        world.start(proxy);
        world.run(seconds(3));
    }
}

#[test]
fn shares_are_even_five_minutes_after_each_change() {
    let all = [4, 6, 9].into_iter().flat_map(|n| [(n, 1), (n, 2), (n, 3)]);
    for (proxies, count) in depth(vec![(4, 2), (6, 1)], all.collect()) {
        let case = format!("{proxies} proxies, count {count}");
        let mut world = settled(setup(seconds(6)), proxies, 1000, count);
        let connections = 1000 * count as usize;
        update(&mut world);
        world.run(FIVE_MINUTES);
        assert_even(&world.loads(), &format!("{case}, updated"));

        let (attempts_before, moves_before) = (attempts(&world), moves(&world));
        let added = world.add_proxy("blue", 2);
        world.run(FIVE_MINUTES);
        assert_even(&world.loads(), &format!("{case}, one added"));
        // Each attempt was a move to the new proxy.
        let (moved, expected) = (moves(&world) - moves_before, connections / (proxies + 1));
        assert_eq!(
            (attempts(&world) - attempts_before, world.loads()[added]),
            (moved, moved)
        );
        assert!(moved.abs_diff(expected) < expected / 4, "{case}: {moved}");

        let before = placement(&world);
        world.crash(1);
        world.run(seconds(60));
        world.start(1);
        world.run(FIVE_MINUTES);
        assert_eq!(placement(&world), before, "{case}, one returned");

        let attempts_before = attempts(&world);
        world.run(seconds(depth(960, 1800)));
        assert_eq!(attempts(&world), attempts_before, "{case}, idle");
        assert_eq!(world.loads().iter().sum::<usize>(), connections);
    }
}

#[test]
fn a_small_fleet_moves_within_a_minute_and_never_lacks_a_connection() {
    for count in 1..=3 {
        let setup = Setup {
            checked: true,
            ..setup(Duration::ZERO)
        };
        let mut world = settled(setup, 6, 30, count);
        let before = placement(&world);
        for _ in 0..3 {
            update(&mut world);
            assert_ne!(placement(&world), before);
            for _ in 0..570 {
                world.run(millis(100));
                let mut held = world.agents.iter().map(|agent| agent.serving().len());
                assert!(held.all(|held| held >= count as usize));
            }
            assert_eq!(placement(&world), before, "count {count}");
        }
    }
}

#[test]
fn a_fleet_does_not_move_at_once() {
    for (spread, window) in [(0, 15), (100, 100)] {
        let mut world = settled(setup(seconds(spread)), 3, 1000, 2);
        let from = world.now.elapsed().as_secs();
        let added = world.add_proxy("blue", 1);
        world.run(FIVE_MINUTES);
        let arrivals = &world.proxies[added].arrivals;
        assert!(arrivals.keys().all(|second| *second >= from + 30));
        let mean = world.loads()[added] as f64 / f64::from(window);
        let most = *arrivals.values().max().unwrap() as f64;
        assert!(most < mean + 4.0 * mean.sqrt(), "{arrivals:?}");
    }
}

#[test]
fn without_rebalancing_agents_stay_and_with_it_they_do_not_move_at_once() {
    let setup = Setup {
        rebalancing: false,
        balancer: Balancer::Always(0),
        ..setup(Duration::ZERO)
    };
    let mut world = settled(setup, 4, 400, 1);
    world.run(seconds(3600));
    assert_eq!(world.loads(), [400, 0, 0, 0]);
    for agent in 0..400 {
        world.agents[agent].pool.set_rebalancing(true);
        world.drive(agent);
    }
    world.run(seconds(60));
    assert_even(&world.loads(), "switched on");
    let most = world.proxies[1].arrivals.values().max().unwrap();
    assert!(*most < 20, "{most}");
}

/// As when the proxy that an agent moves to is the only one that switches moves off.
#[test]
fn a_move_is_completed_when_rebalancing_is_switched_off() {
    let mut world = settled(setup(Duration::ZERO), 1, 20, 1);
    world.add_proxy("blue", 1);
    let is_moving = |agent: &Agent| agent.serving() == [0, 1];
    world.run_until(seconds(60), "a move", |w| w.agents.iter().any(is_moving));
    let moving = world.agents.iter().position(is_moving).unwrap();
    world.agents[moving].pool.set_rebalancing(false);
    world.run(seconds(60));
    assert_eq!(world.agents[moving].serving(), [1]);
}

#[test]
fn a_flapping_proxy_is_avoided_and_does_not_stop_other_moves() {
    // Its time up, and how often its share of the agents may move to it.
    for (up, rounds) in [(10, 0), (60, 1), (300, 2), (800, 3)] {
        let mut world = settled(setup(Duration::ZERO), 4, 200, 1);
        let (share, moves_before) = (world.loads()[0], moves(&world));
        let flap = |world: &mut World, duration: u64| {
            for _ in 0..duration / (up + 10) {
                world.crash(0);
                world.run(seconds(10));
                world.start(0);
                world.run(seconds(up));
            }
        };
        flap(&mut world, depth(12 * (up + 10), 3 * 3600));
        assert_eq!(moves(&world) - moves_before, rounds * share, "{up} s up");

        let added = world.add_proxy("blue", 1);
        flap(&mut world, 900);
        assert!(world.loads()[added] > 30, "{:?}", world.loads());
        // It is used again once it has been stable for a quarter of an hour.
        world.run(seconds(960));
        assert_even(&world.loads(), "recovered");
    }
}

/// A full proxy refuses the handshake, which is the same to the pool.
#[test]
fn an_unreachable_proxy_moves_nothing_and_is_tried_rarely() {
    let mut world = settled(setup(Duration::ZERO), 3, 200, 2);
    let (before, attempts_before) = (placement(&world), attempts(&world));
    let closed = world.add_proxy("blue", 1);
    world.proxies[closed].reachable = false;
    world.setup.balancer = Balancer::Always(0);
    let moves_before = moves(&world);
    world.run(seconds(3600));
    assert_eq!((placement(&world), moves(&world)), (before, moves_before));
    let failed = attempts(&world) - attempts_before;

    world.proxies[closed].reachable = true;
    world.run(seconds(960));
    assert_even(&world.loads(), "opened");
    // After 30 s, 30 s, 2 min, 8 min, and three times 15 min.
    assert_eq!(failed, 7 * world.loads()[closed]);
}

#[test]
fn a_slow_move_does_not_delay_the_replacement_of_a_lost_connection() {
    let setup = Setup {
        attempt_timeout: seconds(1000),
        checked: true,
        ..setup(Duration::ZERO)
    };
    let mut world = settled(setup, 2, 40, 1);
    let closed = world.add_proxy("blue", 1);
    world.proxies[closed].reachable = false;
    world.run(seconds(50));
    let is_moving = |agent: &Agent| agent.serving() == [0] && !agent.connecting.is_empty();
    let moving: Vec<usize> = (0..40).filter(|at| is_moving(&world.agents[*at])).collect();
    assert!(!moving.is_empty());
    world.crash(0);
    world.run(seconds(3));
    for agent in moving {
        assert_eq!(world.agents[agent].serving(), [1]);
    }
}

#[test]
fn agents_that_reach_only_a_balancer_move_through_it() {
    for count in depth(2..=2, 1..=3) {
        let mut world = World::new(setup(seconds(3))).with_proxies(5);
        for proxy in &mut world.proxies {
            proxy.reachable = false;
        }
        let mut world = world.with_agents(500, Some(count));
        world.run(seconds(900));
        update(&mut world);
        world.run(FIVE_MINUTES);
        assert_even(&world.loads(), "updated");
        world.run(seconds(900));
        let attempts_before = attempts(&world);
        world.run(seconds(depth(960, 3600)));
        assert_eq!(attempts(&world), attempts_before, "count {count}, idle");
    }
}

#[test]
fn a_balancer_that_never_leads_to_the_proxy_is_tried_rarely() {
    let setup = Setup {
        balancer: Balancer::Always(0),
        ..setup(Duration::ZERO)
    };
    let mut world = World::new(setup).with_proxies(2);
    world.proxies[1].reachable = false;
    let mut world = world.with_agents(20, Some(1));
    world.run(seconds(3600));
    assert_eq!((world.loads(), moves(&world)), (vec![20, 0], 0));
    // The first attempt, and seven moves of one directed attempt and six through the balancer.
    assert_eq!(
        world.agents.iter().map(Agent::attempts).max(),
        Some(1 + 7 * 7)
    );
    assert!(world.agents.iter().all(|agent| agent.duplicates == 0));
}

/// Neither the balancer nor the new proxies answer, so only a directed attempt to an old proxy helps.
#[test]
fn old_proxies_stand_in_for_an_unreachable_generation() {
    for (count, new_proxies, crashes) in [(1, 1, false), (1, 4, false), (2, 4, false), (1, 4, true)]
    {
        let case = format!("count {count}, {new_proxies} new proxies");
        let mut world = settled(setup(Duration::ZERO), 4, 50, count);
        world.setup.balancer = Balancer::Down;
        world.setup.checked = true;
        for _ in 0..new_proxies {
            let closed = world.add_proxy("blue", 2);
            world.proxies[closed].reachable = false;
        }
        world.run(seconds(2));
        for old in 0..2 {
            if crashes {
                world.crash(old);
            } else {
                world.drain(old, seconds(30));
            }
            world.run(seconds(20));
            assert_eq!(world.loads()[old], 0, "{case}");
            let mut held = world.agents.iter().map(|agent| agent.serving().len());
            assert!(held.all(|held| held == count as usize), "{case}");
        }
        for proxy in &mut world.proxies {
            proxy.reachable = true;
        }
        world.run(seconds(120));
        let loads = world.loads();
        assert_eq!(loads[4..].iter().sum::<usize>(), 50 * count as usize);
        // One new proxy is a canary beside two old ones.
        let old_connections = if new_proxies == 1 { 50 } else { 0 };
        assert_eq!(loads[..4].iter().sum::<usize>(), old_connections, "{case}");
    }
}
