//! Files of the repository, and a running Prometheus.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mesh_harness::ports::free_port;
use mesh_harness::programs::{self, Daemon};
use mesh_harness::{Result, http};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

/// Returns the config of a site for all names, without which a proxy has no metrics of sites. Its target is a closed port.
pub(crate) fn site_config(listen: SocketAddr) -> Result<String> {
    Ok(format!(
        "[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\n[[site]]\nname = '*'\nagent = 'a1'\ntarget = '{}'\n",
        free_port()?
    ))
}

/// The path of a file of the repository.
pub(crate) fn file(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

/// The text of a file of the repository.
pub(crate) fn text(path: &str) -> Result<String> {
    fs::read_to_string(file(path)).with_context(|| path.to_owned())
}

/// The names of this product's metrics in a text.
pub(crate) fn metric_names(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
        .filter(|word| word.starts_with("mesh_"))
        .collect()
}

/// A Prometheus with the configuration of `deploy/prometheus`.
pub(crate) struct Prometheus {
    listen: SocketAddr,
    daemon: Daemon,
}

impl Prometheus {
    /// Starts Prometheus in `dir`. It scrapes these nodes every second, and itself as another program.
    pub(crate) fn start(dir: &Path, proxies: &[SocketAddr], agents: &[SocketAddr]) -> Result<Self> {
        Self::start_with(dir, proxies, agents, &text("deploy/prometheus/alerts.yml")?)
    }

    /// Like [`Self::start`], with these rules.
    pub(crate) fn start_with(
        dir: &Path,
        proxies: &[SocketAddr],
        agents: &[SocketAddr],
        alerts: &str,
    ) -> Result<Self> {
        let mut config = text("deploy/prometheus/prometheus.yml")?.replace(": 15s", ": 1s");
        for (example, nodes) in [
            ("          - proxy-1.example.com:7481\n", proxies),
            ("          - proxy-2.example.com:7481\n", &[]),
            ("          - a1.internal.example.com:7481\n", agents),
        ] {
            ensure!(config.contains(example), "{example:?} is not in {config}");
            let nodes: String = nodes
                .iter()
                .map(|node| format!("          - {node}\n"))
                .collect();
            config = config.replace(example, &nodes);
        }
        fs::write(dir.join("alerts.yml"), alerts)?;
        Self::with_config(dir, &config)
    }

    /// Starts Prometheus in `dir` with a config that ends with its list of jobs.
    pub(crate) fn with_config(dir: &Path, config: &str) -> Result<Self> {
        let listen = free_port()?;
        let own_job = format!(
            "  - {{ job_name: prometheus, static_configs: [{{ targets: ['{listen}'] }}] }}\n"
        );
        fs::write(dir.join("prometheus.yml"), format!("{config}{own_job}"))?;
        let mut command = programs::command("prometheus")?;
        command
            .current_dir(dir)
            .arg("--config.file=prometheus.yml")
            .arg("--storage.tsdb.path=prometheus")
            .arg(format!("--web.listen-address={listen}"));
        Ok(Self {
            listen,
            daemon: Daemon::start(command, listen)?,
        })
    }

    /// The `data` of a response from the Prometheus API.
    pub(crate) async fn api(&self, path: &str) -> Result<Value> {
        let answer = http::get(self.listen, &format!("/api/v1/{path}")).await?;
        let text = answer.text();
        ensure!(
            answer.status == 200,
            "{path}: {text}\n{}",
            self.daemon.log()
        );
        let mut body: Value = serde_json::from_str(&text)?;
        Ok(body["data"].take())
    }

    /// The current result of a query: a vector whose elements have `metric` and `value`.
    pub(crate) async fn query(&self, query: &str) -> Result<Vec<Value>> {
        let encoded = utf8_percent_encode(query, NON_ALPHANUMERIC);
        let data = self.api(&format!("query?query={encoded}")).await?;
        let result = data["result"].as_array().cloned();
        result.with_context(|| format!("{query}: {data}"))
    }
}
