//! Benchmarks of complete tunnels, with real processes, sockets and time.
//!
//! ```sh
//! cargo run --release -p mesh-benches -- compare            # about 25 minutes
//! cargo run --release -p mesh-benches -- compare --quick    # about five
//! cargo run --release -p mesh-benches -- cpu_when_idle
//! cargo run --release -p mesh-benches -- scale
//! cargo run --release -p mesh-benches -- scrape
//! cargo run --release -p mesh-benches -- flood
//! cargo run --release -p mesh-benches -- resume
//! cargo run --release -p mesh-benches -- failover
//! cargo run --release -p mesh-benches -- fleet
//! ```
//!
//! `benches/README.md` describes the method, and `docs/reference/performance.md` has the results.
//!
//! | module | contents |
//! |---|---|
//! | [`compare`] | `node` and other tunnels with the same loads, in rounds |
//! | [`congestion`] | congestion controllers on several kinds of links |
//! | [`subjects`] | the measured tunnels: our own relays, `node`, and others; fronts for HTTPS |
//! | [`service`] | the service behind the tunnels |
//! | [`loads`] | the loads for a subject |
//! | [`link`] | a link with delay, limited rate, a queue and packet loss |
//! | [`report`] | medians and ratios, as JSON, as Markdown and as a chart |
//! | [`machine`] | the machine, its limits, and a private network namespace |
//! | [`process`] | child processes and their resource usage |
//! | [`cpu_when_idle`] | the CPU time of an idle agent |
//! | [`scale`] | the cost of one more agent, stream, proxy or route |
//! | [`scrape`] | the effect of scrapes by Prometheus on requests, with many agents |
//! | [`flood`] | the effect of overload by other clients on requests |
//! | [`resume`] | the cost of resumption for streams of `mesh forward` |
//! | [`failover`] | waits and failures after a host or a path has failed silently |
//! | [`fleet`] | the cost of many agents, and what visitors notice when their proxies fail or restart |
//! | [`dialer`] | a program's dialer against a port of the binary |
//! | [`stdio`] | the CPU time of ssh's downloads through `mesh forward --stdio` |
//! | [`session`] | the start, the names, the idle time and the volumes of a developer's session |
//! | [`access`] | the cost of `mesh access` with many sites |
//! | [`beside`] | the comparison of requests with and without another load |
//!
//! `cargo bench -p mesh-benches` runs the benchmarks of single functions:
//!
//! | bench | contents |
//! |---|---|
//! | `forward` | the forwarding loop between sockets, messages of 64 B to 1 MiB on 1 to 64 streams |
//! | `codec` | frames of a stream and of the control stream, encoded and decoded |
//! | `pool` | a step of the agent's pool, with 3 to 10,000 known proxies |
//! | `routes` | routes: lookups, deltas, snapshots, with 10 to 100,000 agents at 10 proxies |
//! | `tracker` | the lease tracker, with 10 to 100,000 proxies |

#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    reason = "measures real processes in real time, and prints the results"
)]

mod access;
mod beside;
mod compare;
mod congestion;
mod cpu_when_idle;
mod dialer;
mod failover;
mod fleet;
mod flood;
mod link;
mod loads;
mod machine;
mod process;
mod report;
mod resume;
mod scale;
mod scrape;
mod service;
mod session;
mod stdio;
mod subjects;

// Keeps cargo from reporting the dependency as unused. The benchmarks of single functions need it.
use criterion as _;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand};

