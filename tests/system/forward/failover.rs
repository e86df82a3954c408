//! The forward's proxy fails or drains.

use mesh_harness::services::{Service, echoes, pattern};
use mesh_harness::{Result, probe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::Forwarding;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_proxy_is_replaced() -> Result {
    let echo = Service::echo().await?;
    let mut mesh = Forwarding::start(2, &[echo.rule()])?;
    let mut forward = mesh.forward_with(&["--resume", "0"], &[&format!("0:a1/{}", echo.addr)])?;
    let local = forward.local(0)?;
    assert_eq!(forward.wait_for("connected")?["proxy"], "proxy-1");
    echoes(local, &pattern(0, 100_000)).await?;
    let mut open = TcpStream::connect(local).await?;
    open.write_all(b"x").await?;
    open.read_exact(&mut [0]).await?;

    for (dead, next) in [(0, 1), (1, 0)] {
        mesh.kill_proxy(dead)?;
        // This connection may fail, because it may be the first to notice. The next ones must succeed.
        let _ = echoes(local, b"who is there").await;
        for _ in 0..5 {
            echoes(local, &pattern(0, 100_000)).await?;
        }
        let name = format!("proxy-{}", next + 1);
        forward.until(|events| {
            let newest = events
                .iter()
                .rfind(|event| event["event"] == "connected" || event["event"] == "moved");
            newest.is_some_and(|event| event["proxy"] == name.as_str())
        })?;
        mesh.restart_proxy(dead)?;
    }
    // The plain stream through the killed proxy ends with an error, not as if it were complete.
    open.read_to_end(&mut Vec::new()).await.expect_err("cut");
    forward.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_proxy_keeps_open_streams_and_gets_no_new_ones() -> Result {
    let echo = Service::echo().await?;
    let mut mesh = Forwarding::start_with(2, &[echo.rule()], "50s")?;
    let mut forward = mesh.forward(&[&format!("0:a1/{}", echo.addr)])?;
    let local = forward.local(0)?;
    let mut open = TcpStream::connect(local).await?;
    open.write_all(b"before").await?;
    open.read_exact(&mut [0; 6]).await?;

    mesh.proxy(0)?.signal("TERM")?;
    mesh.proxy(0)?.wait_for_log("drain")?;
    // Bytes of a dial that was refused with `draining` are sent again through the other proxy: no target has seen them.
    for _ in 0..5 {
        echoes(local, &pattern(0, 10_000)).await?;
    }
    forward.until(|events| {
        events.iter().any(|event| {
            event["event"] == "moved" && event["proxy"] == "proxy-2" && event["why"] == "draining"
        })
    })?;
    assert!(forward.events_of("refused")?.is_empty());
    assert!(forward.events_of("lost")?.is_empty());

    // The open stream still works, and ends normally.
    let bytes = pattern(6, 200_000);
    open.write_all(&bytes).await?;
    open.shutdown().await?;
    let mut back = Vec::new();
    if let Err(error) = open.read_to_end(&mut back).await {
        panic!(
            "{error} after {} bytes:\n{}\n{}\n{}",
            back.len(),
            forward.0.log(),
            mesh.proxy(0)?.log(),
            mesh.log()
        );
    }
    assert!(back == bytes, "{} bytes came back", back.len());
    // No connection delays the proxy's end any more, including the one of this user.
    assert!(mesh.proxy(0)?.wait()?.success());
    probe::eventually("the forward still works", || echoes(local, b"still there")).await?;
    forward.stop()
}
