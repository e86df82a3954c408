//! The files of the identity change while the command runs.

use std::fs;

use mesh_harness::Result;
use mesh_harness::services::{Service, echoes};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::{Forwarding, certs};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_certificate_is_used_while_open_streams_continue() -> Result {
    let echo = Service::echo().await?;
    let mesh = Forwarding::start(1, &[echo.rule()])?;
    let mut forward = mesh.forward(&[&format!("0:a1/{}", echo.addr)])?;
    let local = forward.local(0)?;
    let mut open = TcpStream::connect(local).await?;
    open.write_all(b"x").await?;
    open.read_exact(&mut [0]).await?;

    for file in ["alice.pem", "alice.key"] {
        fs::remove_file(mesh.dir().join("certs").join(file))?;
    }
    let warning = forward.wait_for("warning")?.to_string();
    assert!(warning.contains("keeping the previous"), "{warning}");
    echoes(local, b"with the first certificate").await?;

    certs(mesh.dir(), &["issue", "user", "alice"])?;
    assert_eq!(forward.wait_for("moved")?["why"], "new_certificate");
    echoes(local, b"with the second certificate").await?;
    open.write_all(b"x").await?;
    open.read_exact(&mut [0]).await?;
    drop(open);
    forward.stop()
}
