//! nftables drops UDP: agents, users and proxies connect over WebSocket, and return when the rule is removed.

use std::fs;
use std::process::Command;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::netns::Namespace;
use mesh_harness::programs::{Daemon, run};
use mesh_harness::sshd::Sshd;
use tempfile::TempDir;

use super::support::{
    Hosts, OVER_UDP, OVER_WEBSOCKET, SshSession, UDP_ONLY, WebCluster, connect, file_server,
    filter, metric, reaches, start, wait_for_metric,
};

const TRIAL: &str = include_str!("../../../docs/start/trial.md");
const DROP_UDP: &str = "meta l4proto udp drop";
const PROXY: &str = "203.0.113.10:7443";

/// The trial of the manual, with its addresses, config and commands. Only the port of sshd differs, and both
/// hosts share one directory.
struct FirstUse {
    agent: Process,
    _proxy: Process,
    _web: Daemon,
    sshd: Sshd,
    shell: ReadmeShell,
}

impl FirstUse {
    fn start(hosts: &Hosts) -> Result<Self> {
        let sshd = Sshd::start_in(&hosts.private)?;
        let (_, text) = TRIAL
            .split_once("\n## Two machines")
            .context("no section")?;
        let text = text
            .replace("127.0.0.1:22\"", &format!("{}\"", sshd.addr()))
            .replace("127.0.0.1:22 ", &format!("{} ", sshd.addr()));
        let shell = ReadmeShell {
            text,
            dir: tempfile::tempdir()?,
        };
        let dir = shell.dir.path();
        fs::create_dir(dir.join("bin"))?;
        std::os::unix::fs::symlink(binary::path()?, dir.join("bin/mesh"))?;
        fs::create_dir(dir.join("mesh"))?;
        for verb in ["init", "bundle proxy", "bundle agent"] {
            let mut command = shell.command(&hosts.public, &format!("mesh certs {verb}"))?;
            run(command.current_dir(dir.join("mesh")))?.must()?;
        }
        let config = shell
            .text
            .split("```")
            .find_map(|block| block.strip_prefix("toml\n"));
        fs::write(dir.join("mesh/proxy.toml"), config.context("no config")?)?;
        Ok(Self {
            _web: file_server(&hosts.private, dir)?,
            _proxy: start(
                shell.command(&hosts.public, "mesh --config")?,
                "proxy started",
            )?,
            agent: connect(
                shell.command(&hosts.private, "mesh --role agent")?,
                "websocket",
            )?,
            sshd,
            shell,
        })
    }

    fn curl(&self, hosts: &Hosts) -> Result {
        let page = run(&mut self.shell.command(&hosts.public, "curl ")?)?
            .must()?
            .text();
        ensure!(page == "hello", "{page}");
        Ok(())
    }
}

struct ReadmeShell {
    text: String,
    dir: TempDir,
}

impl ReadmeShell {
    /// Returns the first command of the text that starts with `prefix`.
    fn command(&self, host: &Namespace, prefix: &str) -> Result<Command> {
        let line = self.text.lines().find(|line| line.starts_with(prefix));
        let line = line.with_context(|| format!("the trial has no `{prefix}`"))?;
        let path = format!(
            "{}/bin:{}",
            self.dir.path().display(),
            std::env::var("PATH")?
        );
        let mut shell = host.command("sh")?;
        shell
            .args(["-c", &format!("exec {line}")])
            .env("PATH", path)
            .current_dir(&self.dir);
        Ok(shell)
    }
}

/// Removes the firewall's rules, and resets the TCP connection. A dialer that replaces its TCP connection tries UDP at
/// once, and not after a minute.
fn allow_udp(hosts: &Hosts) -> Result {
    hosts.firewall("")?;
    let reset = hosts
        .private
        .must("ss", &["--kill", "-Htn", "dst", PROXY])?;
    ensure!(
        reset.contains(PROXY),
        "ss reset no connection: it needs a kernel with CONFIG_INET_DIAG_DESTROY"
    );
    Ok(())
}

