//! The messages that a node sends to systemd: the protocol of sd_notify(3) on a real socket.

use std::io::ErrorKind;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use anyhow::{bail, ensure};
use certs::Kind;
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::probe::PATIENCE;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, http};

/// The receiver of a node's messages to `NOTIFY_SOCKET`.
struct Supervisor {
    fleet: Fleet,
    socket: UnixDatagram,
}

impl Supervisor {
    fn new() -> Result<Self> {
        let fleet = Fleet::new(1, 1)?;
        let socket = UnixDatagram::bind(fleet.dir().join("notify"))?;
        socket.set_read_timeout(Some(PATIENCE))?;
        Ok(Self { fleet, socket })
    }

    fn path(&self) -> &Path {
        self.fleet.dir()
    }

    /// Starts a node as systemd does, with this watchdog timeout.
    fn start(&self, kind: Kind, name: &str, config: &str, watchdog: Duration) -> Result<Process> {
        let mut command = self.fleet.node(kind, name).text(config).command()?;
        command
            .env("NOTIFY_SOCKET", self.path().join("notify"))
            .env("WATCHDOG_USEC", watchdog.as_micros().to_string());
        Process::spawn(command)
    }

    /// Receives messages until one contains `line`; returns the lines of all of them.
    fn receive_until(&self, line: &str) -> Result<Vec<String>> {
        let mut received = Vec::new();
        let mut buffer = [0; 4096];
        loop {
            let length = match self.socket.recv(&mut buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    bail!("no {line}, but {received:?}")
                }
                Err(error) => return Err(error.into()),
            };
            let message = std::str::from_utf8(&buffer[..length])?;
            received.extend(message.lines().map(str::to_owned));
            if message.lines().any(|text| text == line) {
                return Ok(received);
            }
        }
    }
}

fn has(received: &[String], beginning: &str) -> bool {
    received.iter().any(|line| line.starts_with(beginning))
}

/// A proxy reports that it is ready after it has joined, and sends watchdog messages and its status until it ends.
#[tokio::test]
async fn proxy_reports_its_state_to_systemd() -> Result {
    let supervisor = Supervisor::new()?;
    let (quic, metrics, closed_port) = (free_port()?, free_port()?, free_port()?);
    let config = format!(
        "[quic]\nlisten = \"{quic}\"\n[metrics]\nlisten = \"{metrics}\"\n\
         [proxy]\npeers = [\"{closed_port}\"]\njoin_deadline = \"1s\"\ndrain_notice = \"1s\"\n"
    );
    let mut proxy =
        supervisor.start(Kind::Proxy, "proxy-1", &config, Duration::from_millis(300))?;
    let before = supervisor.receive_until("READY=1")?;
    // While a proxy joins, it sends watchdog messages and extends the start timeout.
    ensure!(
        has(&before, "STATUS=joining")
            && has(&before, "WATCHDOG=1")
            && has(&before, "EXTEND_TIMEOUT_USEC="),
        "{before:?}"
    );
    ensure!(http::get(metrics, "/readyz").await?.status == 200);
    let up = supervisor.receive_until("WATCHDOG=1")?;
    ensure!(!has(&up, "EXTEND_TIMEOUT_USEC="), "{up:?}");

    proxy.signal("HUP")?;
    let reloading = supervisor.receive_until("RELOADING=1")?;
    ensure!(has(&reloading, "MONOTONIC_USEC="), "{reloading:?}");
    supervisor.receive_until("READY=1")?;

    proxy.signal("TERM")?;
    supervisor.receive_until("STOPPING=1")?;
    // The watchdog messages continue until the process ends.
    let leaving = [
        supervisor.receive_until("WATCHDOG=1")?,
        supervisor.receive_until("WATCHDOG=1")?,
    ]
    .concat();
    ensure!(
        has(&leaving, "EXTEND_TIMEOUT_USEC=") && has(&leaving, "STATUS=draining"),
        "{leaving:?}"
    );
    ensure!(proxy.wait()?.success(), "{}", proxy.log());
    Ok(())
}

/// An agent without a proxy reports that it is ready, with its status, because a restart would not help.
#[test]
fn agent_without_a_proxy_is_ready() -> Result {
    let supervisor = Supervisor::new()?;
    let config = format!("[agent]\nproxies = [\"{}\"]\n", free_port()?);
    let mut agent = supervisor.start(Kind::Agent, "a1", &config, Duration::from_secs(1))?;
    let received = supervisor.receive_until("READY=1")?;
    ensure!(has(&received, "STATUS=not connected"), "{received:?}");
    agent.signal("TERM")?;
    supervisor.receive_until("STOPPING=1")?;
    ensure!(agent.wait()?.success(), "{}", agent.log());
    Ok(())
}

#[test]
fn an_agent_that_waits_to_enrol_counts_as_started() -> Result {
    let supervisor = Supervisor::new()?;
    let bundle = format!(
        "certs bundle enrol web --dir . --proxy {} --output web.join",
        free_port()?
    );
    binary::must(supervisor.path(), &Vec::from_iter(bundle.split(' ')))?;
    let mut command = binary::command(supervisor.path(), &["--join", "web.join"])?;
    command
        .env("NOTIFY_SOCKET", supervisor.path().join("notify"))
        .env("WATCHDOG_USEC", "900000");
    let _agent = Process::spawn(command)?;
    supervisor.receive_until("READY=1")?;
    supervisor.receive_until("WATCHDOG=1").map(drop)
}
