//! `access`: how the cost of `mesh access` grows with the sites of a proxy.

use std::fmt::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::ensure;

use crate::machine::Machine;
use crate::process::{CpuMeter, cpu_of, output};
use crate::report::ratios::Ratios;
use crate::subjects::agents::Fleet;
use crate::subjects::fronts::site_name;
use crate::subjects::node::binary;

const FEW_SITES: usize = 400;
const MANY_SITES: usize = 2_000;

/// A proxy is idle when it has used less than this part of a core for that time.
const IDLE_CORES: f64 = 0.05;
const IDLE_TIME: Duration = Duration::from_millis(500);

/// The timeout for that.
const PATIENCE: Duration = Duration::from_secs(120);

/// The cost of one command, in milliseconds.
#[derive(Debug)]
struct Cost {
    proxy_cpu_ms: f64,
    elapsed_ms: f64,
}

/// Runs the measurement, and prints the table.
pub(crate) fn run() -> anyhow::Result<()> {
    Machine::measure(|_| async {
        let few = measure(FEW_SITES).await?;
        let many = measure(MANY_SITES).await?;
        let control = format!("{FEW_SITES} sites");
        let mut ratios = Ratios::new();
        let name = format!("{MANY_SITES} sites, CPU time of the proxy, ms");
        ratios.add(&name, many.proxy_cpu_ms, &control, few.proxy_cpu_ms);
        let name = format!("{MANY_SITES} sites, time of the command, ms");
        ratios.add(&name, many.elapsed_ms, &control, few.elapsed_ms);
        println!("{ratios}");
        Ok(())
    })
}

/// Starts a proxy whose sites each have a pattern of agents and a grant, and runs the command once.
async fn measure(sites: usize) -> anyhow::Result<Cost> {
    let admin = Fleet::free_port()?;
    let ingress = Fleet::free_port()?;
    let mut config =
        format!("[admin]\nlisten = '{admin}'\n[[ingress]]\nkind = 'sites'\nlisten = '{ingress}'\n");
    for number in 0..sites {
        writeln!(
            config,
            "[[site]]\nname = '{}'\nagent = 'a{number}-*'\ntarget = 'service:web'\n\
             [[grant]]\nwho = ['ingress:{ingress}']\nmay = ['dial']\nagents = ['a{number}-*']",
            site_name(number)
        )?;
    }
    let fleet = Fleet::start(&binary()?, &config).await?;
    let proxy = [fleet.proxy.id()];
    wait_until_idle(&proxy).await?;

    let before = cpu_of(&proxy)?;
    let began = Instant::now();
    let listing = output(Command::new(binary()?).args(["access", "--admin", &admin.to_string()]))?;
    let cost = Cost {
        elapsed_ms: began.elapsed().as_secs_f64() * 1e3,
        proxy_cpu_ms: cpu_of(&proxy)?.saturating_sub(before).as_secs_f64() * 1e3,
    };
    let last = site_name(sites - 1);
    ensure!(
        listing.contains(&last),
        "`mesh access` does not list {last}"
    );
    Ok(cost)
}

/// Waits for the work that a proxy does in the background after its start.
async fn wait_until_idle(pids: &[u32]) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        let meter = CpuMeter::start(pids)?;
        tokio::time::sleep(IDLE_TIME).await;
        if meter.stop()?.cores < IDLE_CORES {
            return Ok(());
        }
        ensure!(began.elapsed() < PATIENCE, "the proxy did not become idle");
    }
}
