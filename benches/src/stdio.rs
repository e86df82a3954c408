//! `stdio`: the CPU time of a download by ssh through `mesh forward --stdio`, and through a port of `mesh forward`.
//!
//! `mesh ssh` and `mesh ssh-config` make the former the `ProxyCommand` of ssh.

use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{ChildStdout, Command};
use std::time::Instant;

use anyhow::ensure;
use mesh_harness::sshd::Sshd;

use crate::loads::bulk::Moved;
use crate::machine::Machine;
use crate::process::{Process, cpu_of, descendants};
use crate::report::median;
use crate::report::ratios::Ratios;
use crate::subjects::node::{Node, binary, certs};
use crate::subjects::{Place, START_PATIENCE, Subject as _};

const ROUNDS: usize = 3;

const WARM_UP_BYTES: u64 = 8 << 20;
const MEASURED_BYTES: u64 = 64 << 20;

/// Runs the measurement, and prints the table.
pub(crate) fn run() -> anyhow::Result<()> {
    Machine::measure(|_| compare())
}

async fn compare() -> anyhow::Result<()> {
    let temp = tempfile::Builder::new().prefix("mesh-benches-").tempdir()?;
    let dir = temp.path();
    let sshd = Sshd::start(None)?;
    let place = Place::loopback(sshd.addr());
    let proxy = SocketAddr::new(place.near, place.port()?);
    let node = Node::mtu_1500(&[]).shards(1).quic_port(proxy.port());
    let mut tunnel = node.start(&place, dir)?;
    let [_, agent] = &mut tunnel.processes;
    agent.logged("connected to a proxy", START_PATIENCE).await?;
    certs(dir, &["issue", "user", "alice"])?;

    let target = format!("a1/{}", sshd.addr());
    let options = format!("forward --identity alice.pem --proxy {proxy}");
    let port = SocketAddr::new(place.entry, place.port()?);
    let mut command = Command::new(binary()?);
    command
        .args(options.split(' '))
        .arg("--json")
        .arg(format!("{port}:{target}"));
    let mut forward = Process::start(command, dir, "forward")?;
    forward.logged("\"ready\"", START_PATIENCE).await?;
    let proxy_command = proxy_command(&binary()?, &format!("{options} --stdio {target}"));

    let mut through_stdio = Vec::new();
    let mut through_port = Vec::new();
    for _ in 0..ROUNDS {
        let mut ssh = sshd.client("ssh", port)?;
        ssh.args(["-o", &proxy_command]);
        let download = Download::start(ssh, port, dir)?;
        let pids = descendants(download.ssh.id());
        ensure!(!pids.is_empty(), "ssh has no ProxyCommand");
        through_stdio.push(download.measure(&pids)?);

        let download = Download::start(sshd.client("ssh", port)?, port, dir)?;
        through_port.push(download.measure(&[forward.id()])?);
    }

    let mut ratios = Ratios::new();
    let mut add = |name: &str, value: fn(&Moved) -> f64| {
        let of = |rounds: &[Moved]| median(rounds.iter().map(value).collect()).unwrap_or(f64::NAN);
        ratios.add(name, of(&through_stdio), "a port", of(&through_port));
    };
    add("CPU time of --stdio, s per GiB", Moved::cpu_s_per_gib);
    add("its rate, Gbit/s", Moved::gbit_per_s);
    println!("{ratios}");
    Ok(())
}

fn proxy_command(binary: &Path, arguments: &str) -> String {
    format!("ProxyCommand='{}' {arguments}", binary.display())
}

/// An ssh that receives an endless stream.
#[derive(Debug)]
struct Download {
    ssh: Process,
    output: ChildStdout,
}

impl Download {
    /// Starts `ssh` with its options, and receives the bytes of the warm-up.
    fn start(mut ssh: Command, server: SocketAddr, dir: &Path) -> anyhow::Result<Self> {
        // With the default cipher, ssh itself would limit the rate.
        ssh.args(["-c", "aes128-gcm@openssh.com"])
            .arg(server.ip().to_string())
            .arg("cat /dev/zero");
        let (ssh, output) = Process::start_piped(ssh, dir, "ssh")?;
        let mut download = Self { ssh, output };
        download.receive(WARM_UP_BYTES)?;
        Ok(download)
    }

    fn measure(mut self, pids: &[u32]) -> anyhow::Result<Moved> {
        let before = cpu_of(pids)?;
        let began = Instant::now();
        self.receive(MEASURED_BYTES)?;
        Ok(Moved {
            bytes: MEASURED_BYTES,
            time: began.elapsed(),
            cpu: cpu_of(pids)?.saturating_sub(before),
        })
    }

    fn receive(&mut self, bytes: u64) -> anyhow::Result<()> {
        let received = io::copy(&mut (&mut self.output).take(bytes), &mut io::sink())?;
        ensure!(received == bytes, "ssh has ended:\n{}", self.ssh.log());
        Ok(())
    }
}
