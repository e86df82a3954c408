//! nginx as a UDP load balancer in front of three proxies, with the files of `deploy/nginx-balancer`.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::netns::Namespace;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{self, Daemon};

use crate::agents::support::{metrics, until};

const PROXIES: [&str; 3] = ["proxy-1", "proxy-2", "proxy-3"];

/// A host with the addresses in these files: those of the balancer and the proxies.
fn host() -> Result<Namespace> {
    let host = Namespace::new("lb")?;
    for last in 10..=13 {
        host.ip(&["addr", "add", &format!("10.0.0.{last}/32"), "dev", "lo"])?;
    }
    Ok(host)
}

fn nginx_command(host: &Namespace, dir: &Path, file: &str) -> Result<Command> {
    let config = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/nginx-balancer");
    let pid = dir.join("nginx.pid");
    let mut command = host.command("nginx")?;
    command
        .arg("-p")
        .arg(dir)
        .arg("-c")
        .arg(config.join(file).canonicalize()?)
        .args(["-e", "stderr", "-g"])
        .arg(format!(
            "daemon off; pid {}; error_log stderr notice;",
            pid.display()
        ));
    Ok(command)
}

fn nginx(host: &Namespace, file: &str) -> Result<(tempfile::TempDir, Daemon)> {
    let dir = tempfile::tempdir()?;
    let command = nginx_command(host, dir.path(), file)?;
    Ok((dir, Daemon::start_when(command, "start worker process")?))
}

fn reload(host: &Namespace, (dir, nginx): &mut (tempfile::TempDir, Daemon), file: &str) -> Result {
    programs::run(nginx_command(host, dir.path(), file)?.args(["-s", "reload"]))?.must()?;
    nginx.wait_for_logs("gracefully shutting down", 1)
}

/// A proxy behind the balancer, which advertises `advertise` to agents.
fn proxy(fleet: &Fleet, host: &Namespace, index: usize, advertise: &str) -> Result<Process> {
    let name = PROXIES[index];
    let last = 11 + index;
    let config = format!(
        "[quic]\nlisten = \"10.0.0.{last}:7443\"\nadvertise = [\"{advertise}\"]\n\
             peer_advertise = \"10.0.0.{last}:7443\"\nkeepalive = \"1s\"\nidle_timeout = \"4s\"\n\
             [proxy]\npeers = [\"10.0.0.11:7443\", \"10.0.0.12:7443\"]\nstate_dir = \"state-{name}\"\n\
             reconnects_per_second = 1000\n\
             [metrics]\nlisten = \"127.0.0.{last}:7482\"\n\
             [[ingress]]\nkind = \"http\"\nlisten = \"127.0.0.{last}:8080\"\n"
    );
    fleet.node(Kind::Proxy, name).text(&config).on(host).start()
}

fn agent(fleet: &Fleet, host: &Namespace) -> Result<Process> {
    let config = "[quic]\nkeepalive = \"1s\"\nidle_timeout = \"4s\"\n[agent]\nproxies = [\"10.0.0.10:7443\"]\n\
         allow = [\"127.0.0.1:7481\"]\n[metrics]\nlisten = \"127.0.0.1:7481\"\n";
    fleet.node(Kind::Agent, "a1").text(config).on(host).start()
}

fn holds(host: &Namespace, count: f64) -> Result<bool> {
    let metrics = metrics(host, "127.0.0.1:7481")?;
    Ok(metrics.get("mesh_agent_connected_proxies")? == count
        && metrics.get("mesh_agent_desired_proxies")? == count)
}

