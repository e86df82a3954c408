//! The workload API, between a developer session and an agent: its documents and limits. See mesh-proto/WIRE.md.

mod name;
pub mod names;

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::digest;
use mesh_proto::intercept::{Flag, HeaderMatch, InterceptRule, PathPrefix};
use mesh_proto::name::{NodeName, ServiceName};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _};

pub use self::name::WorkloadName;
use crate::admin_api::InterceptReport;

/// The built-in service of an agent that serves the API.
pub const SERVICE: &str = "workloads";

/// The protocol inside TLS.
pub const ALPN: &[u8] = b"mesh-workloads/1";

/// The protocol to which a reverse connection is upgraded: HTTP with the roles reversed.
pub const UPGRADE: &str = "ptth";

/// The protocol to which a connection to a port of a pod is upgraded: its bytes.
pub const PORT_UPGRADE: &str = "tcp";

/// In the response to an upgrade: the number of the service's connections that intercepts do not apply to.
pub const EARLIER_CONNECTIONS_HEADER: &str = "x-mesh-earlier-connections";

/// In the same response: why the intercept misses requests, percent-encoded.
pub const WARNING_HEADER: &str = "x-mesh-warning";

/// In the same response, without a value: taps in the pods redirect the requests, and miss those from inside a pod.
pub const TAP_HEADER: &str = "x-mesh-tap";

/// The longest head on a reverse connection, in bytes.
const HEAD_BYTES_MAX: usize = 4096;

/// The largest file of a workload, in bytes.
pub const FILE_BYTES_MAX: usize = 16 << 20;

/// The most files of a workload.
pub const FILES_MAX: usize = 64;

/// The most files of a pod.
pub const POD_FILES_MAX: usize = 256;

/// The most bytes of one source of variables, and of all variables together. Linux usually allows a process 2 MiB.
pub const VARIABLES_BYTES_MAX: usize = 1 << 20;

/// The key of [`Workload::host_aliases`] in [`Workload::withheld`].
pub const HOST_ALIASES: &str = "hostAliases";

/// The key of a pod's own search domains and name servers in [`Workload::withheld`].
pub const DNS_SETTINGS: &str = "DNS settings";

/// The keys in [`Workload::withheld`] whose reason is a warning about the whole workload: that it could not be read
/// again, and that it comes from a template. Released sessions show no other text of the agent.
pub const CURRENT_VALUES: &str = "current values";
pub const POD_SETTINGS: &str = "settings of a pod";

/// The most volumes of a workload.
pub const VOLUMES_MAX: usize = 16;

/// The longest value of a variable, in bytes. Linux allows 128 KiB for name and value together.
pub const VALUE_BYTES_MAX: usize = 127 << 10;

/// The time after which the agent ends a stream of events. The session opens a new one, so that the stream does not
/// hold up the drain of a proxy, and proxies check their grants again.
pub const EVENTS_DURATION: Duration = Duration::from_secs(20);

/// The workloads that a user may use.
#[derive(Debug, Serialize, Deserialize)]
pub struct WorkloadList {
    pub workloads: Vec<ServiceName>,
}

/// A workload, as one user may see it. It has no `Debug`, because values may be secrets.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    pub services: Vec<WorkloadService>,
    /// They are not in `services`, where released clients would offer them over TCP.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub udp_services: Vec<WorkloadService>,
    /// The host names of the Kubernetes Services that select the workload's pods.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub selected_by: Vec<ServiceName>,
    pub variables: BTreeMap<String, String>,
    /// The variables, objects and paths that the user does not get, each with the reason.
    pub withheld: BTreeMap<String, String>,
    /// The keys of `withheld` that are secrets.
    #[serde(default)]
    pub withheld_secrets: Vec<String>,
    pub files: Vec<PathBuf>,
    /// The files of a pod. They are not in `files`, because a session fails if it cannot create one of those.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub file_versions: BTreeMap<PathBuf, FileVersion>,
    /// Further entries for `file_versions`, in the directory of the service account.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub account_files: BTreeMap<PathBuf, FileVersion>,
    /// The directories whose files in `file_versions` change together.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub file_sets: Vec<PathBuf>,
    /// The mounts of `emptyDir` volumes, each with `/VOLUME/SUBPATH`. They are also in `withheld`, for released sessions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub empty_dirs: BTreeMap<PathBuf, PathBuf>,
    /// The entries of a pod's hosts file. They are also in `withheld`, for sessions that do not apply them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_aliases: BTreeMap<String, Vec<IpAddr>>,
    /// The servers that a pod queries in place of the agent's, if the agent may dial them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub name_servers: Vec<IpAddr>,
    #[serde(default)]
    pub volumes: Vec<WorkloadVolume>,
    /// Those of all users, without their activity.
    #[serde(default)]
    pub intercepts: Vec<InterceptReport>,
    /// The names that the agent resolves, as [`names::covers`] reads them.
    #[serde(default)]
    pub resolves: Vec<String>,
    /// The domains that complete short names at the agent.
    #[serde(default)]
    pub search_domains: Vec<String>,
    /// The ports of localhost that lead to the agent's localhost.
    #[serde(default)]
    pub sidecar_ports: Vec<u16>,
    /// The ports of localhost that lead to the pod's localhost.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pod_ports: Vec<u16>,
    /// The name of the setting for those, if the workload is in Kubernetes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod_ports_setting: Option<String>,
}

