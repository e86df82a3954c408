//! The cost of forwarding: allocations and system calls per MiB, per dial and per idle minute, compared with
//! `tests/cost/baseline.toml`. These are counts and not times, so the result hardly depends on the machine and its load.
//!
//! ```sh
//! tests/cost/run             # print every number
//! tests/cost/run --accept    # accept the measured numbers as the baseline
//! ```
//!
//! | module | subject |
//! |---|---|
//! | [`baseline`] | the baseline file, and the comparison with it |
//! | [`load`] | the load on a tunnel |
//! | [`allocations`] | allocations of a proxy and an agent in this process |
//! | [`idle`] | allocations of idle fleets in virtual time |
//! | [`syscalls`] | system calls of the binary, under strace |
//! | [`traced`] | a program under strace |

mod allocations;
mod baseline;
mod idle;
mod load;
mod syscalls;
mod traced;

use mesh_harness::Result;
use parking_lot::Mutex;

use crate::cost::baseline::{Baseline, Measured};

const MIB: u64 = 1 << 20;

/// Bytes transferred in each direction while the cost is counted.
const BULK_BYTES: u64 = 64 * MIB;

/// Bytes transferred before, until the congestion windows have grown.
const WARM_UP_BYTES: u64 = 16 * MIB;

/// Connections opened one after the other while the cost is counted.
const DIALS: u32 = 200;

/// Connections opened before.
const WARM_UP_DIALS: u32 = 20;

/// Packets have this size from the first one on, as on most of the internet.
const MTU: u16 = 1452;

/// Measurements run one at a time, because a concurrent load changes how much work each wake-up finds.
static ALONE: Mutex<()> = Mutex::new(());

fn check(group: &str, measure: impl FnOnce(&mut Measured) -> Result) -> Result {
    let _alone = ALONE.lock();
    let mut measured = Measured::default();
    measure(&mut measured)?;
    Baseline::committed()?.check(group, &measured)
}

#[test]
fn allocations_are_as_few_as_before() -> Result {
    check("allocations", allocations::measure)
}

#[test]
fn idle_allocations_are_as_few_as_before() -> Result {
    check("idle_allocations", idle::measure)
}

#[test]
fn system_calls_are_as_few_as_before() -> Result {
    check("system_calls", syscalls::measure)
}
