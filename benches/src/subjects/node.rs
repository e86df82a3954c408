//! `node` itself: the real binary, as a proxy with a `tcp` or `udp` ingress and an agent.

use std::env;
use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Context as _, ensure};

use super::{Place, Subject, Tunnel};
use crate::link::udp::UdpLink;
use crate::process::{Process, run};

/// The name of the subject that uses the WebSocket transport.
pub(crate) const WEBSOCKET: &str = "node, WebSocket";

/// The line of `[quic]` that selects that transport.
const WEBSOCKET_ONLY: &str = "transport = \"websocket\"\n";

/// The name of the subject with packets of 1500 bytes.
pub(crate) const NODE_1500: &str = "node, MTU 1500";

/// The name of the build that `--peer node=PATH` adds.
pub(crate) const OTHER_NODE: &str = "other node, MTU 1500";

/// The binary that `--binary` has selected.
static SELECTED: OnceLock<PathBuf> = OnceLock::new();

/// The maximum UDP payload for packets of 1500 bytes, also with IPv6 headers.
const MTU_1500: u16 = 1452;

/// A proxy and an agent.
#[derive(Debug, Default, Clone)]
pub(crate) struct Node {
    name: String,
    /// Lines for the section `[quic]` of both configs.
    quic: String,
    /// The number of the proxy's threads, if it is not the default.
    shards: Option<usize>,
    /// The limit of streams, if it is not the default.
    streams_max: Option<usize>,
    /// The proxy's port for QUIC, if the caller selects it.
    quic_port: Option<u16>,
    /// The values of `--set` for both processes.
    settings: Vec<String>,
    /// Another binary than the one in the directory of this program.
    binary: Option<PathBuf>,
    /// What precedes the address that the agent dials, if that is a URL.
    scheme: &'static str,
}

impl Node {
    /// With the default config, which uses large packets on loopback.
    pub(crate) fn new(settings: &[String]) -> Self {
        Self {
            name: "node".into(),
            quic: String::new(),
            shards: None,
            streams_max: None,
            quic_port: None,
            settings: settings.to_vec(),
            binary: None,
            scheme: "",
        }
    }

    /// With packets for a path MTU of 1500 bytes.
    pub(crate) fn mtu_1500(settings: &[String]) -> Self {
        let mut node = Self::new(settings).called(NODE_1500);
        let _ = writeln!(node.quic, "mtu_max = {MTU_1500}");
        node
    }

    /// With QUIC's packets in a WebSocket.
    pub(crate) fn websocket(settings: &[String]) -> Self {
        let mut node = Self::new(settings).called(WEBSOCKET);
        node.quic.push_str(WEBSOCKET_ONLY);
        node
    }

    /// With a WebSocket that has no TLS around it, as behind a load balancer that ends TLS.
    pub(crate) fn plain_websocket(settings: &[String]) -> Self {
        Self {
            scheme: "http://",
            ..Self::websocket(settings).called("node, WebSocket without TLS")
        }
    }

    /// This subject with the binary of `build`, whose name replaces "node" in its own.
    pub(crate) fn with_build_of(self, build: &Self) -> Self {
        let label = build.name.trim_end_matches(", MTU 1500");
        Self {
            name: self.name.replacen("node", label, 1),
            binary: build.binary.clone(),
            ..self
        }
    }

    pub(crate) fn is_websocket(&self) -> bool {
        self.quic.contains(WEBSOCKET_ONLY)
    }

    /// Another build, with packets for a path MTU of 1500 bytes.
    pub(crate) fn other(name: &str, binary: PathBuf, settings: &[String]) -> Self {
        Self {
            binary: Some(binary),
            ..Self::mtu_1500(settings).called(name)
        }
    }

    /// With another congestion controller.
    pub(crate) fn congestion(mut self, name: &str) -> Self {
        let _ = writeln!(self.quic, "congestion = {name:?}");
        self.called(&format!("node, {name}"))
    }

    /// With another limit of streams than the default.
    pub(crate) fn streams_max(mut self, streams: usize) -> Self {
        self.streams_max = Some(streams);
        self
    }

    /// With this number of threads in the proxy.
    pub(crate) fn shards(mut self, shards: usize) -> Self {
        self.shards = Some(shards);
        self
    }

    /// With this port for QUIC at the proxy.
    pub(crate) fn quic_port(mut self, port: u16) -> Self {
        self.quic_port = Some(port);
        self
    }

    /// The lines for the section `[quic]` that distinguish this subject.
    pub(crate) fn quic(&self) -> &str {
        &self.quic
    }

    /// The path of this subject's binary.
    pub(crate) fn binary(&self) -> anyhow::Result<PathBuf> {
        self.binary.clone().map_or_else(binary, Ok)
    }

