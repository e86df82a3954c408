//! Nodes of the real binary, on loopback or in network namespaces.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStdin, Command};

use anyhow::ensure;
use bytes::Bytes;
use certs::Kind;
use http::Request;
use http_body_util::Full;
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::{curl, download};
use mesh_harness::http::{Answer, Client};
use mesh_harness::netns::Namespace;
use mesh_harness::ports::free_port;
use mesh_harness::probe::{self, Metrics};
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{Daemon, run};
use mesh_harness::sshd::Sshd;
use mesh_harness::{Result, web};

pub(super) const OVER_UDP: &str = "mesh_transport_connections{transport=\"udp\"}";
pub(super) const OVER_WEBSOCKET: &str = "mesh_transport_connections{transport=\"websocket\"}";

/// The config of a node that stays on UDP, however slow the machine is.
pub(super) const UDP_ONLY: &str = "[quic]\ntransport = \"udp\"\n";

/// The config of a node that does not try UDP.
pub(super) const WEBSOCKET_ONLY: &str = "[quic]\ntransport = \"websocket\"\n";

/// The headers with which a node opens a WebSocket. The key is the example of RFC 6455.
pub(super) const UPGRADE: [(&str, &str); 5] = [
    ("connection", "Upgrade"),
    ("upgrade", "websocket"),
    ("sec-websocket-version", "13"),
    ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ("sec-websocket-protocol", "mesh-transport.1"),
];

/// A fleet whose `web.pem` and `web.key` are a self-signed certificate for 127.0.0.1.
pub(super) struct WebCluster {
    pub(super) fleet: Fleet,
}

impl WebCluster {
    pub(super) fn new() -> Result<Self> {
        let fleet = Fleet::new(0, 0)?;
        let web = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
        fleet.write("web.pem", &web.cert.pem())?;
        fleet.write("web.key", &web.signing_key.serialize_pem())?;
        Ok(Self { fleet })
    }

    pub(super) fn dir(&self) -> &Path {
        self.fleet.dir()
    }

    /// Returns the command of a proxy with these config sections.
    pub(super) fn proxy(&self, name: &str, config: &str) -> Result<Command> {
        self.fleet.node(Kind::Proxy, name).text(config).command()
    }

    /// Returns the command of an agent that dials `proxy`. `config` continues the section `[agent]`.
    pub(super) fn agent(&self, name: &str, proxy: &str, config: &str) -> Result<Command> {
        let config =
            format!("[agent]\nproxies = [\"{proxy}\"]\nallow = [\"127.0.0.1:*\"]\n{config}");
        self.fleet.node(Kind::Agent, name).text(&config).command()
    }

    /// Returns the command `mesh forward` of a user.
    pub(super) fn forward(&self, proxy: &str, forward: &str) -> Result<Command> {
        self.fleet.issue(Kind::User, "alice")?;
        let args = [
            "forward",
            "--identity",
            "alice.pem",
            "--proxy",
            proxy,
            forward,
        ];
        binary::command(self.dir(), &args)
    }
}

/// Starts a program, and waits until its output contains `ready`.
pub(super) fn start(command: Command, ready: &str) -> Result<Process> {
    let mut process = Process::spawn(command)?;
    process.wait_for_log(ready)?;
    Ok(process)
}

/// Starts an agent, and checks that its first connection uses `transport`.
pub(super) fn connect(command: Command, transport: &str) -> Result<Process> {
    let agent = start(command, "connected to a proxy")?;
    let log = agent.log();
    let line = log
        .lines()
        .find(|line| line.contains("connected to a proxy"));
    let field = format!("transport=\"{transport}\"");
    ensure!(line.is_some_and(|line| line.contains(&field)), "{log}");
    Ok(agent)
}

/// The loopback addresses of a proxy.
pub(super) struct Ports {
    pub(super) quic: SocketAddr,
    pub(super) http: SocketAddr,
    pub(super) admin: SocketAddr,
}

impl Ports {
    pub(super) fn new() -> Result<Self> {
        Ok(Self {
            quic: free_port()?,
            http: free_port()?,
            admin: free_port()?,
        })
    }

    /// Returns the proxy's config. `more` continues the section `[quic]`.
    pub(super) fn config(&self, more: &str) -> String {
        let Self { quic, http, admin } = self;
        format!(
            "[admin]\nlisten = \"{admin}\"\n[[ingress]]\nkind = \"http\"\nlisten = \"{http}\"\n\
             [quic]\nlisten = \"{quic}\"\n{more}\n"
        )
    }

    pub(super) fn url(&self, agent: &str, target: SocketAddr, path: &str) -> String {
        format!("http://{}/client/{agent}/http/{target}{path}", self.http)
    }

    /// Downloads from a [`web`] server through `agent`, and checks the content.
    pub(super) fn download(&self, agent: &str, target: SocketAddr, bytes: u64) -> Result {
        let received = download(&[
            "--fail",
            &self.url(agent, target, &format!("/source/{bytes}")),
        ])?;
        ensure!(received == (bytes, web::digest(bytes)), "{received:?}");
        Ok(())
    }

