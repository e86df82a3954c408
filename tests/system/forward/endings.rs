//! How a forward stops: signals and open connections.

use std::process::{Command, Stdio};

use mesh_harness::binary::{Process, path};
use mesh_harness::ports::free_port;
use mesh_harness::services::{Service, echoes};
use mesh_harness::{Result, probe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::Forwarding;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_signal_drains_open_connections() -> Result {
    let echo = Service::echo().await?;
    let mesh = Forwarding::start(1, &[echo.rule()])?;
    let mut forward = mesh.forward(&[&format!("0:a1/{}", echo.addr)])?;
    let local = forward.local(0)?;
    let mut open = TcpStream::connect(local).await?;
    open.write_all(b"x").await?;
    open.read_exact(&mut [0]).await?;
    forward.0.signal("INT")?;
    assert_eq!(forward.wait_for("ending")?["connections"], 1);
    probe::eventually("the listener is closed", || async {
        match TcpStream::connect(local).await {
            Ok(_) => anyhow::bail!("it still accepts"),
            Err(_) => Ok(()),
        }
    })
    .await?;
    open.write_all(b"and the rest").await?;
    open.shutdown().await?;
    let mut rest = String::new();
    open.read_to_string(&mut rest).await?;
    assert_eq!(rest, "and the rest");
    assert_eq!(forward.0.wait()?.code(), Some(0));
    assert_eq!(forward.events_of("ended")?[0]["cut"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_signal_stops_at_once() -> Result {
    let echo = Service::echo().await?;
    let mesh = Forwarding::start(1, &[echo.rule()])?;
    let mut forward = mesh.forward(&[&format!("0:a1/{}", echo.addr)])?;
    let mut open = TcpStream::connect(forward.local(0)?).await?;
    open.write_all(b"x").await?;
    open.read_exact(&mut [0]).await?;
    forward.0.signal("TERM")?;
    forward.wait_for("ending")?;
    forward.0.signal("INT")?;
    assert_eq!(forward.0.wait()?.code(), Some(1));
    assert!(forward.0.log().contains("ended at once by a second signal"));
    open.read_to_end(&mut Vec::new()).await.expect_err("cut");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_end_at_once_leaves_no_connection_at_the_target() -> Result {
    let target = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = target.local_addr()?;
    let mesh = Forwarding::start(1, &[address.to_string()])?;
    for signals in [&["HUP"][..], &["TERM", "INT"]] {
        let mut forward = mesh.forward_with(&["--resume", "10m"], &[&format!("0:a1/{address}")])?;
        let mut open = TcpStream::connect(forward.local(0)?).await?;
        let (mut served, _) = target.accept().await?;
        served.write_all(b"x").await?;
        open.read_exact(&mut [0]).await?;
        open.write_all(b"y").await?;
        served.read_exact(&mut [0]).await?;
        for signal in signals {
            forward.0.signal(signal)?;
        }
        assert_eq!(forward.0.wait()?.code(), Some(1));
        let mut rest = Vec::new();
        let ended = served.read_to_end(&mut rest);
        let ended = tokio::time::timeout(std::time::Duration::from_secs(60), ended).await?;
        ended.expect_err("a reset");
    }
    Ok(())
}

/// The lines for people have this format, and connections continue when the reader of the lines closes its pipe.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_lines_and_closed_pipe() -> Result {
    let echo = Service::echo().await?;
    let mut mesh = Forwarding::start(1, &[echo.rule()])?;
    let mut command = Command::new(path()?);
    command
        .args(["forward", &format!("0:a1/{}", echo.addr)])
        .env("MESH_PROXY", mesh.quic(0).to_string())
        .env("MESH_IDENTITY", "certs/alice.pem")
        .current_dir(mesh.dir());
    // The first line appears only if the proxy is slow.
    let connecting = format!("connecting to {}", mesh.quic(0));
    mesh.proxy(0)?.signal("STOP")?;
    let mut forward = Process::spawn(command)?;
    forward.wait_for_log(&connecting)?;
    mesh.proxy(0)?.signal("CONT")?;
    forward.wait_for_log("ready: ")?;
    let log = forward.log();
    let mut lines = log.lines();
    assert_eq!(lines.next(), Some(connecting.as_str()));
    let connected = format!("connected to proxy-1 at {}", mesh.quic(0));
    assert_eq!(lines.next(), Some(connected.as_str()));
    let ready = lines.next().unwrap();
    let local = ready
        .strip_prefix("ready: ")
        .and_then(|rest| rest.strip_suffix(&format!(" leads to a1/{}", echo.addr)))
        .unwrap_or_else(|| panic!("{ready}"));
    echoes(local.parse()?, b"hello").await?;
    forward.signal("TERM")?;
    assert_eq!(forward.wait()?.code(), Some(0));
    assert_eq!(forward.log().lines().last(), Some("ended"));

    // The reader closes the pipe before the first line.
    let local = free_port()?;
    let mut command = Command::new(path()?);
    command
        .args(["forward", "--json", "--identity", "certs/alice.pem"])
        .args(["--proxy", &mesh.quic(0).to_string()])
        .arg(format!("{}:a1/{}", local.port(), echo.addr))
        .current_dir(mesh.dir())
        .stdout(Stdio::piped());
    let mut child = command.spawn()?;
    drop(child.stdout.take());
    let reached = probe::eventually("the forward works", || echoes(local, b"hello")).await;
    let ended = Command::new("kill").arg(child.id().to_string()).status();
    let status = child.wait()?;
    reached?;
    assert!(ended?.success());
    assert_eq!(status.code(), Some(0));
    Ok(())
}
