//! `mesh doctor`: checks a host before or while a node runs on it.
//!
//! It uses the node's config and connects like the node, but marks its connections as checks, so that proxies do not
//! register it as the node.
//!
//! | file | content |
//! |---|---|
//! | `access.rs` | the access lists of the key and the config, on Windows |
//! | `host.rs` | UDP buffers, open files, certificates, and the services of an agent |
//! | `ipv6.rs` | names and addresses with IPv6, for listeners without it |
//! | `names.rs` | resolution of the names in the config |
//! | `ports.rs` | the TCP ports in the config |
//! | `path.rs` | the path to one address: handshake, clock, packet size, load balancer |
//! | `transport.rs` | UDP and WebSocket to one address, and TCP BBR |
//! | `processes.rs` | the processes that are connected under an agent's name |
//! | `prober.rs` | test connections |

mod access;
mod host;
mod ipv6;
mod names;
mod path;
mod ports;
mod prober;
mod processes;
mod transport;

use futures_util::StreamExt as _;
use futures_util::stream;
use mesh_config::{ConfigErrors, Loaded, NodeConfig, NodeSpec, WebSocketListen};
use mesh_io::clock::WallClock;
use mesh_io::net::SystemNetwork;
use mesh_link::connect::ClientRole;
use mesh_proto::labels;
use mesh_proto::remedy::Remedy;
use serde::{Deserialize, Serialize};

pub(crate) use self::access::check_access;
pub(crate) use self::host::OpenFiles;
pub(crate) use self::host::probe;
pub(crate) use self::ipv6::{IPV6_CHECK, check_ipv6};
pub(crate) use self::names::{ANY_LABEL, check_public_name};
use self::prober::Prober;
pub(crate) use self::processes::connected_processes;

/// Maximum number of concurrent checks of addresses.
const CONCURRENCY: usize = 8;

/// The result of all checks.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Examination {
    /// Number of findings that keep a node from working.
    pub errors: usize,
    /// Number of findings that need attention.
    pub warnings: usize,
    /// In a useful reading order.
    pub findings: Vec<Finding>,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// `config`, `certificate`, `access`, `files`, `buffers`, `name`, `ipv6`, `service`, `listen`, `port`, `proxy`, `clock`,
    /// `packets`, `transport` or `balancer`.
    pub check: String,
    /// How serious the finding is.
    pub state: Health,
    /// What the check found.
    pub found: String,
    /// What to do about it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub remedy: Option<Remedy>,
}

labels! {
    /// Severity of a finding.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Health {
        /// No problem.
        Ok = "ok",
        /// The node works, but not as well as it could, or may soon fail.
        Warning = "warning",
        /// Something does not work.
        Error = "error",
    }
}

impl Finding {
    pub(crate) fn ok(check: &str, found: impl Into<String>) -> Self {
        Self {
            check: check.to_owned(),
            state: Health::Ok,
            found: found.into(),
            remedy: None,
        }
    }

    pub(crate) fn warning(
        check: &str,
        found: impl Into<String>,
        remedy: impl Into<Remedy>,
    ) -> Self {
        Self {
            state: Health::Warning,
            remedy: Some(remedy.into()),
            ..Self::ok(check, found)
        }
    }

    /// A warning of the config, whose text contains its remedy.
    pub(crate) fn config_warning(text: impl Into<String>) -> Self {
        Self {
            state: Health::Warning,
            ..Self::ok("config", text)
        }
    }

    pub(crate) fn error(check: &str, found: impl Into<String>, remedy: impl Into<Remedy>) -> Self {
        Self {
            state: Health::Error,
            remedy: Some(remedy.into()),
            ..Self::ok(check, found)
        }
    }
}

impl From<Vec<Finding>> for Examination {
    fn from(findings: Vec<Finding>) -> Self {
        let count = |state| findings.iter().filter(|it| it.state == state).count();
        Self {
            errors: count(Health::Error),
            warnings: count(Health::Warning),
            findings,
        }
    }
}

/// Checks this host, and the config if one was given. `running` has the open files of the running node of that
/// config, if there is one.
pub(crate) async fn examine(
    config: Option<&Result<Loaded, ConfigErrors>>,
    running: Option<OpenFiles>,
    clock: &WallClock,
) -> Examination {
    let mut findings = Vec::new();
    let node = match config {
        None => {
            findings.push(Finding {
                remedy: Some(
                    "use --config FILE to check its proxies, names and certificates too".into(),
                ),
                ..Finding::ok("config", "no config given")
            });
            None
        }
        Some(Ok(loaded)) => {
            let warnings = loaded.warnings.iter();
            findings.extend(warnings.map(|it| Finding::config_warning(it.as_str())));
            Some(loaded.clone().into_settings().0)
        }
        Some(Err(errors)) => {
            findings.extend(
                errors
                    .iter()
                    .map(|error| Finding::error("config", error.problem(), &error.remedy)),
            );
            None
        }
    };
    let node = node.as_ref();
    findings.extend(node.and_then(|node| host::certificate(node.common(), clock)));
    findings.extend(node.map(host::renewal));
    findings.push(host::files(node.map(|node| node.common()), running));
    findings.push(host::buffers());
    if let Some(spec) = node {
        let node = &spec.base;
        if let NodeConfig::Proxy(_) = node {
            findings.push(host::cores());
        }
        findings.extend(names::check(node, &spec.transport).await);
        if let NodeConfig::Proxy(proxy) = node {
            findings.extend(check_ipv6(spec, proxy, &[]).await);
        }
        findings.extend(check_paths(spec).await);
        if let NodeConfig::Agent(agent) = node {
            findings.extend(host::services(agent).await);
        }
    }
    findings.into()
}

/// Checks the node's own listeners and the paths to all proxies in the config.
async fn check_paths(spec: &NodeSpec<NodeConfig>) -> Vec<Finding> {
    let node = &spec.base;
    let (role, addresses) = match node {
        NodeConfig::Agent(agent) => (ClientRole::Agent, &agent.proxies),
        NodeConfig::Proxy(proxy) => (ClientRole::Peer, &proxy.peers),
    };
    let prober = &match Prober::new(node.common(), &spec.transport, role) {
        Ok(prober) => prober,
        Err(error) => {
            return vec![Finding::error(
                "proxy",
                error.to_string(),
                "report this as a bug",
            )];
        }
    };
    let mut findings = Vec::new();
    let mut is_running = false;
    if let NodeConfig::Proxy(proxy) = node {
        let own = path::check_self(prober, proxy).await;
        is_running = own.is_running;
        findings.extend(own.findings);
    }
    let websocket_listen = spec.transport.websocket_listen;
    findings.extend(ports::check(spec, is_running));
    let checks: Vec<Vec<path::CheckedPath>> = stream::iter(addresses)
        .map(|address| path::check_address(prober, address))
        .buffered(CONCURRENCY)
        .collect()
        .await;
    let uses_websocket = checks.iter().flatten().any(|path| path.uses_websocket);
    findings.extend(checks.into_iter().flatten().flat_map(|path| path.findings));
    if uses_websocket {
        findings.extend(transport::congestion_control());
    } else if matches!(node, NodeConfig::Proxy(_)) && websocket_listen != WebSocketListen::Off {
        // Only advice, because all agents of this proxy may use UDP.
        findings.extend(transport::congestion_control().map(|finding| Finding {
            state: Health::Ok,
            ..finding
        }));
    }
    findings
}

/// The network of this host.
static NETWORK: SystemNetwork = SystemNetwork;
