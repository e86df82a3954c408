//! `failover`: how long requests, streams and flows wait after a host or a path has failed silently.
//!
//! Everything runs on the loopback interface of a private network namespace, so several runs can use the same ports.

mod fleet;

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use http_body_util::Full;
use mesh_harness::{http, services};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, sleep_until, timeout_at};

use self::fleet::{FORWARD, Fleet, Targets};
use crate::machine::Machine;
use crate::service::Service;
use crate::subjects::cluster::ProxyAddresses;

/// The interval between two requests of a kind, and between two messages of a stream or a flow.
const PACE: Duration = Duration::from_millis(200);

/// The duration of the load before the fault, and after it.
const WARM_UP: Duration = Duration::from_secs(4);
const OBSERVATION: Duration = Duration::from_secs(24);

/// The time after the end of the load at which unanswered requests count as failed.
const DRAIN: Duration = Duration::from_secs(6);

/// A request is late if it starts at least this long after the fault.
const GRACE: Duration = Duration::from_secs(2);

/// The number of streams, and of flows at the ingress. With several, some are likely to use the path that fails.
const FLOWS: usize = 8;

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// The cases to measure, separated by commas. The default is all.
    #[arg(long, value_enum, value_delimiter = ',')]
    case: Vec<Case>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Case {
    /// The proxy of an agent with one connection dies.
    OneConnection,
    /// The busier proxy of an agent with two connections dies.
    TwoConnections,
    /// UDP becomes blocked for the agent.
    UdpBlocked,
    /// One of a site's two agents dies.
    Agent,
    /// A NAT changes the agent's port.
    NatPort,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Get,
    Post,
    Tcp,
}

#[derive(Debug)]
struct RequestOutcome {
    kind: RequestKind,
    began: Instant,
    wait: Duration,
    failed: bool,
}

/// Measures the selected cases, and prints the table.
pub(crate) fn run(args: &FailoverArgs) -> anyhow::Result<()> {
    Machine::measure(|machine| async move {
        // The firewall rules must never apply to the host.
        ensure!(
            machine.namespace,
            "this measurement needs a network namespace: run it as root"
        );
        let service = Service::start(tokio::runtime::Handle::current())?;
        let web = mesh_harness::web::start().await?;
        let echo = services::Service::echo().await?;
        let targets = Targets {
            http: web.addr,
            tcp: echo.addr,
            udp: service.listen_udp(Ipv4Addr::LOCALHOST.into())?,
        };
        let mut table = Table::new();
        table.load_style(presets::ASCII_MARKDOWN);
        table.set_header([
            "",
            "GET wait, s",
            "late wait, s",
            "late failures",
            "early failures",
            "stream pause, s",
            "flow pause, s",
        ]);
        for case in Case::value_variants() {
            if args.case.is_empty() || args.case.contains(case) {
                let value = case.to_possible_value().context("the case has no name")?;
                let name = value.get_name().to_owned();
                let cells = measure(*case, &targets).await.context(name.clone())?;
                eprintln!("  {name}: {}", cells.join(", "));
                table.add_row(std::iter::once(name).chain(cells));
            }
        }
        println!("{table}\n");
        println!("Times are maxima. Late requests start {GRACE:?} or more after the fault.");
        println!("Pauses include the {PACE:?} between messages; `>` means no recovery.");
        Ok(())
    })
}

async fn measure(case: Case, targets: &Targets) -> anyhow::Result<[String; 6]> {
    let fleet = Fleet::start(case, targets).await?;
    let entry = fleet.entry;
    let end = Instant::now() + WARM_UP + OBSERVATION;
    let (mut streams, mut flows) = (JoinSet::new(), JoinSet::new());
    for _ in 0..FLOWS {
        flows.spawn(flow_echoes(entry.udp, end));
    }
    // `mesh forward` names one agent, so its streams and flows cannot outlive that agent.
    if case != Case::Agent {
        flows.spawn(flow_echoes(FORWARD, end));
        for _ in 0..FLOWS {
            streams.spawn(stream_echoes(end));
        }
    }
    let mut requests = JoinSet::new();
    let mut at = Instant::now();
    while at < end {
        for kind in [RequestKind::Get, RequestKind::Post, RequestKind::Tcp] {
            requests.spawn(request(kind, entry, at, end + DRAIN));
        }
        at += PACE;
    }
    sleep(WARM_UP).await;
    let fault = Instant::now();
    fleet.inject_fault(case).await?;

    let outcomes = requests.join_all().await;
    let failures = outcomes.iter().filter(|it| it.failed);
    ensure!(
        failures.clone().all(|it| it.began + it.wait >= fault),
        "requests failed before the fault"
    );
    let is_late = |it: &&RequestOutcome| it.began >= fault + GRACE;
    let late_failures = failures.clone().filter(is_late).count();
    Ok([
        longest_wait(outcomes.iter().filter(|it| it.kind == RequestKind::Get)),
        longest_wait(outcomes.iter().filter(is_late)),
        late_failures.to_string(),
        (failures.count() - late_failures).to_string(),
        longest_pause(streams.join_all().await, fault, end).context("streams")?,
        longest_pause(flows.join_all().await, fault, end).context("flows")?,
    ])
}

