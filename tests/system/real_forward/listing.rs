//! `mesh streams` lists the connections of a forward.

use anyhow::ensure;
use mesh_harness::services::Service;
use mesh_harness::{Result, binary, probe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::{Mesh, Setup};

/// Waits until the oldest stream of a proxy has `expected` in the last column.
async fn wait_for_column(mesh: &Mesh, proxy: usize, expected: &str) -> Result {
    let proxy = mesh.quic(proxy).to_string();
    let line = format!("streams --sort oldest --identity certs/alice.pem --proxy {proxy}");
    let args: Vec<&str> = line.split(' ').collect();
    probe::eventually("the proxy lists the stream", || async {
        let table = binary::must(mesh.dir(), &args)?;
        let row = table.lines().nth(1).unwrap_or_default();
        ensure!(
            row.split_whitespace().next_back() == Some(expected),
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
        proxy: "[[grant]]\nwho = ['user:alice']\nmay = ['read']\n",
        ..Setup::default()
    };
    let mut mesh = Mesh::start_as(2, &[echo.rule()], setup)?;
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
