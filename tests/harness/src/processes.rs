//! A fleet of processes of the `mesh` binary, with their certificates and config files in one directory.
//!
//! ```no_run
//! use mesh_harness::processes::Fleet;
//!
//! let fleet = Fleet::new(1, 1)?;
//! let _proxy = fleet.proxy(0).table("proxy", "drain_notice = '0s'").start()?;
//! let _agent = fleet.agent("a1", &[fleet.proxies[0].quic]).connect()?;
//! # anyhow::Ok(())
//! ```
//!
//! | file | content |
//! |---|---|
//! | `node.rs` | the builder of a node's config and process |
//! | `mesh.rs` | proxies that are peers, and their agents, with admin listeners and short timers |
//! | `pair.rs` | one proxy and its agent with default timers, and checks of both |

mod mesh;
mod node;
mod pair;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Context as _;
use certs::{Kind, Request, Validity};
use tempfile::{NamedTempFile, TempDir};

pub use self::mesh::SHORT_TIMERS;
pub use self::node::NodeBuilder;
pub use self::pair::tcp_ingress;
use crate::binary::Process;
use crate::pki::{DAYS, Pki};
use crate::ports::free_port;
use crate::{Result, command_line};

/// The cluster of a fleet, unless the test brings its own authority.
pub const CLUSTER: &str = "test.example.com";

/// A proxy, running or not. Its config may use any of its ports.
pub struct Proxy {
    /// The proxy's name.
    pub name: String,
    /// The QUIC address for agents and peers.
    pub quic: SocketAddr,
    /// The address for an `http` ingress.
    pub http: SocketAddr,
    /// The address for the admin listener.
    pub admin: SocketAddr,
    /// The address for the listener of metrics.
    pub metrics: SocketAddr,
    /// The process, if the proxy is running.
    pub process: Option<Process>,
}

impl Proxy {
    /// Returns the URL of the admin listener, for `--admin`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.admin)
    }

    /// Returns the process, or an error if the proxy is not running.
    pub fn running(&mut self) -> Result<&mut Process> {
        self.process.as_mut().context("the proxy is not running")
    }
}

/// A running agent.
pub struct Agent {
    /// The address of the admin listener.
    pub admin: SocketAddr,
    /// The process.
    pub process: Process,
}

/// A cluster's authority, a directory for the files of its nodes, and their ports.
pub struct Fleet {
    // Dropped in this order: the agents first, then the proxies, then the files.
    /// The agents that [`Fleet::start_agent`] or [`Fleet::start_pair`] has started.
    pub agents: Vec<Agent>,
    /// All proxies, running or not.
    pub proxies: Vec<Proxy>,
    /// An address for the metrics of each agent that has a certificate from the start.
    pub agent_metrics: Vec<SocketAddr>,
    /// The authority, whose files are `ca.pem` and `ca.key`.
    pub pki: Pki,
    /// The addresses of the ingresses of [`Fleet::start_pair`].
    ingresses: Vec<SocketAddr>,
    /// The start of the paths of certificates and keys.
    prefix: &'static str,
    dir: TempDir,
}

impl Fleet {
    /// Issues certificates for `proxy-1`, `a1` and so on, and chooses their ports. Starts no node.
    pub fn new(proxies: usize, agents: usize) -> Result<Self> {
        Self::of(Pki::new(CLUSTER)?)?.with_nodes(proxies, agents)
    }

    /// As [`Self::new`], but the certificates are in the directory `certs`, as `mesh certs` writes them by default.
    pub fn installed(proxies: usize, agents: usize) -> Result<Self> {
        Self::create(Pki::new(CLUSTER)?, "certs/")?.with_nodes(proxies, agents)
    }

    /// Returns a fleet of this authority, without nodes.
    pub fn of(pki: Pki) -> Result<Self> {
        Self::create(pki, "")
    }

    fn create(pki: Pki, prefix: &'static str) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-fleet-").tempdir()?;
        let certificates = dir.path().join(prefix);
        fs::create_dir_all(&certificates)?;
        pki.authority().save(&certificates)?;
        Ok(Self {
            agents: Vec::new(),
            proxies: Vec::new(),
            agent_metrics: Vec::new(),
            pki,
            ingresses: Vec::new(),
            prefix,
            dir,
        })
    }

    pub(crate) fn with_nodes(mut self, proxies: usize, agents: usize) -> Result<Self> {
        for number in 1..=proxies {
            let name = format!("proxy-{number}");
            self.issue(Kind::Proxy, &name)?;
            self.proxies.push(Proxy {
                name,
                quic: free_port()?,
                http: free_port()?,
                admin: free_port()?,
                metrics: free_port()?,
                process: None,
            });
        }
        for number in 1..=agents {
            self.issue(Kind::Agent, &format!("a{number}"))?;
            self.agent_metrics.push(free_port()?);
        }
        Ok(self)
    }

    /// Returns the directory in which the nodes run.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Writes `NAME.pem` and `NAME.key`, which must not exist.
    pub fn issue(&self, kind: Kind, name: &str) -> Result {
        let request = Request::new(kind, name.parse()?, Validity::days(DAYS)?);
        let issued = self.pki.authority().issue(&request)?;
        issued.save(&self.dir().join(self.prefix))?;
        Ok(())
    }

    /// Replaces a file atomically, because nodes watch their files. Only its owner can read it.
    pub fn write(&self, file: &str, text: &str) -> Result {
        let fresh = NamedTempFile::new_in(self.dir())?;
        fs::write(&fresh, text)?;
        fresh.persist(self.dir().join(file))?;
        Ok(())
    }

    /// Returns the QUIC addresses of all proxies.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.proxies.iter().map(|proxy| proxy.quic).collect()
    }

    /// Begins the config of a node, with its role and its certificate.
    pub fn node(&self, kind: Kind, name: &str) -> NodeBuilder<'_> {
        NodeBuilder::new(self, kind, name)
    }

    /// Begins the config of one of [`Self::proxies`], with its QUIC address.
    pub fn proxy(&self, index: usize) -> NodeBuilder<'_> {
        let proxy = &self.proxies[index];
        self.node(Kind::Proxy, &proxy.name)
            .listen("quic", proxy.quic)
    }

    /// Begins the config of an agent that connects to `proxies`.
    pub fn agent(&self, name: &str, proxies: &[SocketAddr]) -> NodeBuilder<'_> {
        self.node(Kind::Agent, name)
            .addresses("agent", "proxies", proxies)
    }

    /// Writes a complete config to `NAME.toml`, and starts a node with it. Does not wait for the node.
    pub fn spawn(&self, name: &str, config: &str) -> Result<Process> {
        let file = format!("{name}.toml");
        self.write(&file, config)?;
        Process::start(self.dir(), &["--config", &file])
    }

    /// Runs `mesh ARGS`, which must exit with `code`. Returns its standard output and standard error.
    pub fn exits(&self, args: &[&str], code: i32) -> Result<(String, String)> {
        command_line::exits(self.dir(), args, code)
    }
}
