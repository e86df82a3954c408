//! The addresses at which an agent last connected, for the time in which no configured one answers. An outdated one does
//! no harm, because the handshake verifies the proxy.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::AgentSpec;
use mesh_io::changes::Changes;
use mesh_io::disk;
use mesh_proto::tunnel::ProxyAddress;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{AddressUse, ConnectErrorKind, Remote};
use crate::log_target;
use crate::quic::state_dir::{is_unavailable, read_bounded, write_private};
use crate::state_file::StateFileWriter;

const FILE_NAME: &str = "proxies.json";

/// The most addresses that are kept.
const ADDRESSES_MAX: usize = 16;

/// The most remembered addresses in one connection attempt. More would not be tried in parallel with the configured
/// one, and would delay the next attempt.
const PER_ATTEMPT_MAX: usize = 3;

/// While streams wait, only one of this many attempts includes remembered addresses, because a dead one prolongs it.
const URGENT_PERIOD_ATTEMPTS: usize = 4;

/// The pauses after a write, and after a failed one.
const SAVE_PAUSE: Duration = Duration::from_secs(1);
const SAVE_RETRY: Duration = Duration::from_mins(10);

#[derive(Debug, Default)]
pub struct RememberedAddresses {
    state: Mutex<Memory>,
    added: Changes,
}

#[derive(Debug, Default)]
struct Memory {
    /// The one that has answered last is the first.
    addresses: Vec<String>,
    /// The failed connection attempts since a configured address has answered.
    failures: usize,
    /// The position from which the next attempt takes its addresses.
    next: usize,
    /// The remembered address that has answered in place of the configured ones, until one of those answers.
    stand_in: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct AddressFile {
    cluster: String,
    addresses: Vec<String>,
}

impl RememberedAddresses {
    /// Returns the addresses that an attempt tries after its configured one: none until each of those has failed.
    pub fn for_attempt(
        &self,
        configured: &[String],
        is_connected: bool,
        is_urgent: bool,
    ) -> Vec<String> {
        let mut state = self.state.lock();
        if is_connected {
            // It may be a load balancer, and the only way to the other proxies.
            return Vec::from_iter(state.stand_in.clone());
        }
        if state.failures < configured.len()
            || (is_urgent && !state.failures.is_multiple_of(URGENT_PERIOD_ATTEMPTS))
        {
            return Vec::new();
        }
        let mut others = state.addresses.clone();
        others.retain(|address| !configured.contains(address));
        let first = state.next.checked_rem(others.len()).unwrap_or(0);
        others.rotate_left(first);
        others.truncate(PER_ATTEMPT_MAX);
        state.next = first + others.len();
        others
    }

    /// Records the failure of an attempt to a configured address. A proxy that refuses has answered.
    pub fn failed(&self, kind: ConnectErrorKind) {
        let mut state = self.state.lock();
        state.failures = if kind == ConnectErrorKind::Refused {
            0
        } else {
            state.failures.saturating_add(1)
        };
    }

    /// Records that a proxy has accepted the agent. A name is kept with its IP address, because either may outlive the other.
    pub fn connected(&self, remote: &Remote) {
        let name = remote.url.is_none().then(|| remote.authority.clone());
        let mut state = self.state.lock();
        for address in std::iter::once(remote.to_string()).chain(name) {
            if !state.addresses.contains(&address) {
                self.added.notify();
            }
            state.addresses.retain(|other| *other != address);
            state.addresses.insert(0, address);
        }
        state.addresses.truncate(ADDRESSES_MAX);
        state.next = 0;
        if matches!(
            remote.usage,
            AddressUse::Configured | AddressUse::Alternative
        ) {
            (state.failures, state.stand_in) = (0, None);
        } else if remote.is_remembered() && state.stand_in.replace(remote.to_string()).is_none() {
            drop(state);
            tracing::warn!(target: log_target::POOL, %remote, "no configured address answers, connected at a remembered one: check agent.proxies");
        }
    }

