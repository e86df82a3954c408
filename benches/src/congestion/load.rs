//! The loads of `congestion`, and the measurement of one subject on one link.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::ValueEnum;
use mesh_harness::sim::Profile;
use tokio::io::AsyncReadExt as _;
use tokio::time::{sleep, timeout};

use super::{Candidate, CongestionArgs};
use crate::link::health::{LinkHealth, LinkReading};
use crate::link::tun::TunLink;
use crate::loads::bulk::{Bulk, Direction};
use crate::loads::latency::{Requests, Schedule};
use crate::loads::open;
use crate::loads::over_link::between;
use crate::service::{Mode, Service};
use crate::subjects::Running;
use crate::subjects::relay::Relay;

/// A transfer is measured after this time, for the time of [`ALONE`].
const WARM_UP: Duration = Duration::from_secs(5);
const ALONE: Duration = Duration::from_secs(10);

/// The seconds between two small requests of a connection, so that none waits for its previous response.
const REQUEST_INTERVAL_SECONDS: u32 = 2;

/// Two downloads that share a link are measured for longer, because CUBIC's cycle can take many seconds.
const SHARED: Duration = Duration::from_secs(30);

/// The time without traffic before each of the downloads of [`PAUSE_BYTES`].
const PAUSE: Duration = Duration::from_secs(60);
const PAUSE_BYTES: [usize; 2] = [100_000, 2_000_000];

/// The timeout for each of these downloads.
const PATIENCE: Duration = Duration::from_secs(120);

/// A kind of load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Load {
    /// A download from the agent, beside small requests.
    Down,
    /// An upload to the agent, beside small requests.
    Up,
    /// A download and an upload through one tunnel, beside small requests.
    Both,
    /// Small requests without a transfer.
    Requests,
    /// 100 kB and 2 MB, each after a minute's pause.
    Pause,
    /// A download beside one with the kernel's CUBIC.
    Cubic,
    /// Two downloads, each through a tunnel of its own.
    Twin,
}

impl Load {
    /// The name in the report of this load on a link, such as "down radio".
    pub(crate) fn name_on(self, link: &str) -> String {
        format!("{self:?} {link}").to_lowercase()
    }

    pub(super) const fn heading(self) -> &'static str {
        match self {
            Self::Down => "down: Mbit/s, p50/p99 of small requests in ms, bytes sent for each",
            Self::Up => "up: Mbit/s, p50/p99 of small requests in ms, bytes sent for each",
            Self::Both => "both: Mbit/s down and up, p50 of small requests in ms",
            Self::Requests => "p50/p99 of small requests in ms, and their number",
            Self::Pause => "ms for 100 kB and 2 MB after a pause",
            Self::Cubic => "Mbit/s of the subject : of kernel CUBIC beside it",
            Self::Twin => "Mbit/s of each, beside the same",
        }
    }
}