    pub(super) async fn wait_for_metric(&self, series: &str, expected: f64) -> Result {
        probe::eventually(series, || async {
            let value = binary::metrics(self.admin).await?.get(series)?;
            ensure!(value == expected, "{value}, not {expected}");
            Ok(())
        })
        .await
    }
}

/// The series that counts TCP connections to the WebSocket listener with this result.
pub(super) fn requests(result: &str) -> String {
    format!("mesh_websocket_requests_total{{result=\"{result}\"}}")
}

/// Sends a request with the headers of [`UPGRADE`]. `changes` adds or replaces headers.
pub(super) async fn upgrade(
    server: SocketAddr,
    path: &str,
    changes: &[(&'static str, &str)],
) -> Result<Answer> {
    let mut request = Request::get(path).body(Full::<Bytes>::default())?;
    for (name, value) in UPGRADE.iter().chain(changes) {
        request.headers_mut().insert(*name, value.parse()?);
    }
    Client::connect(server).await?.ask(request).await
}

/// A public host with the address 203.0.113.10, and a private one with 203.0.113.20 and a firewall.
pub(crate) struct Hosts {
    pub(crate) public: Namespace,
    pub(crate) private: Namespace,
}

impl Hosts {
    pub(crate) fn new() -> Result<Self> {
        let (public, private) = (Namespace::new("public")?, Namespace::new("private")?);
        public.join(
            "wan",
            "203.0.113.10/24",
            &private,
            ("wan", "203.0.113.20/24"),
        )?;
        Ok(Self { public, private })
    }

    /// Replaces the rules for the private host's outgoing packets.
    pub(crate) fn firewall(&self, rules: &str) -> Result {
        filter(&self.private, "output", rules)
    }
}

/// Replaces all nftables rules of `host`.
pub(super) fn filter(host: &Namespace, hook: &str, rules: &str) -> Result {
    let chain = format!("chain rules {{\ntype filter hook {hook} priority 0\n{rules}\n}}");
    let script = format!("flush ruleset\ntable inet firewall {{\n{chain}\n}}");
    host.must("nft", &[&script]).map(drop)
}

pub(super) fn get(host: &Namespace, url: &str) -> Result<String> {
    let curl = curl(["--fail-with-body", "--max-time", "60", url])?;
    Ok(run(&mut host.moved(&curl))?.must()?.text())
}

/// Returns the metrics of the node whose admin API is at 127.0.0.1:7480 on `host`.
pub(super) fn metrics(host: &Namespace) -> Result<Metrics> {
    Metrics::parse(&get(host, "http://127.0.0.1:7480/metrics")?)
}

pub(super) fn metric(host: &Namespace, series: &str) -> Result<f64> {
    metrics(host)?.get(series)
}

pub(super) async fn wait_for_metric(host: &Namespace, series: &str, expected: f64) -> Result {
    probe::eventually(series, || async {
        let value = metric(host, series)?;
        ensure!(value == expected, "{value}, not {expected}");
        Ok(())
    })
    .await
}

/// Serves the files of `dir` at 127.0.0.1:8000, with the index page `hello`.
pub(super) fn file_server(host: &Namespace, dir: &Path) -> Result<Daemon> {
    fs::write(dir.join("index.html"), "hello")?;
    let mut server = host.command("python3")?;
    server
        .args(["-u", "-m", "http.server", "8000", "--bind", "127.0.0.1"])
        .current_dir(dir);
    Daemon::start_when(server, "Serving HTTP on")
}

/// Waits until the ingress at 127.0.0.1:8123 on `host` reaches the [`file_server`] of `agent`.
pub(super) async fn reaches(host: &Namespace, agent: &str) -> Result {
    let url = format!("http://127.0.0.1:8123/client/{agent}/http/127.0.0.1:8000/");
    let page = probe::eventually(&url, || async { get(host, &url) }).await?;
    ensure!(page == "hello", "{page}");
    Ok(())
}

/// An open ssh session that echoes its input.
pub(super) struct SshSession {
    process: Process,
    input: ChildStdin,
}

impl SshSession {
    /// Connects to 127.0.0.1:2222 on `host`.
    pub(super) fn open(host: &Namespace, sshd: &Sshd) -> Result<Self> {
        let ssh = host.moved(sshd.ssh("127.0.0.1:2222".parse()?)?.arg("cat"));
        let (process, input) = Process::spawn_with_input(ssh)?;
        let mut session = Self { process, input };
        session.echo("the first line")?;
        Ok(session)
    }

    /// `line` must differ from all earlier ones.
    pub(super) fn echo(&mut self, line: &str) -> Result {
        writeln!(self.input, "{line}")?;
        self.process.wait_for_log(line)
    }

    /// Checks that the session still works, and that it ends successfully.
    pub(super) fn close(mut self) -> Result {
        self.echo("the last line")?;
        drop(self.input);
        ensure!(self.process.wait()?.success(), "{}", self.process.log());
        Ok(())
    }
}
