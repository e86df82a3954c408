//! `congestion`: compares congestion controllers on the links that agents have: alone, after a pause, and competing.
//!
//! The kernel's TCP is measured with a plain relay over the same link.

pub(crate) mod load;

use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use clap::Args;
use clap::builder::PossibleValuesParser;
use comfy_table::{Table, presets};
use mesh_harness::sim::Profile;

use self::load::Load;
use crate::machine::Machine;
use crate::report::Report;
use crate::service::Service;
use crate::subjects::Subject;
use crate::subjects::node::Node;
use crate::subjects::relay::Relay;

/// The names of the subjects that the chart shows.
pub(crate) const KERNEL_CUBIC: &str = "kernel CUBIC";
pub(crate) const KERNEL_BBR: &str = "kernel BBR";
pub(crate) const NODE: &str = "node";

/// The name of the build of `--other`.
const OTHER: &str = "other node";

/// Options of `congestion`.
#[derive(Debug, Args)]
pub(crate) struct CongestionArgs {
    /// Measures only these links.
    #[arg(long, value_delimiter = ',', value_name = "LINK,…", value_parser = link_names())]
    link: Vec<String>,
    /// The loads to measure. `pause` takes two minutes for each link and subject.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "down,cubic")]
    loads: Vec<Load>,
    /// Measures only this subject, by its name in the tables, such as "node, cubic". Can be repeated.
    #[arg(long, value_name = "NAME")]
    subject: Vec<String>,
    /// Also measures another build of `node`, with its default controller.
    #[arg(long, value_name = "PATH")]
    other: Option<PathBuf>,
    /// A setting for both the proxy and the agent, as for --set of `node`.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// The number of transfers during the small requests.
    #[arg(long, value_name = "N", default_value_t = 1)]
    streams: usize,
    /// The number of small requests in a second. A 99th percentile needs a thousand or more in total.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=500))]
    requests: u32,
    /// The duration of each measurement, without its warm-up. The default is 10, or 30 for two competing downloads.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..=3600))]
    seconds: Option<u64>,
    /// Skips the loads with two competing downloads.
    #[arg(long)]
    alone: bool,
    /// Writes all values to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

fn link_names() -> PossibleValuesParser {
    PossibleValuesParser::new(Profile::all().into_iter().map(|profile| profile.name))
}

/// Runs all measurements, and prints the tables.
pub(crate) fn run(args: &CongestionArgs) -> anyhow::Result<()> {
    ensure!(
        Machine::is_root(),
        "this measurement needs TUN devices and network namespaces: run it as root"
    );
    Machine::measure(|machine| measure(args, machine))
}

/// A subject, its name in the tables, and the kernel's congestion controller while it runs.
struct Candidate {
    name: &'static str,
    subject: Box<dyn Subject>,
    kernel: &'static str,
}

fn candidates(args: &CongestionArgs) -> anyhow::Result<Vec<Candidate>> {
    let candidate = |name, subject, kernel| Candidate {
        name,
        subject,
        kernel,
    };
    let node = Node::mtu_1500(&args.set);
    let mut all = vec![
        candidate(KERNEL_CUBIC, Box::new(Relay::Plain), "cubic"),
        candidate(KERNEL_BBR, Box::new(Relay::Plain), "bbr"),
        candidate(NODE, Box::new(node.clone()), "cubic"),
        candidate("node, cubic", Box::new(node.congestion("cubic")), "cubic"),
    ];
    if let Some(binary) = &args.other {
        let other = Node::other(OTHER, std::path::absolute(binary)?, &args.set);
        all.push(candidate(OTHER, Box::new(other), "cubic"));
    }
    let names = Vec::from_iter(all.iter().map(|candidate| candidate.name));
    for name in &args.subject {
        let is_known = names.contains(&name.as_str());
        ensure!(is_known, "--subject {name:?}: write one of {names:?}");
    }
    all.retain(|candidate| is_selected(&args.subject, candidate.name));
    Ok(all)
}

fn is_selected(names: &[String], name: &str) -> bool {
    names.is_empty() || names.iter().any(|wanted| wanted == name)
}

async fn measure(args: &CongestionArgs, machine: Machine) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut report = Report::new(machine, KERNEL_BBR, false, &args.set);
    report.rounds = 1;
    let service = Service::start(tokio::runtime::Handle::current())?;
    let candidates = candidates(args)?;
    let mut profiles = Profile::all();
    profiles.retain(|profile| is_selected(&args.link, profile.name));
    for load in args.loads.iter().copied() {
        if args.alone && matches!(load, Load::Cubic | Load::Twin) {
            continue;
        }
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        let names = candidates.iter().map(|candidate| candidate.name);
        table.set_header(std::iter::once(load.heading()).chain(names));
        for profile in &profiles {
            let mut row = vec![profile.name.to_owned()];
            let name = load.name_on(profile.name);
            for candidate in &candidates {
                match load::measure(load, profile, candidate, &service, args).await {
                    Ok(mut measured) => {
                        measured.values.extend(measured.health.values());
                        report.add(0, candidate.name, &name, &measured.values);
                        let note = measured
                            .health
                            .disturbance(&format!("{}, {name}", candidate.name));
                        row.push(match note {
                            Some(note) => {
                                report.note(note);
                                format!("{} (disturbed)", measured.text)
                            }
                            None => measured.text,
                        });
                    }
                    Err(error) => {
                        report.abort(candidate.name, &name, error);
                        row.push("failed".into());
                    }
                }
                // A run can take an hour, so an interrupted one must keep its results.
                if let Some(file) = &args.json {
                    report.seconds = started.elapsed().as_secs_f64();
                    fs::write(file, report.json()?).with_context(|| file.display().to_string())?;
                }
            }
            table.add_row(row);
        }
        println!("{table}\n");
    }
    Ok(())
}
