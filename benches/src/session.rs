//! `session`: what a developer's session costs on a laptop that is far from its agent.

mod lab;

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::{Args, ValueEnum};

use self::lab::{FILES, Lab, NAMES, remote_name};
use crate::link::tun::TunLink;
use crate::machine::Machine;
use crate::process::{CpuMeter, descendants};
use crate::report::median;
use crate::report::ratios::Ratios;

/// The round trip of the link. It is long, so that CPU time adds little to a count of round trips.
const RTT_MS: u32 = 100;

/// A start is tried this often, and the quickest try counts.
const START_TRIES: usize = 3;

/// The time after which a new session is idle, and the measured time.
const SETTLE: Duration = Duration::from_secs(3);
const IDLE: Duration = Duration::from_secs(15);

const VOLUME_RTT_MS: u32 = 50;
const VOLUME_FILES: usize = 15_000;

/// `find` is stopped after this time, and the files that it has reached count.
const FIND_SECONDS_MAX: u32 = 10;

/// `find` is held up for this time, which does not count. A fast machine would otherwise finish while the listing of
/// the directory is still cached.
const FIND_PAUSE: Duration = Duration::from_secs(2);

/// Options of `session`.
#[derive(Debug, Args)]
pub(crate) struct SessionArgs {
    /// Measures only these loads.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "LOAD,…")]
    loads: Vec<Load>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Load {
    /// The round trips of `mesh session exec` without a running session, with no files and with 32.
    Start,
    /// The round trips of looking up a new name.
    Names,
    /// The CPU time of an idle session.
    Idle,
    /// `find` in a large directory of a volume. Needs sshfs.
    Volume,
}

/// Runs the measurements, and prints the table.
pub(crate) fn run(args: &SessionArgs) -> anyhow::Result<()> {
    ensure!(
        TunLink::is_possible(),
        "this measurement needs network namespaces and /dev/net/tun: run it as root"
    );
    let loads = match &*args.loads {
        [] => Load::value_variants(),
        selected => selected,
    };
    Machine::measure(|_| async {
        let mut ratios = Ratios::new();
        for load in loads {
            match load {
                Load::Start => start(&mut ratios).await?,
                Load::Names => names(&mut ratios).await?,
                Load::Idle => idle(&mut ratios).await?,
                Load::Volume => volume(&mut ratios).await?,
            }
        }
        println!("{ratios}");
        Ok(())
    })
}

async fn start(ratios: &mut Ratios) -> anyhow::Result<()> {
    let lab = Lab::start(RTT_MS).await?;
    let sshd = lab.sshd()?;
    let quickest = |script: &str| -> anyhow::Result<f64> {
        let mut quickest = Duration::MAX;
        for _ in 0..START_TRIES {
            quickest = quickest.min(lab.time(None, script)?.elapsed);
        }
        Ok(round_trips(quickest))
    };
    let ssh = quickest(&format!("{} {} true", sshd.command, sshd.host))?;
    let plain = quickest("mesh session exec a1/plain -- true")?;
    ratios.add("start, round trips", plain, "ssh", ssh);
    let last = lab.workload_file(FILES - 1);
    let with_files = quickest(&format!(
        "mesh session exec a1/files -- cat '{}'",
        last.display()
    ))?;
    ratios.add(
        &format!("start with {FILES} files, round trips"),
        with_files,
        "ssh",
        ssh,
    );
    Ok(())
}

async fn names(ratios: &mut Ratios) -> anyhow::Result<()> {
    let lab = Lab::start(RTT_MS).await?;
    let session = lab.session("plain").await?;
    let mut trips = Vec::new();
    for name in (0..NAMES).map(remote_name) {
        let timed = lab.time(Some(&session), &format!("getent ahosts {name}"))?;
        trips.push(round_trips(timed.elapsed));
    }
    let trips = median(trips).context("no names")?;
    ratios.add("a new name, round trips", trips, "one query", 1.0);
    Ok(())
}

async fn idle(ratios: &mut Ratios) -> anyhow::Result<()> {
    let lab = Lab::start(RTT_MS).await?;
    let session = lab.session("plain").await?;
    let forward = lab.forward().await?;
    tokio::time::sleep(SETTLE).await;
    let mut pids = descendants(session.id());
    pids.push(session.id());
    let session_meter = CpuMeter::start(&pids)?;
    let forward_meter = CpuMeter::start(&[forward.id()])?;
    tokio::time::sleep(IDLE).await;
    ratios.add(
        "an idle session, % of a core",
        session_meter.stop()?.cores * 100.0,
        "mesh forward",
        forward_meter.stop()?.cores * 100.0,
    );
    Ok(())
}

async fn volume(ratios: &mut Ratios) -> anyhow::Result<()> {
    let lab = Lab::start(VOLUME_RTT_MS).await?;
    for number in 0..VOLUME_FILES {
        fs::write(lab.volume().join(number.to_string()), "")?;
    }
    let session = lab.session("volume").await?;
    let sshd = lab.sshd()?;
    let sshfs = lab.sshfs(&sshd).await?;
    let ms_per_file = |session, directory: &str| -> anyhow::Result<f64> {
        // The sizes make `find` request the attributes of each file, and the paths fill the pipe early.
        let find = format!(
            "timeout {FIND_SECONDS_MAX} stdbuf -oL find '{directory}' -mindepth 1 -printf '%s %p\\n'"
        );
        let reader = format!(
            "read -r first; echo \"$first\"; sleep {}; cat",
            FIND_PAUSE.as_secs()
        );
        let timed = lab.time(
            session,
            &format!("set -o pipefail; {find} | {{ {reader}; }} || [ $? = 124 ]"),
        )?;
        let files = timed.output.lines().count();
        eprintln!("  find has reached {files} of {VOLUME_FILES} files in {directory}");
        ensure!(files > 0, "find has listed no file in {directory}");
        Ok(timed.elapsed.saturating_sub(FIND_PAUSE).as_secs_f64() * 1e3 / files as f64)
    };
    ratios.add(
        &format!("find in {VOLUME_FILES} files of a volume, ms per file"),
        ms_per_file(Some(&session), &lab.volume_mount())?,
        "sshfs",
        ms_per_file(None, &sshfs.directory)?,
    );
    Ok(())
}

fn round_trips(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3 / f64::from(RTT_MS)
}
