//! `fleet`: what many agents cost three proxies, and what visitors notice when these proxies fail or restart.
//!
//! The proxies have the default settings, except that each agent connects to two of them. For each size of the fleet,
//! the benchmark measures the idle proxies, and then each [`Event`] under a steady load of requests.

mod deployment;
mod visitors;

use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use tokio::time::{Instant, sleep};

use self::deployment::Deployment;
use self::visitors::{Visitors, Visits};
use crate::machine::Machine;
use crate::process::{CpuMeter, cpu_of, own_bytes, peak_resident_bytes, resident_bytes};
use crate::subjects::cluster::PROXIES;

/// The time after which a fleet that has just connected is idle.
const SETTLE: Duration = Duration::from_secs(20);

/// How long the idle fleet is measured.
const IDLE: Duration = Duration::from_secs(30);

/// The duration of the load before an event, and after the fleet has recovered from it.
const MARGIN: Duration = Duration::from_secs(3);

/// How long the proxies are down in [`Event::Outage`].
const OUTAGE: Duration = Duration::from_secs(5);

/// The pause after each proxy of a rollout has become ready. It is that of the Helm chart.
const ROLLOUT_PAUSE: Duration = Duration::from_secs(15);

const MIB: f64 = (1 << 20) as f64;

#[derive(Debug, Args)]
pub(crate) struct FleetArgs {
    /// The numbers of agents to measure. Up to 1,000 agents are processes of the binary. More share a few processes.
    #[arg(long, value_delimiter = ',', default_values_t = [1_000, 10_000], value_name = "N,…")]
    agents: Vec<usize>,
    /// The events to measure, separated by commas. The default is all.
    #[arg(long, value_enum, value_delimiter = ',')]
    events: Vec<Event>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Event {
    /// All proxies are killed, and start again after 5 s.
    Outage,
    /// The proxies drain and restart, one after another.
    Rollout,
    /// One proxy fails silently.
    Failover,
}

/// The results for one size of the fleet: the name and the value of each row.
type Column = Vec<(String, String)>;

/// Measures each size, and prints the table.
pub(crate) fn run(args: &FleetArgs) -> anyhow::Result<()> {
    ensure!(!args.agents.contains(&0), "--agents must be at least 1");
    Machine::measure(|machine| async move {
        ensure!(
            machine.namespace,
            "this measurement needs a network namespace: run it as root"
        );
        let mut columns = Vec::new();
        for &count in &args.agents {
            let column = measure(count, args).await;
            columns.push(column.with_context(|| format!("{count} agents"))?);
        }
        println!("{}", table(&args.agents, &columns));
        Ok(())
    })
}

async fn measure(count: usize, args: &FleetArgs) -> anyhow::Result<Column> {
    let web = mesh_harness::web::start().await?;
    let mut deployment = Deployment::start(count, web.addr).await?;
    sleep(SETTLE).await;
    let mut column = measure_idle(&deployment).await?;
    eprintln!("{count} agents: {column:?}");

    // The order is fixed, because the proxy that fails in the last event does not return.
    for event in Event::value_variants() {
        if args.events.is_empty() || args.events.contains(event) {
            let rows = measure_event(*event, &mut deployment).await;
            let rows = rows.with_context(|| format!("{event:?}"))?;
            eprintln!("{count} agents: {rows:?}");
            column.extend(rows);
        }
    }
    Ok(column)
}

/// Measures the proxy with the most agents, and the agents if they are processes.
async fn measure_idle(deployment: &Deployment) -> anyhow::Result<Column> {
    let shares = deployment.shares().await?;
    let (fullest, connections) = shares
        .into_iter()
        .max_by_key(|(_, connections)| *connections)
        .context("no proxy runs")?;
    let agents = deployment.agent_processes();

    let proxy_meter = CpuMeter::start(&[fullest])?;
    let agent_meter = CpuMeter::start(&agents)?;
    sleep(IDLE).await;
    let proxy_percent = 100.0 * proxy_meter.stop()?.cores;
    let agents_percent = 100.0 * agent_meter.stop()?.cores;
    let proxy_mib = resident_bytes(fullest)? as f64 / MIB;

    let [agent_percent, agent_mib] = match agents.first() {
        Some(agent) => [
            format!("{:.3}", agents_percent / agents.len() as f64),
            format!("{:.1}", own_bytes(*agent)? as f64 / MIB),
        ],
        None => ["-".to_owned(), "-".to_owned()],
    };
    let rows = vec![
        ("agents at the fullest proxy", connections.to_string()),
        ("its memory, MiB", format!("{proxy_mib:.0}")),
        ("its CPU, % of a core", format!("{proxy_percent:.1}")),
        ("an agent's own memory, MiB", agent_mib),
        ("an agent's CPU, % of a core", agent_percent),
    ];
    Ok(named("Idle", rows))
}

/// Causes `event` under load, and waits until all agents have two connections again.
async fn measure_event(event: Event, deployment: &mut Deployment) -> anyhow::Result<Column> {
    let visitors = Visitors::start(deployment);
    sleep(MARGIN).await;

    let began = cause(event, deployment).await?;
    let reachable = match event {
        Event::Outage => Some(deployment.all_reachable().await?),
        Event::Rollout | Event::Failover => None,
    };
    let recovered = deployment.recover().await?;
    let proxies = deployment.proxy_processes();
    let cpu = cpu_of(&proxies)?;
    sleep(MARGIN).await;
    let visits = visitors.stop().await?;

    let mut rows = visit_rows(&visits, began);
    if let Some(reachable) = reachable {
        rows.push(("all connected once, s", seconds(reachable - began)));
    }
    rows.push(("all connected twice, s", seconds(recovered - began)));
    // Only after an outage does the whole life of the proxies belong to the event.
    if event == Event::Outage {
        let mut peak_bytes = 0;
        for proxy in proxies {
            peak_bytes = peak_bytes.max(peak_resident_bytes(proxy)?);
        }
        let peak_mib = peak_bytes as f64 / MIB;
        rows.push(("peak memory of a proxy, MiB", format!("{peak_mib:.0}")));
        rows.push(("CPU time of all proxies, s", seconds(cpu)));
    }
    Ok(named(&format!("{event:?}"), rows))
}

/// Causes `event`. Returns the time from which its figures count: for an outage its end, and otherwise its start.
async fn cause(event: Event, deployment: &mut Deployment) -> anyhow::Result<Instant> {
    let mut began = Instant::now();
    match event {
        Event::Outage => {
            deployment.kill_proxies();
            sleep(OUTAGE).await;
            began = Instant::now();
            deployment.start_proxies().await?;
        }
        Event::Rollout => {
            for index in 0..PROXIES {
                if index > 0 {
                    sleep(ROLLOUT_PAUSE).await;
                }
                deployment.drain(index).await?;
                deployment.start_proxies().await?;
            }
        }
        Event::Failover => deployment.suspend(0)?,
    }
    Ok(began)
}

fn visit_rows(visits: &Visits, began: Instant) -> Vec<(&'static str, String)> {
    let last_failure = visits.last_failure.map_or("-".to_owned(), |failure| {
        seconds(failure.saturating_duration_since(began))
    });
    vec![
        ("requests", visits.count.to_string()),
        ("failed requests", visits.failed.to_string()),
        ("start of the last failed one, s", last_failure),
        (
            "longest wait of the others, s",
            seconds(visits.longest_wait),
        ),
    ]
}

fn named(phase: &str, rows: Vec<(&str, String)>) -> Column {
    rows.into_iter()
        .map(|(name, value)| (format!("{phase}: {name}"), value))
        .collect()
}

fn seconds(time: Duration) -> String {
    format!("{:.1}", time.as_secs_f64())
}

/// Puts the columns side by side. All of them have the same rows.
fn table(sizes: &[usize], columns: &[Column]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::ASCII_MARKDOWN);
    let titles = sizes.iter().map(|count| format!("{count} agents"));
    table.set_header(std::iter::once(String::new()).chain(titles));
    for (row, (name, _)) in columns.iter().take(1).flatten().enumerate() {
        let values = columns.iter().map(|column| &column[row].1);
        table.add_row(std::iter::once(name).chain(values));
    }
    table
}
