//! `compare`: measures `node` and other tunnels with the same loads, in several rounds.

pub(crate) mod distance;
mod https;
pub(crate) mod interactive;
pub(crate) mod ordinary;
pub(crate) mod over;
mod peers;
pub(crate) mod phases;
pub(crate) mod times;
pub(crate) mod udp;

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};

use self::over::Over;
use self::peers::Peer;
use self::phases::Bench;
use self::times::Times;
use crate::loads::https::CASES;
use crate::machine::{Machine, until_signal};
use crate::report::{Report, chart};
use crate::service::Service;
use crate::subjects::Subject;
use crate::subjects::node::{self, Node};
use crate::subjects::relay::Relay;

/// The number of threads of the load generator, for bulk streams.
const WORKERS: usize = 2;

/// Options of `compare`.
#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// Runs only one short round.
    #[arg(long)]
    quick: bool,
    /// The maximum number of rounds. The time limit can end the run earlier. Without it, `distance` has one round,
    /// and `ordinary` three.
    #[arg(long, value_name = "N")]
    rounds: Option<usize>,
    /// Measures only these loads.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LOAD,…")]
    loads: Vec<Load>,
    /// Measures only these cases of the loads `distance`, `https` and `ordinary`.
    #[arg(long, value_delimiter = ',', value_name = "CASE,…", value_parser = case_names())]
    cases: Vec<String>,
    /// The path between the two processes of each subject, for the loads `bulk`, `latency`, `connections`, `stalled`
    /// and `https`.
    #[arg(long, value_enum, value_name = "PATH", default_value_t = Over::Loopback)]
    over: Over,
    /// The duration of each measurement of the loads `distance`, `https`, `ordinary` and `interactive`, without its
    /// warm-up.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: Option<u64>,
    /// The number of threads of each HTTPS front: shards of the proxy, workers of nginx. By default, the proxy has its
    /// own default, and nginx one worker for each core.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=64))]
    front_threads: Option<u8>,
    /// Measures only this subject, by its name in the tables, such as "node, WebSocket". Can be repeated.
    #[arg(long, value_name = "NAME")]
    subject: Vec<String>,
    /// Also measures another tunnel, given by its binary: rathole=PATH, frp=PATH/frps or frp-quic=PATH/frps; or another
    /// build of `node`: node=PATH, or node-LABEL=PATH for each of several. For `https`, haproxy=PATH adds HAProxy 3.
    #[arg(long, value_name = "NAME=PATH")]
    peer: Vec<Peer>,
    /// The number of idle agents at one proxy. The default is 1,000, or 100 with --quick.
    #[arg(long, value_name = "N")]
    agents: Option<usize>,
    /// A setting for both the proxy and the agent, as for --set of `node`.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Writes all values to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Draws the loads `distance`, `https` and `interactive` into this file, as SVG.
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
    /// Stays in the caller's network namespace, even as root.
    #[arg(long)]
    here: bool,
}

/// A kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Load {
    /// Streams that transfer as much as possible.
    Bulk,
    /// Small requests, alone and during a bulk transfer.
    Latency,
    /// New connections.
    Connections,
    /// Small requests, while other downloads are not read.
    Stalled,
    /// Idle streams.
    Streams,
    /// Idle agents.
    Agents,
    /// A link with delay and packet loss.
    Link,
    /// Downloads and uploads over long, fast links. Needs root.
    Distance,
    /// HTTPS requests through a site. Needs nginx and h2load.
    Https,
    /// The CPU time of HTTPS downloads over 20 ms, at 100 and 400 Mbit/s. Needs root and nginx.
    Ordinary,
    /// One download beside 25 small requests a second.
    Interactive,
    /// UDP: packets per second, round trips over a link with packet loss, and idle flows.
    Udp,
}

fn case_names() -> PossibleValuesParser {
    let distance = distance::CASES.iter().map(|case| case.name);
    let https = CASES.iter().map(|case| case.name);
    let ordinary = ordinary::CASES.iter().map(|case| case.name);
    PossibleValuesParser::new(distance.chain(https).chain(ordinary))
}

impl CompareArgs {
    fn wants_subject(&self, name: &str) -> bool {
        self.subject.is_empty() || self.subject.iter().any(|wanted| wanted == name)
    }

    fn wants(&self, load: Load) -> bool {
        self.loads.is_empty() || self.loads.contains(&load)
    }

    fn wants_case(&self, name: &str) -> bool {
        self.cases.is_empty() || self.cases.iter().any(|wanted| wanted == name)
    }

