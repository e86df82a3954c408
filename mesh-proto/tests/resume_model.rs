//! Both ends of a resumable stream, with programs behind their sockets, over paths that are cut at any byte.

mod world;

use self::world::{Outcome, Plan, Program, Side, World};
use crate::depth;

/// Each program receives exactly what the other has written, or a prefix of it and a reset.
fn check(world: &World, what: &str) {
    for side in Side::BOTH {
        let (own, other) = (world.program(side), world.program(side.other()));
        assert!(other.output.starts_with(&own.input), "{what}: {side:?}");
        if own.has_end_of_file {
            assert_eq!(own.input, other.output, "{what}: {side:?} saw an end");
        }
        if world.outcome(side) == Outcome::Complete {
            assert!(own.has_end_of_file, "{what}: {side:?}");
            assert!(other.has_end_of_file, "{what}: {side:?}");
        }
    }
}

fn assert_complete(world: &World, what: &str) {
    check(world, what);
    for side in Side::BOTH {
        assert_eq!(world.outcome(side), Outcome::Complete, "{what}: {side:?}");
    }
}

#[test]
fn a_stream_survives_a_cut_at_every_byte_and_another_while_it_resumes() {
    // With 0 bytes, one direction ends long before the other.
    for (up, down) in [(25, 25), (0, 50), (50, 0)] {
        let plan = || Plan::new(Program::writing(up), Program::writing(down));
        let whole = World::run(7, plan()).carried_bytes;
        let mut resumed = 0;
        for first in 0..whole {
            for second in (0..40).step_by(depth(3, 1)) {
                let cuts_after = vec![first, first + second];
                let what = format!("{up} up, {down} down, cuts after {cuts_after:?}");
                let world = World::run(
                    7,
                    Plan {
                        cuts_after,
                        ..plan()
                    },
                );
                assert_complete(&world, &what);
                resumed += usize::from(world.resumptions > 1);
            }
        }
        assert!(resumed > whole, "{resumed} runs resumed twice");
    }
}

#[test]
fn random_cuts_moves_and_delayed_requests_lose_nothing() {
    let (mut resumptions, mut stale) = (0, 0);
    for seed in 0..depth(3_000, 300_000) {
        let program = |salt: u64| Program {
            reads_last: (seed / 5) % 3 == salt,
            ..Program::writing([0, 1, 40, 300, 900][((seed / (1 + 6 * salt)) % 5) as usize])
        };
        let plan = Plan {
            faults: 25,
            ..Plan::new(program(0), program(1))
        };
        let world = World::run(seed, plan);
        assert_complete(&world, &format!("seed {seed}"));
        resumptions += world.resumptions;
        stale += world.stale_requests;
    }
    assert!(resumptions > 5_000 && stale > 50, "{resumptions}, {stale}");
}

#[test]
fn bytes_before_a_failure_arrive_and_then_a_reset() {
    for seed in 0..depth(2_000, 200_000) {
        let failing = Program {
            fails: true,
            ..Program::writing((seed % 200) as usize)
        };
        let other = Program {
            reads_last: seed % 4 < 2,
            ..Program::writing(500)
        };
        let (side, plan) = match seed % 2 {
            0 => (Side::Origin, Plan::new(failing, other)),
            _ => (Side::Agent, Plan::new(other, failing)),
        };
        let world = World::run(seed, Plan { faults: 10, ..plan });
        check(&world, &format!("seed {seed}"));
        let (failed, other) = (world.program(side), world.program(side.other()));
        assert_eq!(other.input, failed.output, "seed {seed}");
        assert!(!other.has_end_of_file, "seed {seed}");
        for side in Side::BOTH {
            assert_eq!(world.outcome(side), Outcome::Reset, "seed {seed}");
        }
    }
}

#[test]
fn a_stream_that_cannot_resume_never_looks_complete() {
    let plan = || Plan::new(Program::writing(60), Program::writing(60));
    let mut resets = 0;
    for seed in 0..depth(10, 300) {
        for cut in 0..World::run(seed, plan()).carried_bytes {
            let plan = Plan {
                cuts_after: vec![cut],
                has_other_paths: false,
                ..plan()
            };
            let world = World::run(seed, plan);
            check(&world, &format!("seed {seed}, cut after {cut}"));
            resets += usize::from(world.outcome(Side::Origin) == Outcome::Reset);
        }
    }
    assert!(resets > 1_000, "{resets}");
}
