//! `resume`: compares streams of `mesh forward` with resumption and with `--resume 0`.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use comfy_table::{Table, presets};

use crate::compare::distance::FAR_DOWN;
use crate::link::tun::TunLink;
use crate::loads::bulk::{Bulk, Direction};
use crate::loads::idle;
use crate::loads::over_link::between;
use crate::machine::Machine;
use crate::report::median;
use crate::service::Service;
use crate::subjects::Place;
use crate::subjects::forward::Forward;

const ROUNDS: usize = 3;

/// The flags of `mesh forward` with and without resumption.
const VARIANTS: [&[&str]; 2] = [&[], &["--resume", "0"]];

/// The warm-up of a transfer, and the measured time after it.
const LOOPBACK_TIMES: [Duration; 2] = [Duration::from_millis(300), Duration::from_millis(1500)];
const FAR_TIMES: [Duration; 2] = [Duration::from_secs(4), Duration::from_secs(3)];

/// The number of idle streams. `mesh forward` accepts 1,024 by default.
const IDLE_STREAMS: usize = 1_000;

/// Each load, and the names of its values.
const LOADS: [(Load, &[&str]); 5] = [
    (Load::Loopback(Direction::Down), &["loopback down, Mbit/s"]),
    (Load::Loopback(Direction::Up), &["loopback up, Mbit/s"]),
    (Load::Far(Direction::Down), &["150 ms down, Mbit/s"]),
    (Load::Far(Direction::Up), &["150 ms up, Mbit/s"]),
    (
        Load::Idle,
        &[
            "idle stream at forward, KiB",
            "idle stream at the proxy, KiB",
            "idle stream at the agent, KiB",
        ],
    ),
];

#[derive(Debug, Clone, Copy)]
enum Load {
    Loopback(Direction),
    /// With a long link between the proxy and the agent.
    Far(Direction),
    Idle,
}

/// Runs all measurements, and prints the table.
pub(crate) fn run() -> anyhow::Result<()> {
    ensure!(
        TunLink::is_possible(),
        "this measurement needs network namespaces and /dev/net/tun: run it as root"
    );
    Machine::measure(|_| compare())
}

async fn compare() -> anyhow::Result<()> {
    let service = Service::start(tokio::runtime::Handle::current())?;
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    table.set_header(["", "default", "--resume 0", "ratio", "ratios of the rounds"]);
    for (load, names) in LOADS {
        let mut rounds = Vec::new();
        for round in 0..ROUNDS {
            let mut values = [Vec::new(), Vec::new()];
            // Alternate which of the two comes first.
            for variant in [round % 2, 1 - round % 2] {
                let flags = VARIANTS[variant];
                let measured = measure(load, flags, &service).await;
                values[variant] = measured.with_context(|| format!("{load:?} {flags:?}"))?;
                eprintln!("  {load:?} {flags:?}: {:.1?}", values[variant]);
            }
            rounds.push(values);
        }
        for (index, name) in names.iter().enumerate() {
            let pairs: Vec<[f64; 2]> = rounds
                .iter()
                .map(|[with, without]| [with[index], without[index]])
                .collect();
            table.add_row(row(name, &pairs));
        }
    }
    println!("{table}");
    Ok(())
}

/// Measures a load with new processes, so that it inherits no memory and no congestion window.
async fn measure(load: Load, flags: &[&str], service: &Service) -> anyhow::Result<Vec<f64>> {
    let loopback = Place::loopback(service.addr());
    match load {
        Load::Loopback(direction) => {
            let forward = Forward::start(&loopback, flags).await?;
            let rate = mbit_per_s(forward, direction, LOOPBACK_TIMES, service).await?;
            Ok(vec![rate])
        }
        Load::Far(direction) => {
            let link = TunLink::new(FAR_DOWN.link(), "cubic")?;
            let place = between(&link, service)?;
            let forward = Forward::start(&place, flags).await?;
            let rate = mbit_per_s(forward, direction, FAR_TIMES, service).await?;
            Ok(vec![rate])
        }
        Load::Idle => {
            let forward = Forward::start(&loopback, flags).await?;
            let bytes = idle::memory(forward.entry(), forward.pids(), IDLE_STREAMS).await?;
            Ok(bytes.iter().map(|bytes| bytes / 1024.0).collect())
        }
    }
}

async fn mbit_per_s(
    forward: Forward,
    direction: Direction,
    [warm_up, time]: [Duration; 2],
    service: &Service,
) -> anyhow::Result<f64> {
    let mut bulk = Bulk::start(forward.entry(), direction, 1, service.counters()).await?;
    tokio::time::sleep(warm_up).await;
    let pids = forward.pids();
    let (moved, ()) = bulk.during(&pids, tokio::time::sleep(time)).await?;
    // Without the tunnel, the stream ends at once instead of after its buffers have crossed the link.
    drop(forward);
    bulk.end().await;
    Ok(moved.gbit_per_s() * 1e3)
}

/// The medians of both variants and of their ratios. `pairs` has each round's values with and without resumption.
fn row(name: &str, pairs: &[[f64; 2]]) -> [String; 5] {
    let middle = |values: Vec<f64>| median(values).unwrap_or(f64::NAN);
    let of = |variant: usize| middle(pairs.iter().map(|pair| pair[variant]).collect());
    let ratios: Vec<f64> = pairs.iter().map(|[with, without]| with / without).collect();
    let each = format!("{ratios:.2?}");
    [
        name.to_owned(),
        format!("{:.1}", of(0)),
        format!("{:.1}", of(1)),
        format!("{:.2}", middle(ratios)),
        each,
    ]
}
