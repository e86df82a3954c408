//! Stores the last disconnect of each agent in `agents.json` in `proxy.state_dir`, so that a restarted proxy still
//! knows which agents are offline.
//!
//! The file lists the connected agents too, with the cause [`DisconnectCause::ProxyStopped`], because they may go
//! offline while this proxy is stopped. The records in memory are those of [`AbsentAgents`](super::AbsentAgents).

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use certs::Enrolment;
use mesh_files::read::FileKinds;
use mesh_io::disk::write_in_time;
use mesh_link::quic::state_dir;
use mesh_link::state_file::StateFileWriter;
use mesh_proto::name::{AgentName, NodeName};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::disconnect::REFRESH_INTERVAL;
use super::{DISCONNECTS_MAX, Disconnect, DisconnectCause, Disconnects};
use crate::directory::known_services::Announcements;
use crate::directory::{AgentDirectory, ROUTES_PER_PAGE};
use crate::log_target;

const FILE_BYTES_MAX: u64 = 64 << 20;

/// How long changes are collected before a write.
const WRITE_DELAY: Duration = Duration::from_secs(1);

/// After a write, the next one waits this long for each record in the file: 10 s for 1,000 agents. That limits the
/// writes to about 20 kB/s in a fleet of any size.
const PAUSE_PER_RECORD: Duration = Duration::from_millis(10);

const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// How long a stopping proxy waits for its disk.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
pub(super) struct Content {
    pub(super) agents: Disconnects,
    /// The last known services of these agents.
    #[serde(default)]
    services: Announcements,
}

/// The file of one proxy.
///
/// The proxy calls [`Self::open`] at its start, runs [`Self::maintain`] in a task, and calls [`Self::flush`] when it
/// stops. Each write replaces the whole file.
#[derive(Debug, Clone)]
pub(crate) struct AgentsFile {
    path: PathBuf,
    proxy: NodeName,
    directory: Arc<AgentDirectory>,
    /// Whether the file of an earlier run was loaded.
    pub(crate) was_read: bool,
}

impl AgentsFile {
    pub(crate) fn path(state_dir: &Path) -> PathBuf {
        state_dir.join("agents.json")
    }

    /// Adds the stored records to `directory`. `proxy` is the name of this proxy. An unreadable file is logged and
    /// ignored. Blocks.
    pub(crate) fn open(state_dir: &Path, proxy: NodeName, directory: Arc<AgentDirectory>) -> Self {
        let path = Self::path(state_dir);
        let content = read(&path);
        let was_read = content.is_ok();
        match content {
            Ok(content) => {
                directory.absent.import(content.agents);
                let now = directory.absent.clock.unix_time();
                directory.services.import(content.services, now);
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(target: log_target::PROXY, file = %path.display(), %error, "cannot read the list of offline agents; beginning a new one");
            }
        }
        Self {
            path,
            proxy,
            directory,
            was_read,
        }
    }

    /// Writes the file after changes, and retries after a failure. Never completes.
    pub(crate) async fn maintain(self) {
        let file = StateFileWriter {
            write_delay: WRITE_DELAY,
            refresh_interval: Some(REFRESH_INTERVAL),
            ..StateFileWriter::new(self.path.clone(), RETRY_INTERVAL)
        };
        let report = |error: Option<&io::Error>| {
            if let Some(error) = error {
                tracing::warn!(target: log_target::PROXY, %error, "cannot store the list of offline agents; retrying every minute");
            }
        };
        let changes = self.directory.absent.changes.clone();
        file.maintain(&changes, move |path| self.write(path), report)
            .await;
    }

    /// Stores the latest changes of a proxy that stops. After a failure, the file is as after a crash.
    pub(crate) async fn flush(&self) {
        // The version counts the changes since the start. Without any, there is nothing new to store.
        if self.directory.absent.changes.version() > 0 {
            let file = self.clone();
            let writing = write_in_time(&self.path, move || file.write(&file.path));
            let _ = timeout(LAST_WRITE_TIMEOUT, writing).await;
        }
    }

    /// Writes the file, and returns the pause before the next write. Blocks, also while it collects the records of a
    /// large fleet.
    fn write(&self, path: &Path) -> io::Result<Duration> {
        let agents = self.records();
        let services = agents
            .keys()
            .filter_map(|agent| Some((agent.clone(), self.directory.services.of(agent)?)))
            .collect();
        let content = Content { agents, services };
        state_dir::replace(path, &serde_json::to_vec(&content)?).map_err(io::Error::other)?;
        Ok(PAUSE_PER_RECORD.mul_f64(content.agents.len() as f64))
    }

    /// Collects the content of the file: the recorded disconnects, overridden by the agents that are connected to
    /// peers, and those in turn by the agents that are connected here.
    fn records(&self) -> Disconnects {
        let AgentDirectory {
            absent,
            connections,
            agent_routes,
            ..
        } = &*self.directory;
        let mut records = absent.export(None, DISCONNECTS_MAX);
        let mut add = |agent: &AgentName, end: Disconnect| {
            // The proxies of other clusters are listed like agents, but have no node's name and get no record.
            let Some(agent) = agent.node() else { return };
            // The agents of `mesh share`, and those that enrol under a new name at each start, never return.
            if end.is_share || Enrolment::is_temporary(&agent) {
                records.remove(&agent);
            } else if records.len() < DISCONNECTS_MAX || records.contains_key(&agent) {
                records.insert(agent, end);
            }
        };
        let connected_to = |proxy: &NodeName| absent.record(DisconnectCause::ProxyStopped, proxy);

        let mut page = agent_routes.holders_after(None, ROUTES_PER_PAGE);
        while let Some((last, _)) = page.last() {
            for (agent, holders) in &page {
                // A record names only one proxy, and any of the peers that hold the agent will do.
                if let Some(peer) = holders.first() {
                    add(agent, connected_to(peer));
                }
            }
            page = agent_routes.holders_after(Some(last), ROUTES_PER_PAGE);
        }

        for connection in connections.all() {
            add(
                &connection.agent,
                connected_to(&self.proxy).with_connection(&connection),
            );
        }
        records
    }
}

pub(super) fn read(path: &Path) -> io::Result<Content> {
    let bytes = mesh_files::read::read_file(path, FILE_BYTES_MAX, FileKinds::Regular)?;
    Ok(serde_json::from_slice(&bytes)?)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    offline_agents,
    [
        r#"{"agents":{"a":{"seen":5,"cause":"left","proxy":"p1","certificate_end":9,
        "connection":{"remote":"192.0.2.1:1","version":"1","lasted_ms":1}},
        "b":{"seen":-1,"cause":"forgotten","proxy":"p2"}}}"#
    ],
    |json: &[u8]| {
        let Ok(Content { agents, .. }) = serde_json::from_slice(json) else {
            return;
        };
        for (a, b) in agents.values().zip(agents.values().rev()) {
            let merged = a.clone().merge(b.clone());
            assert!([a.seen, b.seen].contains(&merged.seen));
            assert_eq!(merged.age(i64::MIN), Duration::ZERO);
        }
    }
);

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_file_of_version_0_5_is_read_and_written_whole() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("src/directory/absent/fixtures/v0_5/agents.json");
        let released: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let written = serde_json::to_value(read(&path).unwrap()).unwrap();
        for (agent, record) in released["agents"].as_object().unwrap() {
            for (field, value) in record.as_object().unwrap() {
                assert_eq!(&written["agents"][agent][field], value, "{agent} {field}");
            }
        }
    }
}
