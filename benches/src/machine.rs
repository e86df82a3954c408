//! The machine: its properties, its limits, and a private network namespace.

use std::fs;
use std::process::Command;

use anyhow::bail;
use nix::sched::{CloneFlags, unshare};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use crate::process::run;

/// The congestion control for TCP over loopback. BBR's pacing would halve its throughput.
const LOOPBACK_CONGESTION: &str = "cubic";

/// The number of file descriptors for 10,000 streams, both ends of which are in this process.
const DESCRIPTORS: u64 = 65_536;

/// The properties of the machine, for the report.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Machine {
    pub(crate) cpu: String,
    pub(crate) cpus: usize,
    pub(crate) memory_gib: u64,
    pub(crate) kernel: String,
    pub(crate) tcp_congestion: String,
    /// Whether the measurements ran in a private network namespace.
    pub(crate) namespace: bool,
    pub(crate) udp_rcvbuf_max_bytes: Option<u64>,
    pub(crate) descriptors: u64,
    /// The load average before the run.
    pub(crate) load_before: String,
}

impl Machine {
    /// Enters a network namespace if permitted, raises limits, and collects the properties. Call this before starting
    /// any thread, because existing threads would stay outside the namespace.
    pub(crate) fn prepare(own_namespace: bool) -> anyhow::Result<Self> {
        let load_before = read("/proc/loadavg").unwrap_or_default();
        let udp_rcvbuf_max_bytes =
            read("/proc/sys/net/core/rmem_max").and_then(|text| text.parse().ok());
        let namespace = own_namespace && enter_namespace();
        let mut tcp_congestion =
            read("/proc/sys/net/ipv4/tcp_congestion_control").unwrap_or_default();
        // If the kernel has no CUBIC, the report names the actual one.
        if namespace && set_congestion(LOOPBACK_CONGESTION).is_ok() {
            LOOPBACK_CONGESTION.clone_into(&mut tcp_congestion);
        }
        let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let value = |text: &str, name: &str| {
            text.lines()
                .find(|line| line.starts_with(name))
                .and_then(|line| Some(line.split_once(':')?.1.trim().to_owned()))
        };
        let memory = fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let memory_kib: u64 = value(&memory, "MemTotal")
            .and_then(|text| text.split_whitespace().next()?.parse().ok())
            .unwrap_or(0);
        Ok(Self {
            cpu: value(&info, "model name").unwrap_or_else(|| std::env::consts::ARCH.into()),
            cpus: std::thread::available_parallelism()?.get(),
            memory_gib: (memory_kib + (1 << 19)) >> 20,
            kernel: read("/proc/sys/kernel/osrelease").unwrap_or_default(),
            tcp_congestion,
            namespace,
            udp_rcvbuf_max_bytes,
            descriptors: raise_descriptors()?,
            load_before: load_before
                .split_whitespace()
                .next()
                .unwrap_or_default()
                .to_owned(),
        })
    }

    /// Runs a measurement of the real binary, in a private network namespace if permitted.
    pub(crate) fn measure<T, F: Future<Output = anyhow::Result<T>>>(
        measurement: impl FnOnce(Self) -> F,
    ) -> anyhow::Result<T> {
        crate::subjects::node::build()?;
        // Call this before starting any thread, because existing threads would stay outside the namespace.
        let machine = Self::prepare(true)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        let outcome = runtime.block_on(until_signal(measurement(machine)));
        runtime.shutdown_background();
        outcome
    }

    /// Whether this process can create TUN devices and network namespaces.
    pub(crate) fn is_root() -> bool {
        nix::unistd::geteuid().is_root()
    }
}

/// Runs `measurement` until SIGTERM or SIGINT arrives. Dropping it then kills its processes and deletes its namespaces.
pub(crate) async fn until_signal<T>(
    measurement: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        outcome = measurement => return outcome,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    bail!("interrupted by a signal")
}

fn read(path: &str) -> Option<String> {
    Some(fs::read_to_string(path).ok()?.trim().to_owned())
}

/// Enters a private network namespace, where all ports are free and settings can be changed.
fn enter_namespace() -> bool {
    if !Machine::is_root() || unshare(CloneFlags::CLONE_NEWNET).is_err() {
        return false;
    }
    if let Err(error) = run(Command::new("ip").args(["link", "set", "lo", "up"])) {
        // Without loopback nothing can be measured, and the process cannot leave the namespace.
        eprintln!("could not enable loopback in the private network namespace: {error}");
    }
    // Tens of thousands of connections are opened. Otherwise the ports of closed ones would stay reserved for a while,
    // and the next subject would have to search for free ones.
    let _ = fs::write("/proc/sys/net/ipv4/ip_local_port_range", "2048 65000");
    let _ = fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "1");
    true
}

/// Sets the congestion control of TCP over loopback, using the route. The setting of a namespace can only have values
/// that the whole machine allows.
fn set_congestion(name: &str) -> anyhow::Result<()> {
    for local in ["127.0.0.0/8", "127.0.0.1"] {
        run(Command::new("ip")
            .args([
                "route", "replace", "local", local, "dev", "lo", "table", "local",
            ])
            .args(["proto", "kernel", "scope", "host", "src", "127.0.0.1"])
            .args(["congctl", name]))?;
    }
    Ok(())
}

/// Raises the limit of file descriptors to the needed number if permitted. Child processes inherit it.
fn raise_descriptors() -> anyhow::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft >= DESCRIPTORS {
        return Ok(soft);
    }
    if hard < DESCRIPTORS {
        // Root may also raise the hard limit.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, DESCRIPTORS, DESCRIPTORS);
    }
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let wanted = DESCRIPTORS.min(hard);
    setrlimit(Resource::RLIMIT_NOFILE, wanted, hard)?;
    Ok(wanted)
}
