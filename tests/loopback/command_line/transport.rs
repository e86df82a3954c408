//! What the commands report about UDP and WebSocket.

use std::net::TcpListener;

use anyhow::ensure;
use mesh_cli::checks::Health;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{agent_config, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;

use crate::command_line::doctor::{examine, of};

fn start_proxy(fleet: &Fleet, quic: &str, more: &str) -> Result<Process> {
    let config =
        proxy_config(fleet, "0s", "5s", more).replace("[quic]\n", &format!("[quic]\n{quic}\n"));
    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("proxy started")?;
    Ok(proxy)
}

/// Starts a command whose only environment variable is `HTTPS_PROXY`.
fn start(fleet: &Fleet, args: &str, https_proxy: &str) -> Result<Process> {
    let mut command = binary::program()?;
    command.args(args.split(' ')).current_dir(fleet.dir());
    command.env_clear().env("HTTPS_PROXY", https_proxy);
    command.env("XDG_CONFIG_HOME", binary::NO_CONFIG_HOME);
    command.env("STATE_DIRECTORY", binary::NO_STATE_DIRECTORY);
    Process::spawn(command)
}

#[test]
fn commands_accept_urls_and_show_the_transport() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let run = |args: &str| binary::must(fleet.dir(), &Vec::from_iter(args.split(' ')));
    let (admin, agent_admin) = (free_port()?, free_port()?);
    let mut proxy = start_proxy(&fleet, "", &format!("[admin]\nlisten = '{admin}'"))?;
    let url = format!("https://{}/nodes", fleet.proxies[0].quic);
    run(&format!(
        "certs bundle agent a2 --dir . --proxy {url} --output a2.join"
    ))?;
    let args =
        format!("--join a2.join --set admin.listen={agent_admin} --set quic.transport=websocket");
    let mut agent = start(&fleet, &args, "")?;
    let _over_udp = fleet.spawn("agent", &agent_config(&fleet, "[quic]\ntransport = 'udp'"))?;
    agent.wait_for_log("connected to a proxy")?;
    proxy.wait_for_logs("agent connected", 2)?;

    let status = run(&format!("status --admin http://{agent_admin}"))?;
    ensure!(
        status.starts_with("ok")
            && status.contains("\ntransport: websocket for 1 of 1 connections\n"),
        "{status}"
    );
    let agents = run(&format!("agents --admin http://{admin}"))?;
    let rows: Vec<&str> = agents.lines().collect();
    ensure!(
        rows[0].contains(" TRANSPORT")
            && rows[1].ends_with(" udp")
            && rows[2].ends_with(" websocket"),
        "{agents}"
    );

    run("certs issue user alice --dir .")?;
    let forward = format!("forward --proxy {url} --identity alice.pem 0:a1/{admin}");
    let closed = free_port()?;
    let mut text = start(&fleet, &forward, &format!("socks5://{closed}"))?;
    text.wait_for_log("warning: HTTPS_PROXY is ignored: only http:// is supported")?;
    text.wait_for_log(&format!(
        "connected to proxy-1 at {} over WebSocket",
        fleet.proxies[0].quic
    ))?;
    start(&fleet, &format!("{forward} --json"), "")?.wait_for_log(r#""transport":"websocket""#)?;
    let mut failing = start(&fleet, &forward, &format!("http://me:s3cret@{closed}"))?;
    failing.wait_for_log(&format!("HTTP proxy {closed}"))?;
    ensure!(!failing.log().contains("s3cret"));
    Ok(())
}

#[test]
fn doctor_names_the_transports_that_answer() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let (udp, tcp) = (fleet.proxies[0].quic.to_string(), free_port()?.to_string());
    let _proxy = start_proxy(&fleet, &format!("websocket_listen = '{tcp}'"), "")?;
    let config = |address: &str, quic: &str| {
        agent_config(&fleet, &format!("[quic]\nmtu_max = 1200\n{quic}")).replace(&udp, address)
    };
    for (address, state, text) in [
        (&udp, Health::Ok, "answers over UDP only (WebSocket: "),
        (&tcp, Health::Warning, "answers over WebSocket only"),
        (
            &format!("http://{tcp}/nodes"),
            Health::Ok,
            "answers over WebSocket",
        ),
    ] {
        let examination = examine(&fleet, &config(address, "http_proxy = 'off'"), true)?;
        let finding = of(&examination, "transport")[0];
        ensure!(
            finding.state == state && finding.found.contains(text),
            "{examination:?}"
        );
        ensure!(of(&examination, "packets").is_empty() == (*address != udp));
    }
    let closed = free_port()?;
    for (quic, text) in [
        (
            "transport = 'udp'".to_owned(),
            "nothing listens on UDP".to_owned(),
        ),
        (
            format!("http_proxy = 'http://{closed}'"),
            format!("HTTP proxy {closed}"),
        ),
    ] {
        let examination = examine(&fleet, &config(&tcp, &quic), false)?;
        ensure!(
            of(&examination, "proxy")[0].found.contains(&text),
            "{examination:?}"
        );
    }
    Ok(())
}

#[test]
fn doctor_checks_the_websocket_port() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let _other = TcpListener::bind(fleet.proxies[0].quic)?;
    for (key, address, state, text) in [
        (
            "listen",
            fleet.proxies[0].quic,
            Health::Warning,
            "another program",
        ),
        (
            "websocket_listen",
            fleet.proxies[0].quic,
            Health::Error,
            "another program",
        ),
        (
            "listen",
            fleet.proxies[0].metrics,
            Health::Warning,
            "metrics.listen has",
        ),
        (
            "listen",
            fleet.proxies[0].http,
            Health::Ok,
            "shared with ingress[0]",
        ),
    ] {
        let listen = format!("listen = \"{}\"", fleet.proxies[0].quic);
        let kept = if key == "listen" { "" } else { &listen };
        let config = proxy_config(&fleet, "0s", "5s", "")
            .replace(&listen, &format!("{kept}\n{key} = '{address}'"));
        let examination = examine(&fleet, &config, state != Health::Error)?;
        let port = of(&examination, "port")[2];
        ensure!(
            port.state == state && port.found.contains(text),
            "{examination:?}"
        );
    }
    Ok(())
}
