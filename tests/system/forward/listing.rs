//! `mesh streams` lists the connections of a forward.

use anyhow::ensure;
use mesh_harness::services::Service;
use mesh_harness::{Result, binary, probe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::{Forwarding, Setup};

/// Waits until the oldest stream of a proxy has `expected` in a column.
async fn wait_for_column(mesh: &Forwarding, proxy: usize, expected: &str) -> Result {
    let proxy = mesh.quic(proxy).to_string();
    let line = format!("streams --sort oldest --identity certs/alice.pem --proxy {proxy}");
    let args: Vec<&str> = line.split(' ').collect();
    probe::eventually("the proxy lists the stream", || async {
        let table = binary::must(mesh.dir(), &args)?;
        let row = table.lines().nth(1).unwrap_or_default();
        ensure!(
            row.split_whitespace().any(|cell| cell == expected),
            "{table}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_are_listed_as_resumable_and_then_as_resumed() -> Result {
    let echo = Service::echo().await?;
    let setup = Setup {
        proxy: "[[grant]]\nwho = ['user:alice']\nmay = ['read', 'dial']\n",
        ..Setup::default()
    };
    let mut mesh = Forwarding::start_as(2, &[echo.rule()], setup)?;
    let forward = mesh.forward(&[&format!("0:a1/{}", echo.addr)])?;
    let mut open = TcpStream::connect(forward.local(0)?).await?;
    open.write_all(b"x").await?;
    open.read_exact(&mut [0]).await?;
    wait_for_column(&mesh, 0, "resumable").await?;
    mesh.proxy(0)?.signal("TERM")?;
    wait_for_column(&mesh, 1, "resumed").await?;
    drop(open);
    forward.stop()
}

/// Waits until the first row of `mesh streams --by` has `name`, and `payload` bytes with their framing in each direction.
async fn wait_for_total(
    mesh: &Forwarding,
    proxy: usize,
    by: &str,
    name: &str,
    payload: u64,
) -> Result<serde_json::Value> {
    let line = format!(
        "streams --json --by {by} --identity certs/alice.pem --proxy {}",
        mesh.quic(proxy)
    );
    let args: Vec<&str> = line.split(' ').collect();
    probe::eventually("the totals", || async {
        let table: serde_json::Value = serde_json::from_str(&binary::must(mesh.dir(), &args)?)?;
        let row = &table["rows"][0];
        let fits = |field| {
            row[field]
                .as_u64()
                .is_some_and(|it| (payload..payload + payload / 100).contains(&it))
        };
        ensure!(
            row["name"] == name && fits("sent_bytes") && fits("received_bytes"),
            "{table}"
        );
        Ok(row.clone())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_stream_is_counted_and_logged_across_a_peer_and_a_resumption() -> Result {
    let echo = Service::echo().await?;
    let setup = Setup {
        is_agent_far: true,
        ..Setup::default()
    };
    let mut mesh = Forwarding::start_as(2, &[echo.rule()], setup)?;
    let forward = mesh.forward(&[&format!("0:a1/{}", echo.addr)])?;
    let mut open = TcpStream::connect(forward.local(0)?).await?;
    let mut transfer = async || -> Result {
        let mut bytes = vec![0; 10_000];
        for _ in 0..50 {
            open.write_all(&bytes).await?;
            open.read_exact(&mut bytes).await?;
        }
        Ok(())
    };
    transfer().await?;
    for proxy in 0..2 {
        wait_for_total(&mesh, proxy, "agent", "a1", 500_000).await?;
    }
    mesh.proxy(0)?.wait_for_log("client=127.0.0.1")?;
    let log = mesh.proxy(0)?.log();
    assert!(
        log.lines()
            .any(|it| it.contains("kind=\"open\"") && it.contains("user:alice"))
    );
    assert!(!mesh.proxy(1)?.log().contains("kind=\"open\""));

    mesh.proxy(0)?.signal("TERM")?;
    wait_for_column(&mesh, 1, "resumed").await?;
    transfer().await?;
    let row = wait_for_total(&mesh, 1, "user", "user:alice", 1_000_000).await?;
    assert_eq!((&row["dials"], &row["open"]), (&1.into(), &1.into()));
    mesh.proxy(1)?.wait_for_log("resumed=true age_ms")?;
    drop(open);
    forward.stop()
}
