//! `scale`: the cost of one more agent, stream, proxy or route, for small and large numbers of them.
//!
//! ```sh
//! cargo run --release -p mesh-benches -- scale                      # a quarter of an hour
//! cargo run --release -p mesh-benches -- scale --curves routes,proxies
//! ```
//!
//! | curve | contents |
//! |---|---|
//! | `agents` | agents at one proxy, real processes: memory and CPU of each |
//! | `streams` | idle streams of one agent, real processes: memory and CPU of each |
//! | `shards` | threads of one proxy, real processes: rate, and CPU of the busiest one |
//! | `proxies` | proxies in one mesh, only gossip and in virtual time: packets, bytes and CPU of each |
//! | `routes` | rows of routes: bytes, memory and time of each |

mod agents;
mod proxies;
mod routes;
mod shards;
mod streams;

use std::fs;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use serde::Serialize;

use crate::machine::Machine;
use crate::report::ratios::shown;
use crate::service::Service;
use crate::subjects::node;

/// Options of `scale`.
#[derive(Debug, Args)]
pub(crate) struct ScaleArgs {
    /// Measures only these curves.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "CURVE,…")]
    curves: Vec<Curve>,
    /// The numbers of agents to measure.
    #[arg(long, value_delimiter = ',', default_values_t = [100, 1_000, 10_000], value_name = "N,…")]
    agents: Vec<usize>,
    /// The numbers of proxies to measure.
    #[arg(long, value_delimiter = ',', default_values_t = [3, 10, 50, 100, 200], value_name = "N,…")]
    proxies: Vec<usize>,
    /// Writes all values to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Curve {
    /// Agents at one proxy.
    Agents,
    /// Streams of one agent.
    Streams,
    /// Shards of one proxy.
    Shards,
    /// Proxies in one mesh.
    Proxies,
    /// Rows of routes.
    Routes,
}

/// The results, for JSON.
#[derive(Debug, Serialize)]
struct Curves {
    machine: Machine,
    curves: Vec<CurveData>,
}

/// The values of one curve. The first column is the size.
#[derive(Debug, Serialize)]
struct CurveData {
    title: &'static str,
    columns: Vec<&'static str>,
    rows: Vec<Vec<f64>>,
}

impl CurveData {
    fn new(title: &'static str, columns: &[&'static str]) -> Self {
        Self {
            title,
            columns: columns.to_vec(),
            rows: Vec::new(),
        }
    }

    fn markdown(&self) -> String {
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header(&self.columns);
        for row in &self.rows {
            let (size, values) = row.split_first().unwrap_or((&0.0, &[]));
            let values = values.iter().map(|value| shown(*value));
            table.add_row(std::iter::once(format!("{size:.0}")).chain(values));
        }
        format!("**{}**\n\n{table}\n", self.title)
    }
}

/// Runs all measurements, and prints the tables.
pub(crate) fn run(args: &ScaleArgs) -> anyhow::Result<()> {
    let wants = |curve| args.curves.is_empty() || args.curves.contains(&curve);
    let has_processes = [Curve::Agents, Curve::Streams, Curve::Shards]
        .into_iter()
        .any(wants);
    if has_processes {
        node::build()?;
    }
    // Call this before starting any thread, because existing threads would stay outside the namespace.
    let machine = Machine::prepare(true)?;
    let mut curves = Vec::new();
    let mut add = |curve: CurveData| {
        println!("{}", curve.markdown());
        curves.push(curve);
    };
    if wants(Curve::Routes) {
        add(routes::measure()?);
    }
    if wants(Curve::Proxies) {
        add(proxies::measure(&args.proxies)?);
    }
    if has_processes {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        runtime.block_on(async {
            if wants(Curve::Agents) {
                add(agents::measure(&args.agents).await?);
            }
            if wants(Curve::Streams) {
                let service = Service::start(tokio::runtime::Handle::current())?;
                add(streams::measure(&service, machine.descriptors).await?);
            }
            if wants(Curve::Shards) {
                let service = Service::start(tokio::runtime::Handle::current())?;
                add(shards::measure(&service).await?);
            }
            anyhow::Ok(())
        })?;
        runtime.shutdown_background();
    }
    if let Some(file) = &args.json {
        let text = serde_json::to_string_pretty(&Curves { machine, curves })?;
        fs::write(file, text).with_context(|| file.display().to_string())?;
    }
    Ok(())
}
