//! `congestion`: compares congestion controllers on the links that agents have: alone, after a pause, and competing.
//!
//! The kernel's TCP is measured with a plain relay over the same link.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use mesh_tests::sim::Profile;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

use crate::link::tun::TunLink;
use crate::loads::bulk::{Bulk, Direction};
use crate::loads::latency::{Requests, Schedule};
use crate::loads::open;
use crate::loads::over_link::between;
use crate::machine::Machine;
use crate::service::{Mode, Service};
use crate::subjects::node::Node;
use crate::subjects::relay::Relay;
use crate::subjects::{Running, Subject};

/// A transfer is measured after this time, for the time of [`REQUESTS`].
const WARM_UP: Duration = Duration::from_secs(5);

/// Five small requests a second, on so many connections that none waits for its previous response.
const REQUESTS: Schedule = Schedule {
    connections: 10,
    interval: Duration::from_secs(2),
    time: Duration::from_secs(10),
};

/// Two downloads that share a link are measured for longer, because CUBIC's cycle can take many seconds.
const SHARED: Duration = Duration::from_secs(30);

/// The time without traffic before each of the downloads of [`PAUSE_BYTES`].
const PAUSE: Duration = Duration::from_secs(60);
const PAUSE_BYTES: [usize; 2] = [100_000, 2_000_000];

/// The timeout for each of these downloads.
const PATIENCE: Duration = Duration::from_secs(120);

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
    /// Skips the loads with two competing downloads.
    #[arg(long)]
    alone: bool,
}

/// A kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Load {
    /// A download from the agent, beside small requests.
    Down,
    /// An upload to the agent, beside small requests.
    Up,
    /// 100 kB and 2 MB, each after a minute's pause.
    Pause,
    /// A download beside one with the kernel's CUBIC.
    Cubic,
    /// Two downloads, each through a tunnel of its own.
    Twin,
}

impl Load {
    const fn heading(self) -> &'static str {
        match self {
            Self::Down => "down: Mbit/s, p50/p99 of small requests in ms, bytes sent for each",
            Self::Up => "up: Mbit/s, p50/p99 of small requests in ms, bytes sent for each",
            Self::Pause => "ms for 100 kB and 2 MB after a pause",
            Self::Cubic => "Mbit/s of each, beside kernel CUBIC",
            Self::Twin => "Mbit/s of each, beside the same",
        }
    }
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
    Machine::measure(measure(args))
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
        candidate("kernel CUBIC", Box::new(Relay::Plain), "cubic"),
        candidate("kernel BBR", Box::new(Relay::Plain), "bbr"),
        candidate("node", Box::new(node.clone()), "cubic"),
        candidate("node, cubic", Box::new(node.congestion("cubic")), "cubic"),
    ];
    if let Some(binary) = &args.other {
        let other = Node::other(std::path::absolute(binary)?, &args.set);
        all.push(candidate("other node", Box::new(other), "cubic"));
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

async fn measure(args: &CongestionArgs) -> anyhow::Result<()> {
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
            for candidate in &candidates {
                let measured = cell(load, profile, candidate, &service, args.streams).await;
                let text = measured.unwrap_or_else(|error| {
                    eprintln!("  {error:#}");
                    "failed".into()
                });
                eprintln!(
                    "  {load:?} {:<12} {:<14} {text}",
                    profile.name, candidate.name
                );
                row.push(text);
            }
            table.add_row(row);
        }
        println!("{table}\n");
    }
    Ok(())
}

/// Measures one load with a new link and a new tunnel, and returns the text for the table.
async fn cell(
    load: Load,
    profile: &Profile,
    candidate: &Candidate,
    service: &Service,
    streams: usize,
) -> anyhow::Result<String> {
    let link = TunLink::new(profile.first.clone(), candidate.kernel)?;
    let place = between(&link, service)?;
    let own = Running::start(&*candidate.subject, &place).await?;
    let (counters, pids) = (service.counters(), own.pids());
    let warm_up = async || {
        sleep(Profile::CHANGES_AFTER).await;
        link.set(profile.then.clone());
        sleep(WARM_UP - Profile::CHANGES_AFTER).await;
    };
    match load {
        Load::Down | Load::Up => {
            let direction = if load == Load::Up {
                Direction::Up
            } else {
                Direction::Down
            };
            let requests = Requests::open(own.entry(), REQUESTS).await?;
            let mut bulk = Bulk::start(own.entry(), direction, streams, counters).await?;
            warm_up().await;
            let before = link.sent_bytes();
            // Late responses must not extend the time for which the rate is measured.
            let window = async {
                sleep(REQUESTS.time).await;
                link.sent_bytes() - before
            };
            let ((moved, sent), latencies) =
                tokio::try_join!(bulk.during(&pids, window), requests.run())?;
            drop(own);
            bulk.end().await;
            let [p50, p99] = [0.5, 0.99].map(|quantile| latencies.micros(quantile) / 1e3);
            let (rate, cost) = (moved.gbit_per_s() * 1e3, sent as f64 / moved.bytes as f64);
            Ok(format!("{rate:.1}, {p50:.0}/{p99:.0}, {cost:.2}"))
        }
        Load::Pause => {
            download(&own, PAUSE_BYTES[1]).await?;
            link.set(profile.then.clone());
            let mut times = Vec::new();
            for bytes in PAUSE_BYTES {
                sleep(PAUSE).await;
                times.push(download(&own, bytes).await?.as_millis().to_string());
            }
            Ok(times.join(", "))
        }
        Load::Cubic | Load::Twin => {
            let mut first = Bulk::start(own.entry(), Direction::Down, 1, counters).await?;
            warm_up().await;
            let other = if load == Load::Cubic {
                // A connection keeps the controller that it was opened with.
                link.set_congestion("cubic")?;
                Running::start(&Relay::Plain, &place).await?
            } else {
                Running::start(&*candidate.subject, &place).await?
            };
            let mut second = Bulk::start(other.entry(), Direction::Down, 1, counters).await?;
            sleep(WARM_UP).await;
            let (own_moved, other_moved) = tokio::try_join!(
                first.during(&pids, sleep(SHARED)),
                second.during(&pids, sleep(SHARED)),
            )?;
            drop((own, other));
            tokio::join!(first.end(), second.end());
            let rates = [own_moved.0, other_moved.0].map(|moved| moved.gbit_per_s() * 1e3);
            Ok(format!("{:.1} : {:.1}", rates[0], rates[1]))
        }
    }
}

/// Returns the time for the first `bytes` of a new download.
async fn download(tunnel: &Running, bytes: usize) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let mut socket = open(tunnel.entry(), Mode::Download).await?;
    socket.set_zero_linger()?;
    timeout(PATIENCE, socket.read_exact(&mut vec![0; bytes]))
        .await
        .context("a download has stalled")??;
    Ok(began.elapsed())
}
