//! Runs all fuzz targets on their committed corpus, and on variants of each input.

use std::fs;
use std::path::PathBuf;
use std::thread;

use crate::depth;
use crate::fuzz_targets;

fn corpus(target: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("fuzz/corpus")
        .join(target)
}

#[test]
fn every_input_and_its_variants_keep_the_promises() {
    thread::scope(|scope| {
        for (target, run) in fuzz_targets::TARGETS {
            let files = fs::read_dir(corpus(target));
            let files = files.unwrap_or_else(|error| panic!("{target}: {error}"));
            let mut inputs = 0;
            for file in files {
                let input = fs::read(file.unwrap().path()).unwrap();
                scope.spawn(move || {
                    run(&input);
                    variants(&input, *run);
                });
                inputs += 1;
            }
            assert!(inputs >= 5, "{target} has a corpus of {inputs} inputs");
        }
    });
}

/// Runs the target on each prefix of the input. At each byte (by default, at every seventh), also changes the
/// byte to values that often break encodings, removes it, and duplicates it.
fn variants(input: &[u8], run: fuzz_targets::Run) {
    const POSITIONS_MAX: usize = 600;
    for at in 0..input.len().min(POSITIONS_MAX) {
        run(&input[..at]);
        if at % depth(7, 1) != 0 {
            continue;
        }
        let mut changed = input.to_vec();
        for byte in [
            0,
            1,
            0x7f,
            0x80,
            250,
            251,
            252,
            253,
            254,
            255,
            input[at] ^ 1,
            input[at] ^ 0x80,
        ] {
            changed[at] = byte;
            run(&changed);
        }
        changed.remove(at);
        run(&changed);
        changed.insert(at, input[at]);
        changed.insert(at, input[at]);
        run(&changed);
    }
}