    /// Whether to measure a load that has requirements. If they are not met, a load that was selected by name is an
    /// error, and another is skipped with a note.
    fn admits(
        &self,
        load: Load,
        requirements: anyhow::Result<()>,
        report: &mut Report,
    ) -> anyhow::Result<bool> {
        match requirements {
            _ if !self.wants(load) => Ok(false),
            Ok(()) => Ok(true),
            Err(error) if self.loads.is_empty() => {
                report.failed(&error);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// The other builds of `node`, over a WebSocket with and without TLS. Only `--subject` selects them.
    fn websocket_peers(&self, settings: &[String]) -> impl Iterator<Item = Node> {
        let builds = self.peer.iter().filter_map(|peer| peer.node(&self.set));
        builds
            .flat_map(|build| {
                [Node::websocket(settings), Node::plain_websocket(settings)]
                    .map(|node| node.with_build_of(&build))
            })
            .filter(|node| self.subject.iter().any(|wanted| wanted == node.name()))
    }

    /// The selected ones of `node` with packets of 1500 bytes, and of the peers.
    fn tunnels(&self) -> Vec<Box<dyn Subject>> {
        let mut subjects: Vec<Box<dyn Subject>> = vec![Box::new(Node::mtu_1500(&self.set))];
        subjects.extend(self.peer.iter().filter_map(|peer| peer.subject(&self.set)));
        subjects.retain(|subject| self.wants_subject(subject.name()));
        subjects
    }
}

/// Runs all measurements, and prints the tables.
pub(crate) fn run(args: &CompareArgs) -> anyhow::Result<()> {
    node::build()?;
    // Call this before starting any thread, because existing threads would stay outside the namespace.
    let machine = Machine::prepare(!args.here)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        .enable_all()
        .build()?;
    let outcome = runtime.block_on(until_signal(measure(args, machine)));
    runtime.shutdown_background();
    let report = outcome?;
    if let Some(file) = &args.json {
        fs::write(file, report.json()?).with_context(|| file.display().to_string())?;
    }
    println!("{}", report.markdown());
    if let Some(file) = &args.chart {
        chart::write(&chart::Saved::parse(&report.json()?)?, file)?;
    }
    Ok(())
}

async fn measure(args: &CompareArgs, machine: Machine) -> anyhow::Result<Report> {
    let started = Instant::now();
    let mut times = Times::new(args.quick);
    if let Some(time) = args.seconds.map(Duration::from_secs) {
        (times.distance, times.https, times.interactive) = (time, time, time);
        times.ordinary = time;
    }
    let baseline = Relay::Plain.name().to_owned();
    let service = Service::start(tokio::runtime::Handle::current())?;
    let mut subjects: Vec<Box<dyn Subject>> = vec![
        Box::new(Relay::Plain),
        Box::new(Relay::Tls),
        Box::new(Relay::Quic),
        Box::new(Node::mtu_1500(&args.set)),
        Box::new(Node::new(&args.set)),
        Box::new(Node::websocket(&args.set)),
        Box::new(Node::plain_websocket(&args.set)),
    ];
    subjects.extend(args.peer.iter().filter_map(|peer| peer.subject(&args.set)));
    subjects.extend(
        args.websocket_peers(&args.set)
            .map(|node| Box::new(node) as Box<dyn Subject>),
    );
    subjects.retain(|subject| args.wants_subject(subject.name()));
    let mut bench = Bench {
        report: Report::new(machine, &baseline, args.quick, &args.set),
        service,
        times,
    };

    let has_distance = args.admits(Load::Distance, distance::requirements(), &mut bench.report)?;
    let has_https = args.admits(Load::Https, https::requirements(), &mut bench.report)?;
    let has_ordinary = args.admits(Load::Ordinary, ordinary::requirements(), &mut bench.report)?;

    let path = args.over.open()?;
    if let Some(over) = args
        .over
        .to_possible_value()
        .filter(|_| args.over != Over::Loopback)
    {
        bench
            .report
            .note(format!("Measured with --over {}.", over.get_name()));
    }
    bench.rounds(args, &subjects, &path).await?;
    if has_https {
        bench.https(args, &path).await;
    }
    // Some of the other loads create links of their own.
    drop(path);

    if has_ordinary {
        bench.ordinary(args).await?;
    }
    if args.wants(Load::Interactive) {
        bench.interactive(args).await?;
    }
    if has_distance {
        bench.distance(args).await;
    }
    if args.wants(Load::Streams) {
        bench.idle_streams(args).await?;
    }
    if args.wants(Load::Agents) {
        bench.idle_agents(args).await?;
    }
    if args.wants(Load::Link) {
        bench.link(args).await?;
    }
    if args.wants(Load::Udp) {
        bench.udp(args).await?;
    }
    for name in &args.subject {
        if !bench.report.subjects(|_| true).contains(&name.as_str()) {
            bench.report.note(format!(
                "--subject {name:?} was not measured: write a name from the tables of these loads."
            ));
        }
    }
    bench.report.seconds = started.elapsed().as_secs_f64();
    Ok(bench.report)
}