/// The packets are dropped on their way, so the agent's system reports no error.
#[test]
fn agents_connect_where_udp_is_dropped() -> Result {
    let hosts = Hosts::new()?;
    filter(&hosts.public, "input", DROP_UDP)?;
    let mut mesh = FirstUse::start(&hosts)?;
    mesh.curl(&hosts)?;
    SshSession::open(&hosts.public, &mesh.sshd)?.close()?;

    let warning = "no answer over UDP, connected over WebSocket: allow outgoing UDP port 7443 and its replies";
    mesh.agent.wait_for_log(warning)?;
    assert_eq!(mesh.agent.log().matches(warning).count(), 1);
    assert_eq!(metric(&hosts.public, OVER_WEBSOCKET)?, 1.0);
    assert_eq!(metric(&hosts.public, OVER_UDP)?, 0.0);
    let agents = binary::command(mesh.shell.dir.path(), &["agents"])?;
    let agents = run(&mut hosts.public.moved(&agents))?.must()?.text();
    ensure!(
        agents.contains("TRANSPORT") && agents.contains("websocket"),
        "{agents}"
    );
    mesh.agent.signal("TERM")?;
    ensure!(mesh.agent.wait()?.success(), "{}", mesh.agent.log());
    Ok(())
}

/// The agent's own host drops the packets, so sending them fails with `EPERM`.
#[tokio::test]
async fn streams_survive_the_return_to_udp() -> Result {
    let hosts = Hosts::new()?;
    hosts.firewall(DROP_UDP)?;
    let mut mesh = FirstUse::start(&hosts)?;
    mesh.curl(&hosts)?;
    let mut old = SshSession::open(&hosts.public, &mesh.sshd)?;

    allow_udp(&hosts)?;
    mesh.agent.wait_for_log(
        "UDP works again: new streams use UDP, open streams continue over WebSocket",
    )?;
    old.echo("after the return")?;
    let new = SshSession::open(&hosts.public, &mesh.sshd)?;
    assert_eq!(metric(&hosts.public, OVER_UDP)?, 1.0);
    assert_eq!(metric(&hosts.public, OVER_WEBSOCKET)?, 1.0);

    // The WebSocket closes with its last stream, so the new session does not use it.
    old.close()?;
    wait_for_metric(&hosts.public, OVER_WEBSOCKET, 0.0).await?;
    new.close()?;
    mesh.curl(&hosts)
}

#[tokio::test]
async fn forward_uses_websocket_and_returns_to_udp() -> Result {
    let (hosts, cluster) = (Hosts::new()?, WebCluster::new()?);
    let Hosts { public, private } = &hosts;
    hosts.firewall(DROP_UDP)?;
    let sshd = Sshd::start_in(public)?;
    let proxy = cluster.proxy("proxy-1", "[admin]\nlisten = \"127.0.0.1:7480\"")?;
    let _proxy = start(public.moved(&proxy), "proxy started")?;
    let _agent = connect(public.moved(&cluster.agent("a1", PROXY, UDP_ONLY)?), "udp")?;
    let forward = cluster.forward(PROXY, &format!("2222:a1/{}", sshd.addr()))?;
    let mut forward = start(private.moved(&forward), "ready: ")?;
    forward.wait_for_log("connected to proxy-1 at 203.0.113.10:7443 over WebSocket")?;
    let old = SshSession::open(private, &sshd)?;

    allow_udp(&hosts)?;
    forward.wait_for_log("moved to proxy-1 at 203.0.113.10:7443: UDP works again")?;
    let new = SshSession::open(private, &sshd)?;
    old.close()?;
    wait_for_metric(public, OVER_WEBSOCKET, 0.0).await?;
    new.close()
}

#[tokio::test]
async fn proxies_connect_where_udp_is_dropped() -> Result {
    let (hosts, cluster) = (Hosts::new()?, WebCluster::new()?);
    let Hosts { public, private } = &hosts;
    hosts.firewall(DROP_UDP)?;
    let _web = file_server(public, cluster.dir())?;
    let first = cluster.proxy("proxy-1", &format!("[quic]\nlisten = \"{PROXY}\""))?;
    let _first = start(public.moved(&first), "proxy started")?;
    let agent = cluster.agent("a1", PROXY, &format!("connection_count = 1\n{UDP_ONLY}"))?;
    let _agent = connect(public.moved(&agent), "udp")?;
    let config = format!(
        "[quic]\nlisten = \"203.0.113.20:7443\"\n[proxy]\npeers = [\"{PROXY}\"]\n\
         [admin]\nlisten = \"127.0.0.1:7480\"\n[[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.1:8123\""
    );
    let _second = start(
        private.moved(&cluster.proxy("proxy-2", &config)?),
        "proxy started",
    )?;
    reaches(private, "a1").await?;
    assert_eq!(metric(private, "mesh_proxy_connected_peers")?, 1.0);
    assert!(metric(private, OVER_WEBSOCKET)? >= 1.0);
    Ok(())
}
