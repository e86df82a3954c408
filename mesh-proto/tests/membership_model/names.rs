//! Restarts, and processes that share a name.

use mesh_proto::wire::MemberState;

use super::world::{SECOND, World};
use crate::depth;

#[test]
fn a_restart_replaces_the_earlier_start() {
    for loss in [0, 100] {
        for crash in [false, true] {
            let mut world = World::grown(1, 10);
            world.loss = loss;
            if crash {
                world.crash(4);
            } else {
                world.vanish(4);
            }
            world.run(SECOND);
            let new = world.start("p4", 2);
            world.connect(0, new);
            world.run_until(10 * SECOND, World::is_converged);
            world.deaths.clear();
            world.run(60 * SECOND);
            world.run_until(10 * SECOND, World::is_converged);
            assert_eq!(world.deaths, []);
        }
    }
}

#[test]
fn a_restart_without_its_epoch_exceeds_the_known_revision() {
    let mut world = World::grown(2, 10);
    world.drain(4, true);
    world.drain(4, false);
    world.run(5 * SECOND);
    world.crash(4);
    world.run(SECOND);
    // The state directory was lost, so it restarts with the same epoch and a lower revision.
    let new = world.start("p4", 1);
    world.connect(0, new);
    world.run_until(10 * SECOND, World::is_converged);
    assert!(world.nodes[new].membership.own().revision > 2);
    assert_eq!(world.nodes[new].superseded, None);
}

#[test]
fn a_restart_with_a_lower_epoch_replaces_the_start_that_has_ended() {
    for seed in 0..depth(2, 5) {
        let mut world = World::grown(seed, 10);
        let first = world.start("p4", 700);
        world.connect(0, first);
        world.run_until(10 * SECOND, World::is_converged);
        world.vanish(4);
        world.crash(first);
        // The clock is behind, and the state directory is lost.
        let second = world.start("p4", 2);
        world.connect(0, second);
        world.run_until(30 * SECOND, |world| {
            world.nodes[second].membership.own().epoch == 701 && world.is_converged()
        });
        world.deaths.clear();
        world.run(60 * SECOND);
        world.assert_converged();
        assert_eq!(world.deaths, []);
    }
}

#[test]
fn a_superseded_proxy_returns_when_the_later_one_has_ended() {
    for is_orderly in [false, true] {
        let mut world = World::grown(3, 10);
        let later = world.start("p4", 7);
        world.connect(0, later);
        world.run(60 * SECOND);
        assert_eq!(world.nodes[4].superseded, Some(7));
        if is_orderly {
            world.leave(later);
        } else {
            world.crash(later);
        }
        world.run_until(30 * SECOND, |world| {
            world.nodes[4].superseded.is_none() && world.is_converged()
        });
        assert_eq!(world.nodes[4].membership.own().epoch, 8);
    }
}

#[test]
fn the_earlier_start_of_a_name_is_silenced() {
    for seed in 0..depth(2, 5) {
        let mut world = World::grown(seed, 10);
        let new = world.start("p4", 7);
        world.connect(0, new);
        world.run_until(10 * SECOND, |world| {
            world.nodes[4].superseded == Some(7) && world.is_converged()
        });
        world.deaths.clear();
        let packets = world.packets;
        world.run(60 * SECOND);
        world.assert_converged();
        assert_eq!(world.deaths, []);
        // The two do not compete: the rate is that of ten members without changes.
        let rate = (world.packets - packets) / 600;
        assert!(rate <= 5, "{rate} packets a second each");
    }
}

#[test]
fn one_of_two_clones_is_silenced() {
    for seed in 0..depth(2, 10) {
        let mut world = World::grown(seed, 10);
        let new = world.start("p4", 1);
        world.connect(0, new);
        world.run(240 * SECOND);
        let silent = [4, new].map(|index| world.nodes[index].superseded.is_some());
        assert_eq!(silent.into_iter().filter(|silent| *silent).count(), 1);
        // The clones do not outbid each other forever.
        let renewals = world.nodes[4].renewals + world.nodes[new].renewals;
        assert!(renewals <= 300, "{renewals} renewals");
        world.run_until(15 * SECOND, World::is_converged);
    }
}

#[test]
fn a_later_start_that_vanished_is_declared_dead() {
    let mut world = World::grown(3, 3);
    let new = world.start("p2", 5);
    world.vanish(2);
    world.connect(0, new);
    world.run(2 * SECOND);
    world.vanish(new);
    world.run(15 * SECOND);
    assert_eq!(world.state_of(0, new), Some(MemberState::Down));
    assert_eq!(world.state_of(1, new), Some(MemberState::Down));
}
