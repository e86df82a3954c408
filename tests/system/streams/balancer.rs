//! Idle connections at the nginx that the manual and the Ansible role put in front of an ingress.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::ports::free_port;
use mesh_harness::probe::PATIENCE;
use mesh_harness::programs::{Daemon, command, must_finish};

#[test]
fn the_manual_keeps_idle_connections() -> Result {
    keeps_idle_connections("docs/start/fleet.md", "80", "sites")
}

#[test]
fn the_role_keeps_idle_connections() -> Result {
    keeps_idle_connections(
        "deploy/ansible/roles/mesh/templates/nginx.conf.j2",
        "{{ port }}",
        "ingress_{{ port }}",
    )
}

/// Runs the `server` of `file` that has this port and upstream, beside one with nginx's defaults, and skips a week.
fn keeps_idle_connections(file: &str, port: &str, upstream: &str) -> Result {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let text = fs::read_to_string(root.join(file))?;
    let (_, rest) = text
        .split_once(&format!("listen {port}"))
        .context("no such port")?;
    let (settings, _) = rest.split_once("\n    }").context("no end")?;

    let ingress = TcpListener::bind("127.0.0.1:0")?;
    let target = ingress.local_addr()?.to_string();
    let settings = settings.replace(upstream, &target);
    let ours = free_port()?;
    let with_defaults = free_port()?;
    let dir = tempfile::tempdir()?;
    let config = format!(
        "load_module /usr/lib/nginx/modules/ngx_stream_module.so;
         daemon off; master_process off; pid nginx.pid; events {{}}
         env FAKETIME_TIMESTAMP_FILE; env FAKETIME_NO_CACHE;
         stream {{
             server {{ listen {ours}{settings} }}
             server {{ listen {with_defaults}; proxy_pass {target}; proxy_protocol on; }}
         }}"
    );
    fs::write(dir.path().join("nginx.conf"), config)?;
    let clock = dir.path().join("clock");
    fs::write(&clock, "+0")?;
    let mut nginx = command("nginx")?;
    nginx
        .arg("-p")
        .arg(dir.path())
        .args(["-c", "nginx.conf", "-e", "stderr"])
        .env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketime.so.1")
        .env("FAKETIME_TIMESTAMP_FILE", &clock)
        .env("FAKETIME_NO_CACHE", "1");
    let _nginx = Daemon::start(nginx, with_defaults)?;

    let (mut client, mut server) = connect(ours, &ingress)?;
    let (mut cut_client, _cut_server) = connect(with_defaults, &ingress)?;

    let next_clock = dir.path().join("next");
    fs::write(&next_clock, "+7d")?;
    fs::rename(next_clock, &clock)?;
    // nginx reads its clock only after an event.
    let _event = TcpStream::connect(with_defaults)?;
    ensure!(cut_client.read(&mut [0])? == 0, "the clock has not moved");

    // Without a timeout, only the kernel's probes find a dead client or proxy.
    for socket in [
        format!("sport = :{}", ours.port()),
        format!("sport = :{}", server.get_ref().peer_addr()?.port()),
    ] {
        let listed = must_finish(command("ss")?.args(["-Htno", "state", "established", &socket]))?;
        ensure!(listed.contains("timer:(keepalive"), "{socket}: {listed}");
    }

    client.write_all(b"still open\n")?;
    let mut line = String::new();
    server.read_line(&mut line)?;
    ensure!(line == "still open\n", "{line:?}");
    Ok(())
}

/// Returns both ends of a connection through nginx, after its PROXY header.
fn connect(
    balancer: SocketAddr,
    ingress: &TcpListener,
) -> Result<(TcpStream, BufReader<TcpStream>)> {
    let client = TcpStream::connect(balancer)?;
    client.set_read_timeout(Some(PATIENCE))?;
    let (server, _) = ingress.accept()?;
    server.set_read_timeout(Some(PATIENCE))?;
    let mut server = BufReader::new(server);
    server.read_line(&mut String::new())?;
    Ok((client, server))
}
