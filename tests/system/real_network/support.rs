//! Helpers for nodes in network namespaces.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::bail;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::netns::Namespace;
use mesh_harness::probe::{Metrics, PATIENCE, pause_after};
use tempfile::TempDir;

/// A directory with the certificates of a cluster.
pub(crate) struct Site {
    dir: TempDir,
}

impl Site {
    pub(crate) fn new(proxies: &[&str]) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-net-").tempdir()?;
        let certs = |args: &[&str]| {
            let args = [&["certs"], args, &["--dir", "."]].concat();
            binary::must(dir.path(), &args).map(drop)
        };
        certs(&["init", "--cluster", "test.example.com"])?;
        for proxy in proxies {
            certs(&["issue", "proxy", proxy])?;
        }
        certs(&["issue", "agent", "a1"])?;
        Ok(Self { dir })
    }

    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a node with its certificate and these config sections.
    pub(crate) fn start(
        &self,
        namespace: &Namespace,
        role: &str,
        name: &str,
        config: &str,
    ) -> Result<Process> {
        let file = format!("{name}.toml");
        let config = format!(
            "role = \"{role}\"\n[tls]\nca = \"ca.pem\"\ncert = \"{name}.pem\"\nkey = \"{name}.key\"\n{config}"
        );
        fs::write(self.path().join(&file), config)?;
        let mut process = Process::start_in(namespace, self.path(), &["--config", &file])?;
        process.wait_for_log(&format!("{role} started"))?;
        Ok(process)
    }
}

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