/// The agent dials once through the balancer, then the addresses that the proxies advertise.
fn reaches_all_directly(file: &str) -> Result {
    let (host, fleet) = (host()?, Fleet::new(0, 0)?);
    let _nginx = nginx(&host, file)?;
    let mut proxies = Vec::new();
    for index in 0..3 {
        proxies.push(proxy(
            &fleet,
            &host,
            index,
            &format!("10.0.0.{}:7443", 11 + index),
        )?);
    }
    let _agent = agent(&fleet, &host)?;
    until("the agent holds all three", || holds(&host, 3.0))?;
    let dials = metrics(&host, "127.0.0.1:7481")?.sum("mesh_agent_connects_total");
    ensure!(dials <= 4.0, "{dials} dials for three proxies");

    proxies[1].signal("KILL")?;
    proxies[1].wait()?;
    until("the agent holds two", || holds(&host, 2.0))?;
    proxies[1] = proxy(&fleet, &host, 1, "10.0.0.12:7443")?;
    until("the agent holds all three again", || holds(&host, 3.0))?;
    Ok(())
}

/// No proxy listens at the advertised address, so the agent dials only through the balancer, each time from a new port.
fn reaches_all_through(file: &str) -> Result {
    let (host, fleet) = (host()?, Fleet::new(0, 0)?);
    let _nginx = nginx(&host, file)?;
    let mut proxies = Vec::new();
    for index in 0..3 {
        proxies.push(proxy(&fleet, &host, index, "127.9.9.9:9")?);
    }
    let mut agent = agent(&fleet, &host)?;
    until("the agent holds all three", || holds(&host, 3.0))?;
    agent.wait_for_log("quic.peer_advertise in place of quic.advertise")?;
    let metrics = metrics(&host, "127.0.0.1:7481")?;
    ensure!(metrics.get("mesh_agent_connects_total{result=\"ok\"}")? >= 3.0);
    Ok(())
}

/// The number of connections that the agent has established.
fn connects(host: &Namespace) -> Result<f64> {
    metrics(host, "127.0.0.1:7481")?.get("mesh_agent_connects_total{result=\"ok\"}")
}

#[test]
fn hash_keeps_connections_across_a_reload() -> Result {
    let (host, fleet) = (host()?, Fleet::new(0, 0)?);
    let mut nginx = nginx(&host, "hash.conf")?;
    let proxies = (0..3).map(|index| proxy(&fleet, &host, index, "127.9.9.9:9"));
    let _proxies = proxies.collect::<Result<Vec<_>>>()?;
    let _agent = agent(&fleet, &host)?;
    until("the agent holds all three", || holds(&host, 3.0))?;
    let before = connects(&host)?;
    reload(&host, &mut nginx, "hash.conf")?;
    // A proxy whose connection is lost would fail the request, pass it to a peer, or wait for a new connection.
    for last in 11..=13 {
        let url = format!("http://127.0.0.{last}:8080/client/a1/http/127.0.0.1:7481/healthz");
        host.must("curl", &["--silent", "--show-error", "--fail", &url])?;
        let dials = metrics(&host, &format!("127.0.0.{last}:7482"))?;
        ensure!(dials.get(r#"mesh_dials_total{path="local",result="ok"}"#)? == 1.0);
    }
    ensure!(
        holds(&host, 3.0)? && connects(&host)? == before,
        "a connection was lost"
    );
    Ok(())
}

#[test]
fn an_agent_without_udp_connects_through_the_balancer() -> Result {
    for file in ["hash.conf", "round-robin.conf"] {
        let host = host()?;
        let fleet = Fleet::new(0, 0)?;
        let drop_udp = "add table ip t; add chain ip t c { type filter hook input priority 0; }; \
            add rule ip t c ip daddr 10.0.0.10 udp dport 7443 drop";
        host.must("nft", &[drop_udp])?;
        let _nginx = nginx(&host, file)?;
        let _proxy = proxy(&fleet, &host, 0, "10.0.0.10:7443")?;
        agent(&fleet, &host)?.wait_for_log("connected over WebSocket")?;
    }
    Ok(())
}

#[test]
fn hash_with_direct_dials() -> Result {
    reaches_all_directly("hash.conf")
}

#[test]
fn hash_through_the_balancer_only() -> Result {
    reaches_all_through("hash.conf")
}

#[test]
fn round_robin_with_direct_dials() -> Result {
    reaches_all_directly("round-robin.conf")
}

#[test]
fn round_robin_through_the_balancer_only() -> Result {
    reaches_all_through("round-robin.conf")
}
