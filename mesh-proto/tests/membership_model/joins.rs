//! Proxies that join.

use super::world::{Node, SECOND, World};

#[test]
fn proxies_find_each_other_through_a_common_peer() {
    for (count, seed) in [(2, 1), (3, 2), (10, 3), (50, 4)] {
        for loss in [0, 50] {
            let mut world = World::new(seed);
            world.loss = loss;
            world.grow(count);
            let took = world.run_until(10 * SECOND, World::is_converged);
            println!("{count} members at {loss}/1000 loss: {took:?}");
            assert!(world.deaths.is_empty(), "{:?}", world.deaths);
        }
    }
}

#[test]
fn gossip_alone_reaches_all_members() {
    // The nodes connect to no members: each is only connected to the first node and to two others.
    for seed in 0..3 {
        let mut world = World::new(seed);
        world.connects_to_members = false;
        world.loss = 50;
        world.grow(20);
        for index in 1..20 {
            world.connect(index, (index + 4) % 20);
        }
        world.run_until(5 * SECOND, |world| {
            let all = |node: &Node| node.membership.members().count() == 19;
            world.nodes.iter().all(all)
        });
    }
}

#[test]
fn a_new_member_is_soon_known_to_all() {
    let mut world = World::grown(5, 50);
    world.loss = 50;
    let new = world.start("new", 1);
    world.connect(17, new);
    let took = world.run_until(5 * SECOND, World::is_converged);
    println!("one new member of 50: {took:?}");
}