    /// Reads the addresses from the agent's state directory, if it has one, and saves them whenever one is added.
    pub async fn persist(self: Arc<Self>, config: Arc<AgentSpec>) {
        let named = config.renewal.state_dir.as_ref();
        let default = config.renewal.default_state.as_ref().map(|dir| &dir.path);
        let Some(path) = named.or(default).map(|directory| directory.join(FILE_NAME)) else {
            return;
        };
        let is_default = named.is_none();
        // A host need not have a writable place, unless the config names one.
        let is_fault = move |error: &io::Error| !(is_default && is_unavailable(error));
        let cluster = config.common.cluster.to_string();
        drop(config);
        let (source, own) = (path.clone(), cluster.clone());
        let saved = disk::run_blocking(&path, move || read(&source, &own)).await.flatten().unwrap_or_else(|error| {
            if is_fault(&error) {
                tracing::warn!(target: log_target::POOL, path = %path.display(), %error, "cannot read the remembered addresses of proxies; the next connection replaces the file");
            }
            Vec::new()
        });
        self.restore(&saved);
        let mut file = StateFileWriter::new(path.clone(), SAVE_RETRY);
        // An agent that has connected at a saved address meanwhile has added nothing.
        let version = self.added.version();
        if self
            .addresses()
            .iter()
            .all(|address| saved.contains(address))
        {
            file.stored_version = version;
        }
        let memory = self.clone();
        let save = move |path: &Path| {
            let addresses = memory.addresses();
            write(path, &AddressFile { cluster, addresses })?;
            Ok(SAVE_PAUSE)
        };
        let report = |error: Option<&io::Error>| {
            if let Some(error) = error.filter(|error| is_fault(error)) {
                tracing::warn!(target: log_target::POOL, path = %path.display(), %error, "cannot save the addresses of proxies; retrying, and a restart before that needs a configured address");
            }
        };
        file.maintain(&self.added, save, report).await;
    }

    fn addresses(&self) -> Vec<String> {
        self.state.lock().addresses.clone()
    }

    /// The agent may have connected while the file was read.
    fn restore(&self, saved: &[String]) {
        let addresses = &mut self.state.lock().addresses;
        for address in saved {
            if addresses.len() < ADDRESSES_MAX && !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
    }
}

fn read(path: &Path, cluster: &str) -> io::Result<Vec<String>> {
    let mut file: AddressFile = match read_bounded(path) {
        Ok(bytes) => serde_json::from_slice(&bytes)?,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    file.addresses
        .retain(|address| file.cluster == cluster && address.parse::<ProxyAddress>().is_ok());
    file.addresses.truncate(ADDRESSES_MAX);
    Ok(file.addresses)
}

fn write(path: &Path, file: &AddressFile) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        mesh_os::fs::create_private_dir_all(directory)?;
    }
    write_private(path, &serde_json::to_vec(file)?)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn the_newest_addresses_take_turns_after_all_configured_ones_have_failed() {
        let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let memory = RememberedAddresses::default();
        for port in 1..=20 {
            memory.connected(&address(port).into());
        }
        let configured = [19, 20].map(|port| address(port).to_string());
        let mut tried = Vec::new();
        for _ in 0..7 {
            tried.extend(memory.for_attempt(&configured, false, false));
            memory.failed(ConnectErrorKind::Timeout);
        }
        let expected = (5..=18)
            .rev()
            .chain([18])
            .map(|port| address(port).to_string());
        assert_eq!(tried, Vec::from_iter(expected));
        memory.failed(ConnectErrorKind::Refused);
        assert!(memory.for_attempt(&configured, false, false).is_empty());
    }

    #[test]
    fn the_file_of_version_0_5_is_read() {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/connect/fixtures/v0_5");
        let addresses = read(&path.join(FILE_NAME), "example.com").unwrap();
        assert!(addresses.contains(&"proxy.example.com:7443".to_owned()));
        assert!(addresses.contains(&"127.0.0.2:7443".to_owned()));
    }

    #[test]
    fn the_file_yields_only_valid_addresses_of_the_own_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(FILE_NAME);
        std::fs::write(
            &path,
            r#"{"cluster":"a.test","addresses":["p:1","a b","https://q/r"]}"#,
        )
        .unwrap();
        assert_eq!(read(&path, "a.test").unwrap(), ["p:1", "https://q/r"]);
        assert!(read(&path, "b.test").unwrap().is_empty());
    }
}
