//! Proxies that stop, and proxies that only appear to.

use std::time::Duration;

use mesh_proto::wire::MemberState;

use super::world::{MS, SECOND, World};
use crate::depth;

fn dead_everywhere(world: &World, index: usize, state: MemberState) -> bool {
    let mut live = world.live().into_iter();
    live.all(|viewer| world.state_of(viewer, index) == Some(state))
}

#[test]
fn a_proxy_that_vanishes_is_declared_dead_within_ten_seconds() {
    let mut worst = Duration::ZERO;
    for seed in 0..depth(1, 10) {
        let mut world = World::grown(seed, 50);
        world.vanish(7);
        let took = world.run_until(12 * SECOND, |world| {
            dead_everywhere(world, 7, MemberState::Down)
        });
        worst = worst.max(took);
        assert!(world.deaths.iter().all(|death| death.2 == 7));
    }
    println!("declared dead by all 50 members after at most {worst:?}");
    assert!(worst <= 10 * SECOND, "{worst:?}");
}

#[test]
fn several_proxies_vanish_while_packets_are_lost() {
    for seed in 0..depth(2, 5) {
        let mut world = World::grown(seed, 20);
        world.loss = 50;
        for index in [3, 9, 11, 15] {
            world.vanish(index);
        }
        world.run_until(25 * SECOND, World::is_converged);
        let false_death = |death: &&(_, _, usize, _)| ![3, 9, 11, 15].contains(&death.2);
        assert_eq!(world.deaths.iter().find(false_death), None);
    }
}

#[test]
fn a_proxy_whose_connections_end_is_declared_dead_sooner() {
    for seed in 0..depth(2, 5) {
        let mut world = World::grown(seed, 10);
        world.crash(4);
        let took = world.run_until(6 * SECOND, |world| {
            dead_everywhere(world, 4, MemberState::Down)
        });
        // The time to refute the suspicion, and the delay of a message.
        assert!(took <= 4200 * MS, "{took:?}");
    }
}

#[test]
fn a_lost_connection_does_not_cause_a_death() {
    let mut world = World::grown(3, 10);
    world.loss = 50;
    for round in 0..50 {
        world.close(round % 10, (round + 3) % 10);
        world.run(SECOND);
    }
    world.run_until(10 * SECOND, World::is_converged);
    assert_eq!(world.deaths, []);
    // The same applies if the two never reconnect, but others are connected to both.
    world.connects_to_members = false;
    world.close(0, 1);
    world.run(60 * SECOND);
    world.run_until(10 * SECOND, World::is_converged);
    assert_eq!(world.deaths, []);
}

#[test]
fn two_proxies_without_others_recover_from_a_lost_connection() {
    let mut world = World::grown(4, 2);
    for _ in 0..20 {
        world.close(0, 1);
        world.run(7 * SECOND);
        world.assert_converged();
    }
    assert_eq!(world.deaths, []);
}

#[test]
fn five_percent_loss_causes_no_false_deaths() {
    let time = depth(300 * SECOND, 1800 * SECOND);
    for (count, seeds) in depth([(3, 1), (10, 1), (50, 1)], [(3, 4), (10, 4), (50, 2)]) {
        for seed in 0..seeds {
            let mut world = World::grown(seed, count);
            world.loss = 50;
            world.run(time);
            assert_eq!(world.deaths, [], "{count} members, seed {seed}");
            world.run_until(10 * SECOND, World::is_converged);
        }
    }
}

#[test]
fn views_converge_despite_twenty_percent_loss() {
    for seed in 0..depth(1, 4) {
        let mut world = World::grown(seed, 20);
        world.loss = 200;
        world.run(600 * SECOND);
        println!(
            "20 % loss for 600 s: {} deaths reported",
            world.deaths.len()
        );
        world.run_until(30 * SECOND, World::is_converged);
    }
}

#[test]
fn falsely_dead_proxies_rejoin() {
    let mut deaths = 0;
    for seed in 0..depth(1, 4) {
        let mut world = World::grown(seed, 20);
        world.loss = 700;
        world.run(120 * SECOND);
        deaths += world.deaths.len();
        world.loss = 50;
        let took = world.run_until(30 * SECOND, World::is_converged);
        println!("70 % loss for 120 s: {deaths} deaths reported, converged after {took:?}");
    }
    assert!(deaths > 0);
}

#[test]
fn a_frozen_process_suspects_no_peer() {
    for seconds in [2, 10, 60, 3600] {
        let mut world = World::grown(6, 10);
        world.freeze(2, seconds * SECOND);
        world.run(seconds * SECOND);
        world.deaths.clear();
        let took = world.run_until(15 * SECOND, World::is_converged);
        println!("frozen for {seconds} s: converged after {took:?}");
        let false_deaths = world.deaths.iter().filter(|death| death.2 != 2);
        assert_eq!(false_deaths.count(), 0, "{:?}", world.deaths);
        world.run(30 * SECOND);
        world.assert_converged();
    }
}

#[test]
fn a_jump_of_all_clocks_causes_no_deaths() {
    // All processes are frozen at the same time, for example with their virtual machine host.
    let mut world = World::grown(6, 10);
    for index in 0..10 {
        world.freeze(index, 60 * SECOND);
    }
    world.run(90 * SECOND);
    world.assert_converged();
    assert_eq!(world.deaths, []);
}

#[test]
fn dead_members_are_removed_after_ten_minutes() {
    let mut world = World::grown(7, 5);
    world.vanish(1);
    world.leave(2);
    world.run(300 * SECOND);
    assert!(dead_everywhere(&world, 1, MemberState::Down));
    assert!(dead_everywhere(&world, 2, MemberState::Left));
    world.run(330 * SECOND);
    for viewer in world.live() {
        assert_eq!(world.nodes[viewer].membership.members().count(), 2);
    }
}