    fn called(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    /// Starts both processes. `ingress` has the keys of the ingress, except for its address and its limit.
    pub(crate) fn start_with(
        &self,
        place: &Place,
        dir: &Path,
        ingress: &str,
    ) -> anyhow::Result<Tunnel> {
        certificates(dir)?;
        let entry = SocketAddr::new(place.entry, place.port()?);
        let quic_port = self.quic_port.map_or_else(|| place.port(), Ok)?;
        let quic = SocketAddr::new(place.near, quic_port);
        let link = place
            .udp_link
            .clone()
            .map(|link| UdpLink::new(link, quic))
            .transpose()?;
        // The agent uses this address, and the proxy must also advertise it.
        let dialled = link.as_ref().map_or(quic, UdpLink::addr);
        let scheme = self.scheme;
        let target = target(place);
        let connections_max = if place.is_udp { 100_000 } else { 20_000 };
        let line = |key: &str, value: Option<usize>| {
            value.map_or_else(String::new, |value| format!("{key} = {value}\n"))
        };
        let limits = self.quic.clone() + &line("streams_max", self.streams_max);
        let shards = line("shards", self.shards);
        // With namespaces, users connect from outside the proxy's host.
        let open = if entry.ip().is_loopback() {
            ""
        } else {
            "open = true\n"
        };
        fs::write(
            dir.join("proxy.toml"),
            format!(
                "role = \"proxy\"\n{PROXY_TLS}[quic]\nlisten = \"{quic}\"\n\
                 advertise = [\"{dialled}\"]\n{limits}{shards}{USER_GRANT}\
                 [[ingress]]\nlisten = \"{entry}\"\nconnections_max = {connections_max}\n{open}{ingress}"
            ),
        )?;
        fs::write(
            dir.join("agent.toml"),
            format!(
                "role = \"agent\"\n{AGENT_TLS}[quic]\n{limits}\
                 [agent]\nproxies = [\"{scheme}{dialled}\"]\nallow = [\"{target}\"]\n"
            ),
        )?;
        let binary = self.binary()?;
        let start = |mut command: Command, name: &str| {
            command.args(["--config", &format!("{name}.toml")]);
            for setting in &self.settings {
                command.args(["--set", setting]);
            }
            Process::start(command, dir, name)
        };
        Ok(Tunnel {
            entry,
            processes: [
                start(place.near_command(&binary), "proxy")?,
                start(place.far_command(&binary), "agent")?,
            ],
            _link: link,
        })
    }
}

impl Subject for Node {
    fn name(&self) -> &str {
        &self.name
    }

    fn start(&self, place: &Place, dir: &Path) -> anyhow::Result<Tunnel> {
        let kind = if place.is_udp {
            "kind = \"udp\"\nidle_timeout = \"1h\""
        } else {
            "kind = \"tcp\""
        };
        let ingress = format!("{kind}\nagent = \"a1\"\ntarget = \"{}\"\n", target(place));
        self.start_with(place, dir, &ingress)
    }
}

/// The service as the target of an ingress, and as a rule of an agent.
fn target(place: &Place) -> String {
    let prefix = if place.is_udp { "udp:" } else { "" };
    format!("{prefix}{}", place.target)
}

pub(crate) const PROXY_TLS: &str =
    "[tls]\nca = \"ca.pem\"\ncert = \"proxy-1.pem\"\nkey = \"proxy-1.key\"\n";
pub(crate) const AGENT_TLS: &str = "[tls]\nca = \"ca.pem\"\ncert = \"a1.pem\"\nkey = \"a1.key\"\n";

/// The grant of the user who runs `mesh forward`.
pub(crate) const USER_GRANT: &str = "[[grant]]\nwho = [\"user:alice\"]\nmay = [\"dial\"]\n";

/// Creates an authority, and certificates of a proxy `proxy-1` and an agent `a1`.
pub(crate) fn certificates(dir: &Path) -> anyhow::Result<()> {
    certs(dir, &["init", "--cluster", "bench.example.com"])?;
    certs(dir, &["issue", "proxy", "proxy-1"])?;
    certs(dir, &["issue", "agent", "a1"])
}

/// Runs `mesh certs` in `dir`.
pub(crate) fn certs(dir: &Path, args: &[&str]) -> anyhow::Result<()> {
    let mut command = Command::new(binary()?);
    command.arg("certs").args(args).args(["--dir", "."]);
    run(command.current_dir(dir))
}

/// Writes the config of a node with its section `[tls]`, and returns the command that runs it in `dir`.
pub(crate) fn node_command(dir: &Path, name: &str, config: &str) -> anyhow::Result<Command> {
    let file = format!("{name}.toml");
    let tls = format!("[tls]\nca = \"ca.pem\"\ncert = \"{name}.pem\"\nkey = \"{name}.key\"\n");
    fs::write(dir.join(&file), format!("{config}{tls}"))?;
    let mut command = Command::new(binary()?);
    command.args(["--config", &file]);
    Ok(command)
}

/// Selects the binary to measure.
pub(crate) fn select(path: &Path) -> anyhow::Result<()> {
    // The processes run in other directories.
    let path = std::path::absolute(path)?;
    ensure!(
        path.is_file(),
        "--binary: {} does not exist",
        path.display()
    );
    SELECTED.get_or_init(|| path);
    Ok(())
}

/// The path of the selected binary, or else of `mesh` in the directory of this program.
pub(crate) fn binary() -> anyhow::Result<PathBuf> {
    if let Some(selected) = SELECTED.get() {
        return Ok(selected.clone());
    }
    let node = env::current_exe()?.with_file_name("mesh");
    ensure!(
        node.exists(),
        "{} does not exist: build it with the same profile, or name another with --binary",
        node.display()
    );
    Ok(node)
}

/// Builds `mesh` with the profile of this program, if it was started by `cargo run` without `--binary`. Otherwise
/// uses the existing binary.
pub(crate) fn build() -> anyhow::Result<()> {
    let Some(cargo) = env::var_os("CARGO").filter(|_| SELECTED.get().is_none()) else {
        return binary().map(drop);
    };
    let mut command = Command::new(cargo);
    command
        // Build both packages, as this program was built. Otherwise cargo would select other features and rebuild all
        // dependencies.
        .args(["build", "--locked", "-p", "node", "-p", "mesh-benches"])
        .args(["--bin", "mesh", "--bin", "mesh-benches"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    if !cfg!(debug_assertions) {
        command.arg("--release");
    }
    let status = command.status().context("cargo")?;
    ensure!(status.success(), "could not build mesh: {status}");
    binary().map(drop)
}
