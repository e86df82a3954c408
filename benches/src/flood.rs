//! `flood`: the latency of requests while other clients overload a proxy.
//!
//! ```sh
//! cargo run --release -p mesh-benches -- flood
//! ```
//!
//! Small requests go through the proxy to one agent. They are measured in turn alone and during
//!
//! - handshakes from spoofed addresses that are never completed, at a rate far above `quic.handshakes_per_second`;
//! - dials of another agent, as fast as they are refused.
//!
//! The flood runs on the same machine, and its CPU time accounts for a part of the difference.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use certs::{Authority, Credentials};
use clap::Args;
use mesh_harness::{flood, quic};
use mesh_proto::wire::{Dial, Open};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::beside::Served;
use crate::machine::Machine;
use crate::subjects::agents;

/// The number of prepared handshakes. They are sent repeatedly.
const PREPARED: usize = 20_000;

/// The interval between two bursts of handshakes.
const INTERVAL: Duration = Duration::from_millis(1);

/// The number of concurrent dials.
const DIALS: usize = 64;

/// Options of `flood`.
#[derive(Debug, Args)]
pub(crate) struct FloodArgs {
    /// The number of handshakes per second.
    #[arg(long, default_value_t = 20_000)]
    handshakes: usize,
    /// The number of rounds. Each measures the requests alone and during the flood.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// The duration of each measurement, in seconds.
    #[arg(long, default_value_t = 4)]
    seconds: u64,
}

/// Runs both measurements, and prints a table for each.
pub(crate) fn run(args: &FloodArgs) -> anyhow::Result<()> {
    Machine::measure(|_| measure(args))
}

async fn measure(args: &FloodArgs) -> anyhow::Result<()> {
    let served = Served::start("").await?;
    let remote = served.fleet.quic();
    let credentials = Arc::new(agents::credentials(
        &Authority::load(served.fleet.dir())?,
        "greedy",
    )?);
    let (rounds, seconds) = (args.rounds, args.seconds);

    let prepared = flood::Flood::new(remote, &credentials, PREPARED)?;
    let prepared = Arc::new(Mutex::new(prepared));
    let burst = args.handshakes / 1_000;
    let spoof = move |is_over: &AtomicBool| {
        let mut flood = prepared.lock();
        let mut due = Instant::now();
        while !is_over.load(Ordering::Relaxed) {
            flood.send(burst)?;
            due += INTERVAL;
            thread::sleep(due.saturating_duration_since(Instant::now()));
        }
        Ok(())
    };
    println!("**Requests during handshakes that are never completed**\n");
    let measured = served.measure(rounds, seconds, spoof).await?;
    measured.report(&format!("during {} per second", args.handshakes))?;

    let refused = Arc::new(AtomicU64::new(0));
    let dial = {
        let refused = refused.clone();
        move |is_over: &AtomicBool| dial(remote, &credentials, is_over, &refused)
    };
    println!("**Requests during dials of another agent**\n");
    let measured = served.measure(rounds, seconds, dial).await?;
    let seconds = seconds * u64::try_from(rounds)?;
    let per_second = refused.load(Ordering::Relaxed) / seconds.max(1);
    measured.report(&format!("during {per_second} refused dials per second"))?;
    Ok(())
}

/// Dials as fast as the dials are refused.
fn dial(
    remote: SocketAddr,
    credentials: &Credentials,
    is_over: &AtomicBool,
    refused: &AtomicU64,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let agent = quic::agent(remote, credentials).await?;
        let request = Open::Dial(Dial {
            target: "127.0.0.1:1".parse()?,
            agent: "a1".parse()?,
            principal: "user:nobody".parse()?,
            hops_left: 0,
            deadline_ms: 30_000,
            trace: None,
            ext: Vec::new(),
        });
        let mut dials = JoinSet::new();
        while !is_over.load(Ordering::Relaxed) {
            while dials.len() < DIALS {
                let (connection, request) = (agent.raw.connection.clone(), request.clone());
                dials.spawn(async move { quic::ask(&connection, &request).await.map(drop) });
            }
            if let Some(answered) = dials.join_next().await {
                answered??;
                refused.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(())
    })
}
