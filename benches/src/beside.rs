//! Measures the latency of requests with and without another load, in turn, so that other activity of the machine
//! affects both.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{bail, ensure};
use comfy_table::{Table, presets};

use crate::loads::latency::{self, Latencies, Schedule};
use crate::process::Process;
use crate::service::Service;
use crate::subjects::agents::Fleet;
use crate::subjects::node::{AGENT_TLS, binary};

/// The timeout for connecting the serving agent.
const PATIENCE: Duration = Duration::from_secs(60);

/// The quantiles that the table shows.
const QUANTILES: [f64; 3] = [0.5, 0.99, 0.999];

/// A proxy with an ingress, whose agent forwards to a service.
pub(crate) struct Served {
    pub(crate) fleet: Fleet,
    entry: SocketAddr,
    _agent: Process,
    _service: Service,
}

impl Served {
    /// Starts all of them on the caller's runtime. `more` is added to the proxy's config.
    pub(crate) async fn start(more: &str) -> anyhow::Result<Self> {
        let service = Service::start(tokio::runtime::Handle::current())?;
        let entry = Fleet::free_port()?;
        let target = service.addr();
        let fleet = Fleet::start(&binary()?, &format!(
            "{more}[[ingress]]\nkind = \"tcp\"\nlisten = \"{entry}\"\nagent = \"a1\"\ntarget = \"{target}\"\n"
        ))
        .await?;
        Ok(Self {
            _agent: serving_agent(&fleet, target).await?,
            fleet,
            entry,
            _service: service,
        })
    }

    /// Measures `rounds` times with and without `other`, which runs on its own thread until its argument is `true`.
    pub(crate) async fn measure<F>(
        &self,
        rounds: usize,
        seconds: u64,
        other: F,
    ) -> anyhow::Result<Comparison>
    where
        F: Fn(&AtomicBool) -> anyhow::Result<()> + Clone + Send + 'static,
    {
        ensure!(rounds > 0, "no rounds");
        let schedule = Schedule {
            connections: 8,
            interval: Duration::from_millis(4),
            time: Duration::from_secs(seconds),
        };
        let mut measured = Comparison::default();
        for round in 0..rounds {
            eprintln!("round {} of {rounds}", round + 1);
            // Alternate which of the two comes first.
            for with_load in [round % 2 == 1, round % 2 == 0] {
                if with_load {
                    let latencies = self.beside(schedule, other.clone()).await?;
                    measured.with.push(latencies);
                } else {
                    let latencies = latency::run(self.entry, schedule).await?;
                    measured.without.push(latencies);
                }
            }
        }
        Ok(measured)
    }

    async fn beside<F>(&self, schedule: Schedule, other: F) -> anyhow::Result<Latencies>
    where
        F: Fn(&AtomicBool) -> anyhow::Result<()> + Send + 'static,
    {
        let is_over = Arc::new(AtomicBool::new(false));
        let thread = {
            let is_over = is_over.clone();
            thread::spawn(move || other(&is_over))
        };
        let latencies = latency::run(self.entry, schedule).await;
        is_over.store(true, Ordering::Relaxed);
        thread
            .join()
            .map_err(|_| anyhow::anyhow!("the other load panicked"))??;
        latencies
    }
}

/// Starts the agent that forwards the requests.
async fn serving_agent(fleet: &Fleet, target: SocketAddr) -> anyhow::Result<Process> {
    let proxy = fleet.quic();
    fs::write(
        fleet.dir().join("agent.toml"),
        format!(
            "role = \"agent\"\n{AGENT_TLS}[agent]\nproxies = [\"{proxy}\"]\nallow = [\"{target}\"]\n"
        ),
    )?;
    let mut command = Command::new(binary()?);
    command.args(["--config", "agent.toml"]);
    let mut agent = Process::start(command, fleet.dir(), "agent")?;
    agent.logged("connected to a proxy", PATIENCE).await?;
    Ok(agent)
}

/// The latencies of all rounds with and without the other load.
#[derive(Debug, Default)]
pub(crate) struct Comparison {
    without: Vec<Latencies>,
    with: Vec<Latencies>,
}

impl Comparison {
    /// Prints a table. Returns whether the difference is within the noise: whether the median round with `what` is not
    /// slower than the slowest one without.
    pub(crate) fn report(&self, what: &str) -> anyhow::Result<bool> {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header(["", "half are faster, µs", "99 %", "99.9 %"]);
        let mut within = true;
        let mut rows = [
            vec!["alone: fastest round".to_owned()],
            vec!["median round".to_owned()],
            vec!["slowest round".to_owned()],
            vec![format!("{what}: median round")],
        ];
        for quantile in QUANTILES {
            let (without, with) = (
                sorted(&self.without, quantile),
                sorted(&self.with, quantile),
            );
            let (Some(fastest), Some(slowest)) = (without.first(), without.last()) else {
                bail!("no rounds");
            };
            let median = with[with.len() / 2];
            within &= median <= *slowest;
            let values = [*fastest, without[without.len() / 2], *slowest, median];
            for (row, value) in rows.iter_mut().zip(values) {
                row.push(format!("{value:.0}"));
            }
        }
        for row in rows {
            table.add_row(row);
        }
        println!("{table}\n");
        Ok(within)
    }
}

/// Each round's latency at a quantile, in ascending order.
fn sorted(rounds: &[Latencies], quantile: f64) -> Vec<f64> {
    let mut micros: Vec<f64> = rounds.iter().map(|round| round.micros(quantile)).collect();
    micros.sort_by(f64::total_cmp);
    micros
}
