//! Which clients an admin listener without tokens obeys, and the socket of a node without `[admin]`.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::command_line::{exits, mode};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

fn run(dir: &Path, line: &str, code: i32) -> Result<String> {
    let words: Vec<&str> = line.split(' ').collect();
    let (output, error) = exits(dir, &words, code)?;
    Ok(output + &error)
}

/// Returns the path that a node has logged.
fn default_socket(node: &Process) -> Result<PathBuf> {
    let log = node.log();
    let (_, rest) = log
        .split_once("at its default socket path=")
        .with_context(|| format!("no default socket:\n{log}"))?;
    Ok(rest.lines().next().unwrap_or_default().into())
}

#[test]
fn changes_through_a_node_are_refused() -> Result {
    let fleet = Fleet::new(1, 2)?;
    let dir = fleet.dir();
    let of_proxy = fleet.proxies[0].admin;
    let of_agent = free_port()?;
    let socket = format!("unix:{}", dir.join("a2.sock").display());
    let mut proxy = fleet.proxy(0).listen("admin", of_proxy);
    let mut ports: Vec<(SocketAddr, String)> = Vec::new();
    // The listeners of another process, of the agent itself, and a Unix socket.
    for target in [of_proxy.to_string(), of_agent.to_string(), socket.clone()] {
        let port = free_port()?;
        proxy = proxy
            .ingress("tcp", port)
            .text(&format!("agent = 'a1'\ntarget = '{target}'"));
        ports.push((port, target));
    }
    let mut proxy = proxy.start()?;
    let _dialer = fleet
        .agent("a1", &fleet.addresses())
        .table("agent", &format!("allow = ['127.0.0.1:*', '{socket}']"))
        .listen("admin", of_agent)
        .connect()?;
    let _other = fleet
        .agent("a2", &fleet.addresses())
        .table("admin", &format!("listen = '{socket}'"))
        .connect()?;
    proxy.wait_for_logs("agent connected", 2)?;

    for (port, target) in ports {
        run(dir, &format!("status --admin {port}"), 0)?;
        let error = run(dir, &format!("log-level debug --admin {port}"), 1)?;
        ensure!(error.contains("through a node of the mesh"), "{error}");
        run(dir, &format!("log-level debug --admin {target}"), 0)?;
    }
    Ok(())
}

#[test]
fn nodes_without_a_listener_have_a_socket_each() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let proxy = fleet.proxy(0).start()?;
    let agent = fleet.agent("a1", &fleet.addresses());
    let mut first = agent.connect()?;
    let second = agent.connect()?;
    for (node, name) in [(&proxy, "proxy-1"), (&first, "a1"), (&second, "a1")] {
        let socket = default_socket(node)?;
        ensure!(mode(&socket)? == 0o600);
        let line = format!("status --admin {}", socket.display());
        let status = run(fleet.dir(), &line, 0)?;
        ensure!(status.contains(name), "{status}");
    }

    first.signal("TERM")?;
    first.wait()?;
    ensure!(!default_socket(&first)?.exists());
    ensure!(default_socket(&second)?.exists());
    Ok(())
}

/// A browser reaches a socket through a port that ssh forwards.
#[tokio::test]
async fn a_socket_refuses_pages_of_other_sites() -> Result {
    let fleet = Fleet::new(1, 0)?;
    let proxy = fleet.proxy(0).start()?;
    for (fields, status) in [
        ("host: localhost:7480\r\nuser-agent: Mozilla/5.0", 200),
        ("host: any\r\nuser-agent: curl/8", 200),
        ("host: rebound.example.com\r\nuser-agent: Mozilla/5.0", 403),
        ("host: localhost:7480\r\norigin: https://example.com", 403),
    ] {
        let mut stream = UnixStream::connect(default_socket(&proxy)?).await?;
        let request = format!("GET / HTTP/1.1\r\n{fields}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        ensure!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{fields}: {response}"
        );
    }
    Ok(())
}

#[test]
fn the_wizard_writes_a_socket_and_keeps_an_installed_port() -> Result {
    let dir = tempfile::tempdir()?;
    let dir = dir.path();
    let quic = free_port()?;
    let metrics = free_port()?.port();
    let setup = format!("setup cluster {quic} --cluster example.com --metrics-port {metrics}");
    run(dir, &format!("{setup} --dir new"), 0)?;
    let mut proxy = Process::start(dir, &["--config", "new/proxy-1.toml"])?;
    proxy.wait_for_log("proxy started")?;
    let socket = dir.join("new/state/proxy-1/admin.sock");
    ensure!(socket.metadata()?.file_type().is_socket());
    run(dir, &format!("{setup} --dir new"), 0)?;
    drop(proxy);

    run(dir, &format!("{setup} --dir old --admin-port 7480"), 0)?;
    let before = fs::read_to_string(dir.join("old/proxy-1.toml"))?;
    run(dir, &format!("{setup} --dir old"), 0)?;
    ensure!(fs::read_to_string(dir.join("old/proxy-1.toml"))? == before);
    Ok(())
}