/// Benchmarks tunnels.
#[derive(Debug, Parser)]
#[command(name = "mesh-benches")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// The `mesh` binary to measure. The default is the one in the directory of this program.
    #[arg(long, global = true, value_name = "PATH")]
    binary: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Compares `node` with a plain relay, a TLS relay, a QUIC relay and other tunnels.
    Compare(compare::CompareArgs),
    /// Draws the chart from the JSON of one or more runs.
    Chart {
        /// The files that `compare --json` and `congestion --json` have written. If several have the same measurement,
        /// the first is used.
        #[arg(required = true)]
        json: Vec<PathBuf>,
        /// The SVG file to write.
        svg: PathBuf,
    },
    /// Compares congestion controllers on several kinds of links, alone and competing with each other. Needs root, and
    /// takes about five minutes for each link.
    Congestion(congestion::CongestionArgs),
    /// Measures the CPU time of an idle agent with three connections. Exits with 1 if it is more than 0.1 % of a core.
    #[command(name = "cpu_when_idle")]
    CpuWhenIdle {
        /// The duration of the measurement.
        #[arg(default_value_t = 60)]
        seconds: u64,
    },
    /// Measures the cost of one more agent, stream, proxy or route, for small and large numbers of them.
    Scale(scale::ScaleArgs),
    /// Measures the effect of scrapes on requests through a proxy with many agents. Exits with 1 if it exceeds the
    /// noise.
    Scrape(scrape::ScrapeArgs),
    /// Measures the effect of floods on requests: of incomplete handshakes, and of dials.
    Flood(flood::FloodArgs),
    /// Compares streams of `mesh forward` with and without resumption. Needs root, and takes less than three minutes.
    Resume,
    /// Measures waits and failures after a host or a path has failed silently. Needs root, nft and conntrack, and
    /// takes about 30 seconds for each case.
    Failover(failover::FailoverArgs),
    /// Measures what many agents cost three proxies, and what visitors notice when these fail or restart. Needs root,
    /// and takes about a quarter of an hour.
    Fleet(fleet::FleetArgs),
    /// Compares the library's `Dialer` with a port of the binary, on both kinds of tokio's runtime. Takes two minutes.
    Dialer,
    /// Compares a download by ssh through `mesh forward --stdio` with one through a forwarded port. Needs OpenSSH.
    Stdio,
    /// Measures a developer's session over an emulated link. Needs root, pasta, OpenSSH and sshfs, and takes about a
    /// minute.
    Session(session::SessionArgs),
    /// Measures how the cost of `mesh access` grows with the number of sites.
    Access,
    /// Runs the program that `dialer` measures.
    #[command(hide = true)]
    DiallingProgram(dialer::ProgramArgs),
    /// Runs one hop of a relay.
    #[command(hide = true)]
    Relay(subjects::relay::HopArgs),
    /// Runs many agents in one process.
    #[command(hide = true)]
    Agents(subjects::agents::AgentsArgs),
}

fn main() -> anyhow::Result<ExitCode> {
    let cli = Cli::parse();
    if let Some(binary) = &cli.binary {
        subjects::node::select(binary)?;
    }
    let within = match cli.command {
        Command::Chart { json, svg } => {
            report::chart::write(&report::chart::Saved::read(&json)?, &svg)?;
            true
        }
        Command::Compare(args) => {
            compare::run(&args)?;
            true
        }
        Command::Congestion(args) => {
            congestion::run(&args)?;
            true
        }
        Command::CpuWhenIdle { seconds } => cpu_when_idle::measure(Duration::from_secs(seconds))?,
        Command::Scale(args) => {
            scale::run(&args)?;
            true
        }
        Command::Scrape(args) => scrape::run(&args)?,
        Command::Flood(args) => {
            flood::run(&args)?;
            true
        }
        Command::Resume => {
            resume::run()?;
            true
        }
        Command::Failover(args) => {
            failover::run(&args)?;
            true
        }
        Command::Fleet(args) => {
            fleet::run(&args)?;
            true
        }
        Command::Dialer => {
            dialer::run()?;
            true
        }
        Command::Stdio => {
            stdio::run()?;
            true
        }
        Command::Session(args) => {
            session::run(&args)?;
            true
        }
        Command::Access => {
            access::run()?;
            true
        }
        Command::DiallingProgram(args) => {
            dialer::run_program(&args)?;
            true
        }
        Command::Relay(args) => {
            subjects::relay::serve(&args)?;
            true
        }
        Command::Agents(args) => {
            subjects::agents::serve(&args)?;
            true
        }
    };
    Ok(if within {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
