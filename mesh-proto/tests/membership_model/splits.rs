//! Network splits and blocked paths.

use super::world::{SECOND, World};
use crate::depth;

fn halves(count: usize) -> (Vec<usize>, Vec<usize>) {
    ((0..count / 2).collect(), (count / 2..count).collect())
}

#[test]
fn a_full_split_heals_within_ten_seconds_of_its_connections() {
    for (count, loss) in [(2, 0), (10, 0), (10, 50), (depth(20, 50), 50)] {
        for (changes, deaths) in [(true, true), (true, false), (false, true)] {
            let mut world = World::grown(count as u64, count);
            world.loss = loss;
            (world.sends_changes, world.sends_deaths) = (changes, deaths);
            let (left, right) = halves(count);
            world.split(&left, &right);
            world.run(60 * SECOND);
            for &one in &left {
                for &other in &right {
                    let state = world.state_of(one, other);
                    assert_eq!(state, Some(mesh_proto::wire::MemberState::Down));
                }
            }
            world.heal();
            let took = world.run_until(10 * SECOND, World::is_converged);
            println!("split of {count} at {loss}/1000, {changes}, {deaths}: {took:?}");
            world.deaths.clear();
            world.run(30 * SECOND);
            world.run_until(10 * SECOND, World::is_converged);
            assert_eq!(world.deaths, []);
        }
    }
}

#[test]
fn a_proxy_that_could_not_send_rejoins() {
    for (count, seed) in [(2, 1), (3, 2), (10, 3)] {
        let mut world = World::grown(seed, count);
        for other in 1..count {
            world.block(0, other);
        }
        world.run(60 * SECOND);
        world.heal();
        world.run_until(15 * SECOND, World::is_converged);
    }
}

#[test]
fn a_proxy_that_could_not_receive_rejoins() {
    for (count, seed) in [(2, 1), (3, 2), (10, 3)] {
        let mut world = World::grown(seed, count);
        for other in 1..count {
            world.block(other, 0);
        }
        world.run(60 * SECOND);
        world.heal();
        world.run_until(15 * SECOND, World::is_converged);
    }
}

#[test]
fn a_blocked_path_between_two_proxies_causes_no_deaths() {
    for seed in 0..3 {
        let mut world = World::grown(seed, 10);
        world.loss = 20;
        world.split(&[0], &[1]);
        world.split(&[2], &[3, 4]);
        world.run(600 * SECOND);
        world.run_until(10 * SECOND, World::is_converged);
        assert_eq!(world.deaths, []);
    }
}

#[test]
fn packets_alone_heal_a_short_split() {
    // The split is shorter than the idle timeout of connections, so there are no new hellos, and nothing is
    // sent on the control streams.
    for seed in 0..depth(2, 5) {
        let mut world = World::grown(seed, 10);
        (
            world.sends_changes,
            world.sends_deaths,
            world.connects_to_members,
        ) = (false, false, false);
        let (left, right) = halves(10);
        world.split(&left, &right);
        world.run(14 * SECOND);
        world.heal();
        assert!(!world.is_converged());
        let took = world.run_until(60 * SECOND, World::is_converged);
        println!("by packets only: {took:?}");
    }
}
