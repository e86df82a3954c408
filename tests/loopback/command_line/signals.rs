//! Shutdown of a node.

use anyhow::ensure;
use mesh_harness::binary::Process;
use mesh_harness::command_line::{agent_config, proxy_config};
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, http, probe, web};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Sends a request through the mesh to a target that never answers.
async fn open_stream(fleet: &Fleet, target: &Service) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(fleet.proxies[0].http).await?;
    let head = format!(
        "GET /client/a1/http/{}/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
        target.addr
    );
    stream.write_all(head.as_bytes()).await?;
    probe::until("the target is reached", || target.open() > 0).await?;
    Ok(stream)
}

/// Starts a target that reads all bytes and never answers.
async fn mute() -> Result<Service> {
    Service::start(|mut stream, _| async move {
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await?;
        Ok(())
    })
    .await
}

/// Starts a proxy and an agent, and waits until they are connected.
fn start_both(fleet: &Fleet, notice: &str, deadline: &str) -> Result<(Process, Process)> {
    let mut proxy = fleet.spawn("proxy", &proxy_config(fleet, notice, deadline, ""))?;
    proxy.wait_for_log("proxy started")?;
    let agent = fleet.spawn("agent", &agent_config(fleet, ""))?;
    proxy.wait_for_log("agent connected")?;
    Ok((proxy, agent))
}

/// SIGTERM and SIGINT shut a proxy or an agent down gracefully, with exit code 0.
#[tokio::test]
async fn first_signal_shuts_down_gracefully() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let echo = web::start().await?;
    for signal in ["TERM", "INT"] {
        let (mut proxy, mut agent) = start_both(&fleet, "0s", "10s")?;
        let answer = http::get(
            fleet.proxies[0].http,
            &format!("/client/a1/http/{}/", echo.addr),
        )
        .await?;
        ensure!(answer.status == 200, "{}", answer.text());
        agent.signal(signal)?;
        ensure!(agent.wait()?.code() == Some(0), "{}", agent.log());
        proxy.wait_for_log("agent disconnected")?;
        proxy.signal(signal)?;
        ensure!(proxy.wait()?.code() == Some(0), "{}", proxy.log());
        for (node, words) in [
            (&agent, ["leaving", "left"]),
            (&proxy, ["draining", "drained"]),
        ] {
            let log = node.log();
            ensure!(words.iter().all(|word| log.contains(word)), "{log}");
            ensure!(
                log.contains(&format!("SIG{signal}")) && !log.contains("WARN"),
                "{log}"
            );
        }
    }
    Ok(())
}

/// Streams that are open at the drain deadline are cut, and the exit code is still 0.
#[tokio::test]
async fn the_deadline_bounds_a_drain() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let silent = mute().await?;
    let (mut proxy, _agent) = start_both(&fleet, "0s", "1s")?;
    let mut stream = open_stream(&fleet, &silent).await?;
    proxy.signal("TERM")?;
    ensure!(proxy.wait()?.code() == Some(0), "{}", proxy.log());
    ensure!(
        proxy.log().contains("the drain deadline has passed"),
        "{}",
        proxy.log()
    );
    // The client must not take the interrupted response for a success.
    let mut answer = Vec::new();
    let end = stream.read_to_end(&mut answer).await;
    ensure!(
        end.is_err() || !answer.starts_with(b"HTTP/1.1 200"),
        "{answer:?}"
    );
    probe::until("the target's connection ends", || silent.open() == 0).await
}

/// A second signal ends the node immediately, with exit code 1 and a log line.
#[tokio::test]
async fn second_signal_exits_immediately() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let silent = mute().await?;
    for (first, second) in [("TERM", "TERM"), ("INT", "TERM")] {
        let (mut proxy, mut agent) = start_both(&fleet, "0s", "600s")?;
        let _stream = open_stream(&fleet, &silent).await?;
        for (node, word) in [(&mut agent, "leaving"), (&mut proxy, "draining")] {
            node.signal(first)?;
            node.wait_for_log(word)?;
            node.signal(second)?;
            ensure!(node.wait()?.code() == Some(1), "{}", node.log());
            let log = node.log();
            ensure!(
                log.contains(&format!("second signal (SIG{second})")),
                "{log}"
            );
        }
        probe::until("the target's connection ends", || silent.open() == 0).await?;
    }
    Ok(())
}
