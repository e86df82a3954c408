//! Helpers for nodes in network namespaces.

use std::time::{Duration, Instant};

use anyhow::bail;
use mesh_harness::Result;
use mesh_harness::netns::Namespace;
use mesh_harness::probe::{Metrics, PATIENCE, pause_after};

/// The metrics of a node in a namespace.
pub(crate) fn metrics(namespace: &Namespace, listener: &str) -> Result<Metrics> {
    let url = format!("http://{listener}/metrics");
    Metrics::parse(&namespace.must("curl", &["-sS", "--fail", "--max-time", "20", &url])?)
}

/// Waits until `condition` returns true; returns the time that it took.
pub(crate) fn until(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<Duration> {
    let started = Instant::now();
    let mut checked = started;
    while !condition()? {
        if started.elapsed() > PATIENCE {
            bail!("waited {PATIENCE:?} for: {what}");
        }
        std::thread::sleep(pause_after(checked.elapsed()));
        checked = Instant::now();
    }
    Ok(started.elapsed())
}
