//! Runs libFuzzer on the target that `MESH_FUZZ_TARGET` names. With `MESH_FUZZ_SEEDS`, it instead writes the seeds of
//! each target to a subdirectory of that directory, and prints the names of the targets.
#![no_main]

#[path = "../../../mesh-proto/fuzz/targets.rs"]
mod protocol_targets;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::OnceLock;
use std::{env, fs, io, process};

use mesh_proto::fuzzing::{FuzzTarget, inventory};
// Linking a crate registers its targets. The library of `node` does not link the command line.
use {mesh_cli as _, node as _};

use self::protocol_targets::{Run, TARGETS};

static SELECTED: OnceLock<Run> = OnceLock::new();

libfuzzer_sys::fuzz_target!(
    init: match select() {
        Ok(Some(run)) => SELECTED.get_or_init(|| run),
        Ok(None) => process::exit(0),
        Err(error) => {
            eprintln!("error: {error}");
            process::exit(2)
        }
    },
    |data: &[u8]| SELECTED.wait()(data)
);

/// Returns the target to run, or `None` after writing the seeds.
fn select() -> io::Result<Option<Run>> {
    // The seeds of `mesh-proto` are files, which `tests/fuzz/run` copies.
    let of_protocol = TARGETS.iter().map(|&(name, run)| FuzzTarget {
        name,
        seeds: Vec::new,
        run,
    });
    let mut targets = BTreeMap::new();
    for target in of_protocol.chain(inventory::iter::<FuzzTarget>.into_iter().copied()) {
        if targets.insert(target.name, target).is_some() {
            let why = format!("two targets have the name {}: rename one", target.name);
            return Err(io::Error::other(why));
        }
    }
    let Some(corpus) = env::var_os("MESH_FUZZ_SEEDS") else {
        let name = env::var("MESH_FUZZ_TARGET").unwrap_or_default();
        let unknown = || io::Error::other("MESH_FUZZ_TARGET names no target: use tests/fuzz/run");
        return Ok(Some(targets.get(name.as_str()).ok_or_else(unknown)?.run));
    };
    for (name, target) in targets {
        let directory = Path::new(&corpus).join(name);
        fs::create_dir_all(&directory)?;
        for (index, seed) in (target.seeds)().iter().enumerate() {
            fs::write(directory.join(format!("seed-{index}")), seed)?;
        }
        println!("{name}");
    }
    Ok(None)
}