/// The result of one load.
pub(super) struct Measurement {
    /// The cell of the table.
    pub(super) text: String,
    /// The metrics for the report.
    pub(super) values: Vec<(&'static str, f64)>,
    pub(super) health: LinkHealth,
}

/// Measures one load with a new link and a new tunnel.
pub(super) async fn measure(
    load: Load,
    profile: &Profile,
    candidate: &Candidate,
    service: &Service,
    args: &CongestionArgs,
) -> anyhow::Result<Measurement> {
    let link = TunLink::new(profile.first.clone(), candidate.kernel)?;
    let place = between(&link, service)?;
    let own = Running::start(&*candidate.subject, &place).await?;
    let (counters, pids) = (service.counters(), own.pids());
    let warm_up = async || {
        sleep(Profile::CHANGES_AFTER).await;
        link.set(profile.then.clone());
        sleep(WARM_UP - Profile::CHANGES_AFTER).await;
    };
    let streams = args.streams;
    let time_or = |default| args.seconds.map_or(default, Duration::from_secs);
    let schedule = Schedule {
        connections: args.requests * REQUEST_INTERVAL_SECONDS,
        interval: Duration::from_secs(REQUEST_INTERVAL_SECONDS.into()),
        time: time_or(ALONE),
    };
    let first_reading = LinkReading::new(&link, &pids)?;
    // This needs the tunnel's processes.
    let health = || anyhow::Ok(LinkReading::new(&link, &pids)?.since(&first_reading));
    match load {
        Load::Down | Load::Up => {
            let direction = if load == Load::Up {
                Direction::Up
            } else {
                Direction::Down
            };
            let requests = Requests::open(own.entry(), schedule).await?;
            let mut bulk = Bulk::start(own.entry(), direction, streams, counters).await?;
            warm_up().await;
            let before = link.counts().sent_bytes;
            // Late responses must not extend the time for which the rate is measured.
            let window = async {
                sleep(schedule.time).await;
                link.counts().sent_bytes - before
            };
            let ((moved, sent), latencies) =
                tokio::try_join!(bulk.during(&pids, window), requests.run())?;
            let health = health()?;
            drop(own);
            bulk.end().await;
            let [p50, p99] = [0.5, 0.99].map(|quantile| latencies.micros(quantile) / 1e3);
            let (rate, cost) = (moved.gbit_per_s() * 1e3, sent as f64 / moved.bytes as f64);
            Ok(Measurement {
                text: format!("{rate:.1}, {p50:.0}/{p99:.0}, {cost:.2}"),
                values: vec![
                    ("mbit_per_s", rate),
                    ("percent", rate * 100.0 / link_mbit_per_s(profile)),
                    ("p50_ms", p50),
                    ("p99_ms", p99),
                    ("sent_per_byte", cost),
                ],
                health,
            })
        }
        Load::Both => {
            let requests = Requests::open(own.entry(), schedule).await?;
            let mut down = Bulk::start(own.entry(), Direction::Down, streams, counters).await?;
            let mut up = Bulk::start(own.entry(), Direction::Up, streams, counters).await?;
            warm_up().await;
            let (down_moved, up_moved, latencies) = tokio::try_join!(
                down.during(&pids, sleep(schedule.time)),
                up.during(&pids, sleep(schedule.time)),
                requests.run(),
            )?;
            let health = health()?;
            drop(own);
            tokio::join!(down.end(), up.end());
            let rates = [down_moved.0, up_moved.0].map(|moved| moved.gbit_per_s() * 1e3);
            let p50 = latencies.micros(0.5) / 1e3;
            Ok(Measurement {
                text: format!("{:.1} : {:.1}, {p50:.0}", rates[0], rates[1]),
                values: vec![
                    ("down_mbit_per_s", rates[0]),
                    ("up_mbit_per_s", rates[1]),
                    ("p50_ms", p50),
                ],
                health,
            })
        }
        Load::Requests => {
            let requests = Requests::open(own.entry(), schedule).await?;
            link.set(profile.then.clone());
            let latencies = requests.run().await?;
            let [p50, p99] = [0.5, 0.99].map(|quantile| latencies.micros(quantile) / 1e3);
            let count = latencies.count();
            Ok(Measurement {
                text: format!("{p50:.0}/{p99:.0}, {count}"),
                values: vec![("p50_ms", p50), ("p99_ms", p99), ("requests", count as f64)],
                health: health()?,
            })
        }
        Load::Pause => {
            download(&own, PAUSE_BYTES[1]).await?;
            link.set(profile.then.clone());
            let mut times = Vec::new();
            for bytes in PAUSE_BYTES {
                sleep(PAUSE).await;
                times.push(download(&own, bytes).await?.as_secs_f64() * 1e3);
            }
            Ok(Measurement {
                text: format!("{:.0}, {:.0}", times[0], times[1]),
                values: vec![("small_ms", times[0]), ("large_ms", times[1])],
                health: health()?,
            })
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
                first.during(&pids, sleep(time_or(SHARED))),
                second.during(&pids, sleep(time_or(SHARED))),
            )?;
            let health = health()?;
            drop((own, other));
            tokio::join!(first.end(), second.end());
            let rates = [own_moved.0, other_moved.0].map(|moved| moved.gbit_per_s() * 1e3);
            Ok(Measurement {
                text: format!("{:.1} : {:.1}", rates[0], rates[1]),
                values: vec![("mbit_per_s", rates[0]), ("other_mbit_per_s", rates[1])],
                health,
            })
        }
    }
}

/// The rate of a link while it is measured.
pub(crate) fn link_mbit_per_s(profile: &Profile) -> f64 {
    let bandwidth = profile.then.bandwidth;
    bandwidth.map_or(f64::INFINITY, |limit| limit.bits_per_second as f64 / 1e6)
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
