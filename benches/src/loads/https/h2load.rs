//! [h2load](https://nghttp2.org/documentation/h2load.1.html) as the load generator.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::{Case, Served};
use crate::process::{Process, find};
use crate::subjects::fronts::{PATH, RunningFront, site_name};

/// The warm-up, and its extension for the handshake of each client. If the warm-up ends before all clients have
/// connected, h2load reports too low a rate, or never exits.
const WARM_UP: Duration = Duration::from_millis(300);
const HANDSHAKE: Duration = Duration::from_millis(8);

/// CPU time is measured until this long before h2load's end, because its start is noticed late.
const MARGIN: Duration = Duration::from_millis(150);

const PATIENCE: Duration = Duration::from_secs(20);

pub(crate) fn binary() -> anyhow::Result<PathBuf> {
    find("h2load", "nghttp2-client")
}

pub(super) async fn run(
    front: &RunningFront,
    case: &Case,
    time: Duration,
) -> anyhow::Result<Served> {
    let warm_up = WARM_UP + HANDSHAKE * u32::try_from(case.clients)?;
    let mut command = Command::new(binary()?);
    command
        .arg(format!("--clients={}", case.clients))
        .arg(match case.streams {
            None => "--h1".to_owned(),
            Some(streams) => format!("--max-concurrent-streams={streams}"),
        })
        .arg(format!("--warm-up-time={}ms", warm_up.as_millis()))
        .arg(format!("--duration={}ms", time.as_millis()))
        .arg(format!("--connect-to={}", front.entry))
        .arg(format!("https://{}{PATH}", site_name(0)));
    let mut h2load = Process::start(command, front.dir(), "h2load")?;
    h2load
        .logged("Main benchmark duration is started", PATIENCE)
        .await?;
    // h2load does not count the clients that it loses during the warm-up.
    let sockets = sockets(h2load.id())?;
    ensure!(
        sockets >= case.clients,
        "only {sockets} of {} clients are connected",
        case.clients
    );
    let cpu = front.cpu_during(time.saturating_sub(MARGIN)).await?;
    h2load.logged("\nreq/s ", PATIENCE).await?;
    let per_s = parse(&h2load.log(), case)?;
    Ok(Served { per_s, cpu })
}

fn sockets(pid: u32) -> anyhow::Result<usize> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"))?;
    let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    Ok(targets
        .filter(|target| target.to_string_lossy().starts_with("socket:"))
        .count())
}

/// Returns the requests per second, if all requests have succeeded with the protocol of the case.
fn parse(output: &str, case: &Case) -> anyhow::Result<f64> {
    let line = |prefix: &str| {
        let line = output.lines().find_map(|line| line.strip_prefix(prefix));
        line.with_context(|| format!("h2load printed no line `{prefix}`:\n{output}"))
    };
    let number = |prefix: &str, unit: &str| -> anyhow::Result<f64> {
        let mut items = line(prefix)?.split(',');
        let number = items.find_map(|item| item.strip_suffix(unit)?.trim().parse().ok());
        number.with_context(|| format!("h2load printed no number of `{unit}`:\n{output}"))
    };
    for (prefix, units) in [
        ("status codes:", ["3xx", "4xx", "5xx"]),
        ("requests:", ["failed", "errored", "timeout"]),
    ] {
        for unit in units {
            ensure!(
                number(prefix, unit)? == 0.0,
                "requests have failed: {prefix}{}",
                line(prefix)?
            );
        }
    }
    let protocol = line("Application protocol: ")?;
    let wanted = case.streams.map_or("http/1.1", |_| "h2");
    ensure!(
        protocol == wanted,
        "the front selected {protocol} instead of {wanted}"
    );
    let per_s = number("finished in", "req/s")?;
    ensure!(per_s > 0.0, "no response arrived");
    Ok(per_s)
}

#[cfg(test)]
mod tests {
    use super::super::CASES;
    use super::*;

    const OUTPUT: &str = "\
Application protocol: http/1.1

finished in 1.93s, 14078.00 req/s, 17.05MB/s
requests: 21117 total, 21181 started, 21117 done, 21117 succeeded, 0 failed, 0 errored, 0 timeout
status codes: 21117 2xx, 0 3xx, 0 4xx, 0 5xx
";

    #[test]
    fn the_rate_is_parsed() {
        assert_eq!(parse(OUTPUT, &CASES[0]).unwrap(), 14_078.0);
    }

    #[test]
    fn a_run_with_any_failure_has_no_rate() {
        for (good, bad) in [
            ("0 failed", "1 failed"),
            ("0 errored", "10 errored"),
            ("0 timeout", "1 timeout"),
            ("0 3xx", "1 3xx"),
            ("0 4xx", "1 4xx"),
            ("0 5xx", "20 5xx"),
            ("14078.00", "0.00"),
            ("http/1.1", "h2"),
            ("status codes", "other"),
            (", 0 5xx", ""),
        ] {
            let output = OUTPUT.replace(good, bad);
            assert!(parse(&output, &CASES[0]).is_err(), "{output}");
        }
    }
}
