//! Random operations. After the faults have ended, all views converge.

use std::time::Duration;

use proptest::prelude::*;

use super::world::{SECOND, World};
use crate::depth;

#[derive(Debug, Clone)]
enum Op {
    Loss(u64),
    Run(u64),
    Vanish(usize),
    Crash(usize),
    Leave(usize),
    Restart(usize),
    Clone(usize),
    Drain(usize, bool),
    Block(usize, usize),
    Split(u32),
    Close(usize, usize),
    Freeze(usize, u64),
    Heal,
    Notify(bool, bool),
}

fn op() -> impl Strategy<Value = Op> {
    let node = || 0..8usize;
    prop_oneof![
        1 => (0..300u64).prop_map(Op::Loss),
        8 => (0..20_000u64).prop_map(Op::Run),
        1 => node().prop_map(Op::Vanish),
        1 => node().prop_map(Op::Crash),
        1 => node().prop_map(Op::Leave),
        3 => node().prop_map(Op::Restart),
        1 => node().prop_map(Op::Clone),
        3 => (node(), any::<bool>()).prop_map(|(node, draining)| Op::Drain(node, draining)),
        3 => (node(), node()).prop_map(|(from, to)| Op::Block(from, to)),
        1 => any::<u32>().prop_map(Op::Split),
        2 => (node(), node()).prop_map(|(one, other)| Op::Close(one, other)),
        1 => (node(), 0..90_000u64).prop_map(|(node, ms)| Op::Freeze(node, ms)),
        1 => Just(Op::Heal),
        1 => any::<(bool, bool)>().prop_map(|(changes, deaths)| Op::Notify(changes, deaths)),
    ]
}

fn apply(world: &mut World, op: &Op) {
    // The last process that was started with a name.
    let last = |world: &World, node: usize| {
        let name = format!("p{node}").parse().unwrap();
        world.last(&name)
    };
    match *op {
        Op::Loss(loss) => world.loss = loss,
        Op::Run(ms) => world.run(Duration::from_millis(ms)),
        Op::Vanish(node) => world.vanish(last(world, node)),
        Op::Crash(node) => world.crash(last(world, node)),
        Op::Leave(node) => {
            let node = last(world, node);
            if world.nodes[node].alive && !world.is_frozen(node) {
                world.leave(node);
            }
        }
        Op::Restart(node) | Op::Clone(node) => {
            if matches!(op, Op::Restart(_)) {
                world.crash(last(world, node));
            }
            let name = format!("p{node}");
            let epoch = world.last_epoch(&name) + 1;
            let new = world.start(&name, epoch);
            world.connect(new, last(world, (node + 1) % 8));
        }
        Op::Drain(node, draining) => {
            let node = last(world, node);
            if world.nodes[node].alive && !world.is_frozen(node) {
                world.drain(node, draining);
            }
        }
        Op::Block(from, to) => {
            let (from, to) = (last(world, from), last(world, to));
            world.block(from, to);
        }
        Op::Split(sides) => {
            let (left, right): (Vec<usize>, Vec<usize>) =
                (0..world.nodes.len()).partition(|node| sides >> (node % 32) & 1 == 0);
            world.split(&left, &right);
        }
        Op::Close(one, other) => {
            let (one, other) = (last(world, one), last(world, other));
            world.close(one, other);
        }
        Op::Freeze(node, ms) => {
            let node = last(world, node);
            world.freeze(node, Duration::from_millis(ms));
        }
        Op::Heal => world.heal(),
        Op::Notify(changes, deaths) => {
            (world.sends_changes, world.sends_deaths) = (changes, deaths);
        }
    }
}

/// Applies the operations, then ends all faults and connects each node to the previous one with another name, as to a
/// configured peer. A process of the same name is no peer, and would not introduce it to the mesh.
fn check(seed: u64, ops: &[Op]) {
    let mut world = World::new(seed);
    world.grow(8);
    world.run(5 * SECOND);
    for op in ops {
        apply(&mut world, op);
    }
    world.heal();
    world.loss = 0;
    (world.sends_changes, world.sends_deaths) = (true, true);
    for _ in 0..20 {
        let live = world.live();
        for (position, &node) in live.iter().enumerate() {
            let has_other_name = |peer: &&usize| world.nodes[**peer].name != world.nodes[node].name;
            let (before, after) = live.split_at(position);
            let Some(&peer) = before.iter().rev().chain(after).find(has_other_name) else {
                continue;
            };
            world.connect(peer, node);
            // Wait for the hellos, before another start of the same name replaces the connection.
            world.run(SECOND / 5);
        }
        world.run(5 * SECOND);
    }
    world.run_until(60 * SECOND, World::is_converged);
    world.deaths.clear();
    world.run(30 * SECOND);
    world.assert_converged();
    assert_eq!(world.deaths, []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(depth(12, 256)))]

    #[test]
    fn all_views_converge(
        seed in any::<u64>(),
        ops in proptest::collection::vec(op(), 1..40),
    ) {
        check(seed, &ops);
    }
}

/// The last two processes have the same name and epoch, and no proxy knows the address of the second.
#[test]
fn a_restart_that_meets_a_resumed_clone_converges() {
    use Op::{Block, Clone, Close, Crash, Drain, Freeze, Heal, Loss, Notify, Restart, Run, Split};
    check(
        8096,
        &[
            Block(3, 6),
            Restart(2),
            Restart(4),
            Heal,
            Drain(2, false),
            Clone(4),
            Run(19328),
            Freeze(6, 36337),
            Drain(0, true),
            Block(1, 0),
            Run(5170),
            Crash(4),
            Run(4096),
            Drain(3, false),
            Freeze(5, 74283),
            Run(15412),
            Run(7274),
            Freeze(7, 60579),
            Notify(true, true),
            Run(8624),
            Run(6932),
            Crash(7),
            Block(5, 2),
            Split(1424423845),
            Crash(2),
            Block(0, 6),
            Drain(7, false),
            Run(18443),
            Close(7, 6),
            Block(1, 7),
            Restart(4),
            Loss(76),
            Drain(4, true),
        ],
    );
}
