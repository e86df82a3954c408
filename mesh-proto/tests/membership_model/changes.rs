//! Changed profiles: drains, addresses, routes, and proxies that leave.

use mesh_proto::wire::{MemberState, RoutesHead};

use super::world::{SECOND, World};
use crate::depth;

#[test]
fn a_draining_proxy_is_not_declared_dead() {
    for seed in 0..depth(4, 20) {
        let mut world = World::grown(seed, 10);
        // Half of the runs use gossip only. Packets from before and after a change arrive in any order.
        world.sends_changes = seed % 2 == 0;
        world.loss = 100;
        for round in 0..10 {
            world.drain(3, round % 2 == 0);
            let pause = world.below(4000);
            world.run(std::time::Duration::from_millis(pause));
        }
        world.drain(3, true);
        world.run_until(10 * SECOND, World::is_converged);
        assert_eq!(world.state_of(0, 3), Some(MemberState::Draining));
        assert_eq!(world.deaths, [], "seed {seed}");
    }
}

#[test]
fn all_proxies_change_at_once() {
    let mut world = World::grown(1, 50);
    world.loss = 50;
    for index in 0..50 {
        world.drain(index, true);
    }
    let took = world.run_until(10 * SECOND, World::is_converged);
    println!("50 drain at once: {took:?}");
    assert_eq!(world.deaths, []);
}

#[test]
fn a_draining_proxy_that_stops_is_listed_as_left() {
    let mut world = World::grown(2, 10);
    world.drain(3, true);
    world.run(5 * SECOND);
    world.vanish(3);
    world.run_until(15 * SECOND, World::is_converged);
    for viewer in world.live() {
        assert_eq!(world.state_of(viewer, 3), Some(MemberState::Left));
    }
}

#[test]
fn a_leaving_proxy_is_soon_listed_as_left() {
    for seed in 0..depth(2, 5) {
        let mut world = World::grown(seed, 20);
        world.loss = 50;
        world.leave(3);
        let took = world.run_until(3 * SECOND, World::is_converged);
        println!("listed as left after {took:?}");
        world.run(60 * SECOND);
        for viewer in world.live() {
            assert_eq!(world.state_of(viewer, 3), Some(MemberState::Left));
        }
        assert!(world.deaths.iter().all(|death| death.2 == 3));
    }
}

#[test]
fn a_changed_address_reaches_all_members() {
    let mut world = World::grown(3, 20);
    world.loss = 50;
    world.sends_changes = false;
    let now = world.now;
    let membership = &mut world.nodes[4].membership;
    membership
        .update_own(now, |own| own.addresses = vec!["192.0.2.1:7443".into()])
        .unwrap();
    world.pump(4);
    let took = world.run_until(10 * SECOND, World::is_converged);
    println!("a changed address, by gossip only: {took:?}");
}

fn heads_known(world: &World, index: usize, head: RoutesHead) -> bool {
    let name = &world.nodes[index].name;
    let live = world.live().into_iter().filter(|viewer| *viewer != index);
    live.map(|viewer| world.nodes[viewer].membership.head(name))
        .all(|known| known == Some(head))
}

#[test]
fn route_heads_reach_all_members() {
    for (count, loss) in [(3, 0), (10, 50), (50, 50), (10, 200)] {
        let mut world = World::grown(count as u64, count);
        world.loss = loss;
        let mut last = None;
        for sequence in 0..30 {
            for index in 0..count.min(5) {
                let head = RoutesHead {
                    epoch: 1,
                    sequence,
                    count: u32::try_from(sequence).unwrap(),
                };
                let now = world.now;
                world.nodes[index].membership.set_head(now, head);
                world.pump(index);
                last = Some(head);
            }
            world.run(SECOND / 4);
        }
        let took = world.run_until(60 * SECOND, |world| {
            (0..count.min(5)).all(|index| heads_known(world, index, last.unwrap()))
        });
        println!("heads among {count} at {loss}/1000: {took:?}");
        // They also reach a member that joins later.
        let new = world.start("new", 1);
        world.connect(1, new);
        world.run_until(60 * SECOND, |world| {
            (0..count.min(5)).all(|index| heads_known(world, index, last.unwrap()))
        });
    }
}