/// Sends a request on a new connection at the time `at`.
async fn request(
    kind: RequestKind,
    entry: ProxyAddresses,
    at: Instant,
    deadline: Instant,
) -> RequestOutcome {
    sleep_until(at).await;
    let began = Instant::now();
    let result = timeout_at(deadline, exchange(kind, entry)).await;
    RequestOutcome {
        kind,
        began,
        wait: began.elapsed(),
        failed: !matches!(result, Ok(Ok(()))),
    }
}

async fn exchange(kind: RequestKind, entry: ProxyAddresses) -> anyhow::Result<()> {
    let answer = match kind {
        RequestKind::Tcp => return services::echoes(entry.tcp, b"x").await,
        RequestKind::Get => http::get(entry.http, "/").await?,
        RequestKind::Post => {
            let post = hyper::Request::post("/").body(Full::from("x"))?;
            http::Client::connect(entry.http).await?.ask(post).await?
        }
    };
    ensure!(answer.status == 200, "status {}", answer.status);
    Ok(())
}

/// Returns the arrival times of the echoes on a stream of `mesh forward`, until `end` or until the stream fails.
async fn stream_echoes(end: Instant) -> anyhow::Result<Vec<Instant>> {
    let mut stream = TcpStream::connect(FORWARD).await?;
    stream.set_nodelay(true)?;
    let (mut arrivals, mut ticks) = (Vec::new(), interval(PACE));
    while Instant::now() < end {
        let result = tokio::select! {
            _ = ticks.tick() => stream.write_u8(b'x').await,
            read = stream.read_u8() => read.map(|_| arrivals.push(Instant::now())),
        };
        if result.is_err() {
            break;
        }
    }
    Ok(arrivals)
}

/// Returns the arrival times of the echoes on a UDP flow, until `end`.
async fn flow_echoes(to: SocketAddr, end: Instant) -> anyhow::Result<Vec<Instant>> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let (mut arrivals, mut ticks, mut packet) = (Vec::new(), interval(PACE), [0; 1]);
    while Instant::now() < end {
        tokio::select! {
            _ = ticks.tick() => { socket.send_to(b"x", to).await?; }
            Ok(_) = socket.recv_from(&mut packet) => arrivals.push(Instant::now()),
        }
    }
    Ok(arrivals)
}

fn longest_wait<'a>(outcomes: impl Iterator<Item = &'a RequestOutcome>) -> String {
    let longest = outcomes.map(|it| it.wait).max().unwrap_or_default();
    format!("{:.1}", longest.as_secs_f64())
}

/// Formats the longest time between two echoes. If it lasted until `end`, it is only a lower bound.
fn longest_pause(
    series: Vec<anyhow::Result<Vec<Instant>>>,
    fault: Instant,
    end: Instant,
) -> anyhow::Result<String> {
    let mut pauses = Vec::new();
    for arrivals in series {
        let arrivals = arrivals?;
        ensure!(
            arrivals.first().is_some_and(|first| *first < fault),
            "no echo arrived before the fault"
        );
        pauses.extend(arrivals.windows(2).map(|pair| (pair[1] - pair[0], "")));
        pauses.extend(arrivals.last().map(|last| (end - *last, "> ")));
    }
    Ok(match pauses.into_iter().max() {
        Some((pause, prefix)) => format!("{prefix}{:.1}", pause.as_secs_f64()),
        None => "-".to_owned(),
    })
}