impl Workload {
    /// Returns the services of both protocols, those of TCP first.
    pub fn all_services(&self) -> impl Iterator<Item = &WorkloadService> {
        self.services.iter().chain(&self.udp_services)
    }
}

/// Describes a file that sessions keep up to date.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    pub sha256: String,
    pub mode: u32,
    pub is_secret: bool,
}

impl FileVersion {
    pub fn new(content: &[u8], mode: u32, is_secret: bool) -> Self {
        Self {
            sha256: sha256(content),
            mode,
            is_secret,
        }
    }
}

/// A directory that sessions can mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadVolume {
    pub name: ServiceName,
    /// The path at which the workload sees it.
    pub mount: PathBuf,
    /// Whether a mount may be writable.
    pub write: bool,
}

/// A service, as clients in the agent's network address it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadService {
    pub name: ServiceName,
    pub port: u16,
    /// Its host names.
    pub names: Vec<String>,
    #[serde(default)]
    pub is_http: bool,
    /// Whether its protocol is unknown, so that a session looks for HTTP on each connection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_be_http: bool,
    /// The port on which the original listens.
    pub address_port: Option<u16>,
    /// The original, if it has a host and a port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Set for a host with several ports: services with the same value share an address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub same_host_as: Option<ServiceName>,
    /// A second name of the service, which a grant may have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alias: Option<ServiceName>,
    /// Whether the host may have other ports too. A session with a name server then resolves `names` as the host of
    /// `address`, and gives the service no address of its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub prefers_dns: bool,
    /// Set in [`Workload::udp_services`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_udp: bool,
}

impl WorkloadService {
    /// Returns the key of its address in a session.
    pub fn host(&self) -> &ServiceName {
        self.same_host_as.as_ref().unwrap_or(&self.name)
    }
}

/// The query of a reverse connection, with the fields of an [`InterceptRule`].
/// Unknown parameters are rejected, because ignoring a condition would intercept the requests of others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReverseQuery {
    pub flag: Flag,
    #[serde(default)]
    pub serial: u32,
    pub header: Option<HeaderMatch>,
    pub path: Option<PathPrefix>,
    #[serde(default)]
    pub all: bool,
    #[serde(default)]
    pub copy: bool,
    #[serde(default)]
    pub expose: bool,
    /// Not a part of the rule. Left out unless set, because taps of earlier versions stay in pods, and reject it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub close_earlier: bool,
}

impl From<&InterceptRule> for ReverseQuery {
    fn from(rule: &InterceptRule) -> Self {
        Self {
            flag: rule.flag.clone(),
            serial: rule.serial,
            header: rule.header.clone(),
            path: rule.path.clone(),
            all: rule.all,
            copy: rule.copy,
            expose: rule.expose,
            close_earlier: false,
        }
    }
}

impl ReverseQuery {
    pub fn into_rule(self, service: ServiceName) -> InterceptRule {
        let mut rule = InterceptRule::new(service, self.flag);
        (rule.serial, rule.header, rule.path) = (self.serial, self.header, self.path);
        (rule.all, rule.copy, rule.expose) = (self.all, self.copy, self.expose);
        rule
    }

    pub fn has_http_options(&self) -> bool {
        self.header.is_some() || self.path.is_some() || self.copy
    }

    /// Whether the intercept also works for a protocol other than HTTP.
    pub fn takes_connections(&self) -> bool {
        self.all && !self.has_http_options()
    }

    /// Returns the path and query. With `expose`, `service` is the name of the workload.
    pub fn uri(&self, service: &ServiceName) -> String {
        // Only nested values cannot be encoded.
        let query = serde_urlencoded::to_string(self).unwrap_or_default();
        format!("/v1/services/{service}/reverse-connection?{query}")
    }
}

/// Reads an HTTP head from a buffered stream, and no byte after it. Not cancel-safe.
pub async fn read_head(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        if head.len() == HEAD_BYTES_MAX {
            return Err(io::Error::other("the HTTP head is too long"));
        }
        head.push(stream.read_u8().await?);
    }
    String::from_utf8(head).map_err(io::Error::other)
}

/// Returns the hash in hexadecimal digits.
pub fn sha256(content: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(digest::digest(&digest::SHA256, content).as_ref())
}

/// Returns the name of a service, and the longer names that Kubernetes gives it in `namespace`.
pub fn host_names(service: &str, namespace: Option<&NodeName>) -> Vec<String> {
    let mut names = vec![service.to_owned()];
    if let Some(namespace) = namespace {
        let own = format!(".svc.{}", super::kube::cluster_domain());
        let suffixes = ["", ".svc", ".svc.cluster.local", &own];
        names.extend(suffixes.map(|suffix| format!("{service}.{namespace}{suffix}")));
        names.dedup();
    }
    names
}

/// Returns whether `name` can name a variable. As in Kubernetes, it may contain dots and hyphens.
pub fn is_variable_name(name: &str) -> bool {
    name.len() <= 255
        && name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// Returns whether the environment of a process can hold `value`.
pub fn is_variable_value(value: &str) -> bool {
    value.len() <= VALUE_BYTES_MAX && !value.contains('\0')
}

/// Returns whether `name` is a DNS name without a final dot.
pub fn is_host_name(name: &str) -> bool {
    !name.ends_with('.') && rustls_pki_types::DnsName::try_from(name).is_ok()
}

/// Returns whether `path` is absolute, names a file, and has no `..`.
pub fn is_file_path(path: &Path) -> bool {
    path.is_absolute()
        && path.file_name().is_some()
        && path.components().all(|part| part != Component::ParentDir)
}
