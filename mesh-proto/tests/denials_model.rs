//! Compares the deny list with a naive model, in a cluster with partitions, lost files, rotations and a stolen proxy.

mod limits;
mod model;
mod rules;
mod world;

use crate::depth;
use world::World;

#[test]
fn lists_match_the_model_and_keep_their_denials() {
    for seed in 0..depth(12, 300) {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..250 {
            world.step();
        }
        world.settle();
    }
}
