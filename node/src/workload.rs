//! The workload API, between a developer session and an agent: its documents and limits. See docs/WIRE.md.

use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use mesh_proto::name::ServiceName;
use serde::{Deserialize, Serialize};

/// The built-in service of an agent that serves the API.
pub(crate) const SERVICE: &str = "workloads";

/// The protocol inside TLS.
pub(crate) const ALPN: &[u8] = b"mesh-workloads/1";

/// The largest file of a workload, in bytes.
pub(crate) const FILE_BYTES_MAX: usize = 16 << 20;

/// The most files of a workload.
pub(crate) const FILES_MAX: usize = 64;

/// The longest value of a variable, in bytes. Linux allows 128 KiB for name and value together.
pub(crate) const VALUE_BYTES_MAX: usize = 127 << 10;

/// The time after which the agent ends a stream of events. The session opens a new one, so that the stream does not
/// hold up the drain of a proxy, and proxies check their grants again.
pub(crate) const EVENTS_DURATION: Duration = Duration::from_secs(20);

/// The workloads that a user may use.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WorkloadList {
    pub(crate) workloads: Vec<ServiceName>,
}

/// A workload, as one user may see it. It has no `Debug`, because values may be secrets.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) services: Vec<WorkloadService>,
    pub(crate) variables: BTreeMap<String, String>,
    /// The variables that the user does not get, each with the reason.
    pub(crate) withheld: BTreeMap<String, String>,
    pub(crate) files: Vec<PathBuf>,
}

/// A service, as clients in the agent's network address it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkloadService {
    pub(crate) name: ServiceName,
    pub(crate) port: u16,
    /// Its host names.
    pub(crate) names: Vec<String>,
}

/// Returns whether `name` can name a variable. As in Kubernetes, it may contain dots and hyphens.
pub(crate) fn is_variable_name(name: &str) -> bool {
    name.len() <= 255
        && name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Returns whether the environment of a process can hold `value`.
pub(crate) fn is_variable_value(value: &str) -> bool {
    value.len() <= VALUE_BYTES_MAX && !value.contains('\0')
}

/// Returns whether `name` is a DNS name without a final dot.
pub(crate) fn is_host_name(name: &str) -> bool {
    !name.ends_with('.') && rustls_pki_types::DnsName::try_from(name).is_ok()
}

/// Returns whether `path` is absolute, names a file, and has no `..`.
pub(crate) fn is_file_path(path: &Path) -> bool {
    path.is_absolute()
        && path.file_name().is_some()
        && path.components().all(|part| part != Component::ParentDir)
}
