//! `scrape`: the effect of scrapes by Prometheus on requests, with many agents at the proxy.
//!
//! ```sh
//! cargo run --release -p mesh-benches -- scrape                     # ten thousand agents, three minutes
//! cargo run --release -p mesh-benches -- scrape --agents 500
//! ```
//!
//! Small requests go through the proxy to one agent, while all others are idle. Each round measures them without
//! scrapes and with ten scrapes per second, which is 150 times as often as by Prometheus. The order alternates. Exits
//! with 1 if the effect exceeds the noise: if the median round with scrapes is slower than all rounds without.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Args;
use parking_lot::Mutex;

use crate::beside::Served;
use crate::machine::Machine;
use crate::subjects::agents::Fleet;

/// The interval between two scrapes.
const INTERVAL: Duration = Duration::from_millis(100);

/// The time after which connected agents are idle.
const SETTLE: Duration = Duration::from_secs(5);

/// Options of `scrape`.
#[derive(Debug, Args)]
pub(crate) struct ScrapeArgs {
    /// The number of idle agents at the proxy.
    #[arg(long, default_value_t = 10_000)]
    agents: usize,
    /// The number of rounds. Each measures the requests with and without scrapes.
    #[arg(long, default_value_t = 7)]
    rounds: usize,
    /// The duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
}

/// The total of all scrapes.
#[derive(Debug, Default)]
struct Scrapes {
    count: u32,
    time: Duration,
    bytes: usize,
}

/// Runs the measurement, and prints a table. Returns whether the effect of scrapes is within the noise.
pub(crate) fn run(args: &ScrapeArgs) -> anyhow::Result<bool> {
    Machine::measure(|_| measure(args))
}

async fn measure(args: &ScrapeArgs) -> anyhow::Result<bool> {
    let metrics = Fleet::free_port()?;
    let mut served = Served::start(&format!("[metrics]\nlisten = \"{metrics}\"\n")).await?;
    eprintln!("{} agents connect", args.agents);
    served.fleet.connect(args.agents).await?;
    tokio::time::sleep(SETTLE).await;

    let scrapes = Arc::new(Mutex::new(Scrapes::default()));
    let scraper = {
        let scrapes = scrapes.clone();
        move |is_over: &AtomicBool| {
            while !is_over.load(Ordering::Relaxed) {
                let began = Instant::now();
                let bytes = scrape(metrics)?;
                let took = began.elapsed();
                let mut scrapes = scrapes.lock();
                scrapes.bytes = bytes;
                scrapes.time += took;
                scrapes.count += 1;
                drop(scrapes);
                thread::sleep(INTERVAL.saturating_sub(took));
            }
            Ok(())
        }
    };
    let measured = served.measure(args.rounds, args.seconds, scraper).await?;
    println!("**Requests through a proxy with {} agents**\n", args.agents);
    let within = measured.report("during ten scrapes per second")?;
    let scrapes = scrapes.lock();
    println!(
        "A scrape takes {:.1} ms and returns {:.0} KiB.",
        scrapes.time.as_secs_f64() * 1e3 / f64::from(scrapes.count.max(1)),
        scrapes.bytes as f64 / 1024.0
    );
    Ok(within)
}

/// Performs one scrape. Returns the size of the response.
fn scrape(metrics: SocketAddr) -> anyhow::Result<usize> {
    let mut socket = TcpStream::connect(metrics)?;
    socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    let mut answer = Vec::new();
    socket.read_to_end(&mut answer)?;
    ensure!(
        answer.starts_with(b"HTTP/1.1 200 "),
        "{}",
        String::from_utf8_lossy(&answer)
    );
    Ok(answer.len())
}
