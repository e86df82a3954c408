//! Ranges of ports, and forwards in a file.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use mesh_harness::binary;
use mesh_harness::ports::{free_port, free_range};
use mesh_harness::probe::PATIENCE;
use mesh_harness::services::{Service, echoes};
use mesh_harness::{Result, programs};
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::support::{Forwarding, certificates, count};

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_port_of_a_range_reaches_its_target() -> Result {
    let echo = Service::echo().await?;
    let (first, target) = (free_range(7)?, free_range(3)?);
    let targets = format!("127.0.0.1:{target}-{}", target + 2);
    let mesh = Forwarding::start(1, &[targets.clone(), echo.rule()])?;
    let mut forward = mesh.forward(&[
        &format!("{first}-{}:a1/{targets}", first + 2),
        &format!("{}-{}:a1/{}", first + 3, first + 4, echo.addr),
        &format!("{}-{}:a1/{}", first + 5, first + 6, free_port()?),
    ])?;
    for offset in 0..3 {
        let listener = TcpListener::bind(local(target + offset)).await?;
        let _client = TcpStream::connect(local(first + offset)).await?;
        timeout(PATIENCE, listener.accept()).await??;
    }
    echoes(local(first + 3), b"one").await?;
    echoes(local(first + 4), b"target").await?;

    let ready = forward.events_of("ready")?;
    assert_eq!(ready.len(), 3);
    assert_eq!(forward.local(0)?, local(first));
    assert_eq!(ready[0]["target"], local(target).to_string());
    assert_eq!(ready[0]["target_ports"], 3);
    assert_eq!(ready[1]["ports"], 2);

    // The refusals of a range are reported as those of one forward.
    for port in [first + 5, first + 6] {
        let read = async { TcpStream::connect(local(port)).await?.read_u8().await };
        assert!(timeout(PATIENCE, read).await?.is_err());
    }
    forward.0.signal("INT")?;
    forward.wait_for("ended")?;
    assert_eq!(forward.events_of("refused")?.len(), 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_line_of_a_file_is_a_forward() -> Result {
    const LINES: usize = 100;
    let echo = Service::echo().await?;
    let mesh = Forwarding::start(1, &[echo.rule()])?;
    let lines = format!("0:a1/{} # echo\r\n", echo.addr).repeat(LINES);
    fs::write(mesh.dir().join("forwards"), format!("\u{feff}{lines}"))?;
    let mut forward = mesh.forward_with(&["--file", "forwards"], &[])?;
    forward.until(|events| count(events, "ready") == LINES)?;
    echoes(forward.local(0)?, b"first").await?;
    echoes(forward.local(LINES - 1)?, b"last").await?;
    forward.stop()
}

#[test]
fn a_range_opens_whole_or_not_at_all() -> Result {
    let fleet = certificates(0)?;
    let (first, proxy) = (free_range(40)?, free_port()?.to_string());
    let taken = local(first + 39);
    let _tcp = std::net::TcpListener::bind(taken)?;
    let _udp = std::net::UdpSocket::bind(taken)?;
    // The soft limit is too low for the range, so only a command that raises it gets to the last port.
    for (limit, prefix, words) in [
        ("-Sn", "", format!("cannot listen on {taken}: Address")),
        ("-Sn", "udp:", format!("cannot listen on {taken}: UDP")),
        ("-n", "", "the limit is 32; raise `ulimit -Hn`".to_owned()),
    ] {
        let mut command = programs::command("sh")?;
        command
            .current_dir(fleet.dir())
            .args(["-c", &format!("ulimit {limit} 32 && exec \"$@\""), "sh"])
            .arg(binary::path()?)
            .args([
                "forward",
                "--identity",
                "certs/alice.pem",
                "--proxy",
                &proxy,
            ])
            .arg(format!("{first}-{}:a1/{prefix}db:1", taken.port()));
        let mut process = binary::Process::spawn(command)?;
        assert_eq!(process.wait()?.code(), Some(1), "{}", process.log());
        assert!(process.log().contains(&words), "{}", process.log());
    }
    Ok(())
}
