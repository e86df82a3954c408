//! The CPU time of HTTPS downloads that fill an ordinary link between the front and its target.
//!
//! On such a link, packets arrive one by one, so a front cannot rely on the batches that it receives on loopback.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use super::over::OpenPath;
use super::phases::Bench;
use super::{CompareArgs, distance};
use crate::link::health::LinkReading;
use crate::link::timer::Resolution;
use crate::link::tun::TunLink;
use crate::loads::https::steady::{Downloads, SMALL, small_requests};
use crate::subjects::fronts::RunningFront;
use crate::subjects::nginx;

pub(crate) const CASES: [Case; 4] = [
    Case::download("download-100", 100),
    Case::pages("pages-100", 100),
    Case::download("download-400", 400),
    Case::pages("pages-400", 400),
];

const RTT_MS: u32 = 20;

/// The most rounds without `--rounds`.
const ROUNDS: usize = 3;

/// The time in which the link's queue empties after the downloads were cut.
const PAUSE: Duration = Duration::from_millis(300);

/// A link, and the clients that fill it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    mbit_per_s: u32,
    clients: usize,
    body_kib: usize,
}

impl Case {
    const fn download(name: &'static str, mbit_per_s: u32) -> Self {
        Self {
            name,
            mbit_per_s,
            clients: 1,
            body_kib: 64 << 10,
        }
    }

    const fn pages(name: &'static str, mbit_per_s: u32) -> Self {
        Self {
            name,
            mbit_per_s,
            clients: 32,
            body_kib: 100,
        }
    }

    pub(crate) fn title(&self) -> String {
        let load = if self.is_download() {
            "One HTTPS download".to_owned()
        } else {
            format!("{} HTTPS clients with {} KiB", self.clients, self.body_kib)
        };
        format!("{load}, {RTT_MS} ms, {} Mbit/s", self.mbit_per_s)
    }

    fn is_download(&self) -> bool {
        self.clients == 1
    }

    fn open(&self) -> anyhow::Result<OpenPath> {
        let link = distance::link(RTT_MS, self.mbit_per_s);
        TunLink::with_resolution(link, "cubic", Resolution::Fine).map(OpenPath::Emulated)
    }
}

pub(super) fn requirements() -> anyhow::Result<()> {
    ensure!(
        TunLink::is_possible(),
        "the load `ordinary` needs network namespaces and /dev/net/tun: run it as root"
    );
    nginx::binary().map(drop)
}

impl Bench {
    pub(super) async fn ordinary(&mut self, args: &CompareArgs) -> anyhow::Result<()> {
        for case in CASES.iter().filter(|case| args.wants_case(case.name)) {
            self.ordinary_case(args, case).await?;
        }
        Ok(())
    }

    async fn ordinary_case(&mut self, args: &CompareArgs, case: &Case) -> anyhow::Result<()> {
        let path = case.open()?;
        let link = path.emulator().context("the path has no emulator")?;
        let fronts = args.fronts();
        let threads = args.front_threads.map(usize::from);
        let mut running = Vec::new();
        for front in &fronts {
            match RunningFront::start(front, &SMALL, threads, &path).await {
                Ok(started) => {
                    Downloads::prepare(&started, case.body_kib << 10)?;
                    running.push((front.name(), started));
                }
                Err(error) => self.report.abort(front.name(), case.name, error),
            }
        }
        for round in 0..args.rounds.unwrap_or(self.times.rounds.min(ROUNDS)) {
            running.retain(|(name, _)| !self.report.is_aborted(name, case.name));
            if running.is_empty() {
                break;
            }
            for (name, front) in &mut running {
                match self.fill(case, name, front, link).await {
                    Ok(values) => self.report.add(round, name, case.name, &values),
                    Err(error) => self.report.abort(name, case.name, front.explain(error)),
                }
                tokio::time::sleep(PAUSE).await;
            }
            running.rotate_left(1);
            self.report.rounds = self.report.rounds.max(round + 1);
        }
        Ok(())
    }

    /// Fills the link through one front. Small requests follow the measurement of CPU time, which they would change.
    async fn fill(
        &mut self,
        case: &Case,
        name: &str,
        front: &RunningFront,
        link: &TunLink,
    ) -> anyhow::Result<Vec<(&'static str, f64)>> {
        let time = self.times.ordinary;
        let mut latency = Vec::new();
        if case.is_download() {
            let alone = small_requests(front, time / 3).await?;
            latency.push(("alone_p50_ms", alone.micros(0.5) / 1e3));
        }
        let mut downloads = Downloads::start(front, case.clients).await?;
        tokio::time::sleep(self.times.link_warm_up).await;

        let before = LinkReading::new(link, &front.ends())?;
        let mut values = cost(front, link, &mut downloads, time).await?;
        let health = LinkReading::new(link, &front.ends())?.since(&before);
        if let Some(note) = health.disturbance(&format!("{name}, {}", case.name)) {
            self.report.note(note);
        }

        if case.is_download() {
            let beside = small_requests(front, time).await?;
            latency.push(("p50_ms", beside.micros(0.5) / 1e3));
            latency.push(("p90_ms", beside.micros(0.9) / 1e3));
            downloads.received()?;
        }
        values.extend(latency);
        values.extend(health.values());
        Ok(values)
    }
}

/// Measures the rate of the downloads, and their CPU time per GiB.
///
/// The kernel does a part of a receiver's work in the thread that hands it a packet, and more of it for TCP than for
/// UDP. Only the sum with the emulator's time is therefore fair between the two.
async fn cost(
    front: &RunningFront,
    link: &TunLink,
    downloads: &mut Downloads,
    time: Duration,
) -> anyhow::Result<Vec<(&'static str, f64)>> {
    let emulator_before = link.cpu().await?;
    let bytes_before = downloads.received()?;
    let began = Instant::now();
    let [near, far] = front.cpu_during(time).await?;
    let bytes = downloads.received()? - bytes_before;
    let elapsed = began.elapsed();
    let emulator_cores = (link.cpu().await? - emulator_before).div_duration_f64(elapsed);
    ensure!(bytes > 0, "no byte arrived");

    let bytes_per_s = bytes as f64 / elapsed.as_secs_f64();
    let per_gib = |cores: f64| cores * f64::from(1 << 30) / bytes_per_s;
    let cores = near.cores + far.cores;
    Ok(vec![
        ("mbit_per_s", bytes_per_s * 8e-6),
        ("near_s_per_gib", per_gib(near.cores)),
        ("far_s_per_gib", per_gib(far.cores)),
        ("cpu_s_per_gib", per_gib(cores)),
        ("with_emulator_s_per_gib", per_gib(cores + emulator_cores)),
    ])
}
