//! Who is connected, what uses the bandwidth, and which port is broken.

use std::net::SocketAddr;

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::curl;
use mesh_harness::ports::free_port;
use mesh_harness::services::{Service, echoes};
use mesh_harness::{Result, probe, web};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::monitoring::{verb, wait_for_series, wait_for_status};
use super::support::{Websites, ingress, site, tcp_port};
use crate::udp::chain::ingress as udp_port;

async fn start(mesh: &mut Websites, tables: &[String]) -> Result<SocketAddr> {
    let admin = free_port()?;
    mesh.start_proxy(&format!("[admin]\nlisten = '{admin}'\n{}", tables.concat()))?;
    let allow = "allow = ['127.0.0.1:1-65535', 'udp:127.0.0.1:1-65535']";
    let agent = mesh
        .fleet
        .agent("a1", &[mesh.quic])
        .table("agent", allow)
        .connect()?;
    mesh.nodes.push(agent);
    wait_for_series(admin, "mesh_dials_open ", &["0"]).await?;
    Ok(admin)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_way_in_logs_its_client_while_open_and_at_the_end() -> Result {
    let (mut mesh, silent) = (Websites::new()?, Service::silent().await?);
    let (tcp, udp, socks, connect) = (free_port()?, free_port()?, free_port()?, free_port()?);
    let sink = UdpSocket::bind("127.0.0.1:0").await?;
    let gateway =
        |kind, listen| format!("[[ingress]]\nkind = '{kind}'\nlisten = '{listen}'\nagent = 'a1'\n");
    let tables = [
        ingress(mesh.plain, ""),
        site("shop", silent.addr, ""),
        tcp_port(tcp, "a1.test.example.com", silent.addr),
        udp_port(udp, sink.local_addr()?),
        gateway("socks5", socks),
        gateway("connect", connect),
    ];
    start(&mut mesh, &tables).await?;
    let ways = [
        mesh.http("shop", "/"),
        tcp.to_string(),
        format!("--noproxy x -x socks5://{socks} {}", silent.addr),
        format!("--noproxy x -px http://{connect} {}", silent.addr),
    ];
    let mut clients = Vec::new();
    for (number, way) in (11..).zip(ways) {
        let line = format!("--ipv4 --interface 127.0.0.{number} {way}");
        clients.push(Process::spawn(curl(line.split(' '))?)?);
    }
    UdpSocket::bind("127.0.0.15:0")
        .await?
        .send_to(b"x", udp)
        .await?;
    mesh.nodes[0].wait_for_logs("kind=\"open\"", 5)?;
    drop(silent);
    mesh.nodes[1].signal("TERM")?;
    for number in 11..=15 {
        let fields = format!("agent_fqdn=a1.test.example.com client=127.0.0.{number}");
        probe::eventually(&fields, || async {
            let log = mesh.nodes[0].log();
            let lines = log.lines().filter(|line| line.contains(&fields));
            let (open, ended): (Vec<_>, Vec<_>) =
                lines.partition(|it| it.contains("kind=\"open\""));
            let trace = open[0]
                .split(' ')
                .find(|it| it.starts_with("trace="))
                .unwrap();
            let is_end = |it: &&str| it.contains(trace) && it.contains("sent_bytes=");
            ensure!(open.len() == 1 && ended.iter().any(is_end), "{log}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counted_bytes_equal_the_transfers() -> Result {
    let (mut mesh, echo, web) = (
        Websites::new()?,
        Service::echo().await?,
        web::start().await?,
    );
    let (short, long) = (free_port()?, free_port()?);
    let tables = [
        ingress(mesh.plain, ""),
        site("shop", web.addr, ""),
        site("down", free_port()?, ""),
        tcp_port(short, "a1", echo.addr),
        tcp_port(long, "a1.test.example.com", echo.addr),
    ];
    let admin = start(&mut mesh, &tables).await?;
    echoes(short, &[0; 3000]).await?;
    let mut open = TcpStream::connect(long).await?;
    open.write_all(&[0; 500]).await?;
    open.read_exact(&mut [0; 500]).await?;
    for (listen, bytes) in [(short, "3000"), (long, "500")] {
        for direction in ["to_target", "from_target"] {
            let series = format!(
                "mesh_ingress_bytes_total{{direction=\"{direction}\",listen=\"{listen}\"}} "
            );
            wait_for_series(admin, &series, &[bytes]).await?;
        }
    }
    wait_for_series(admin, "mesh_dials_open ", &["1"]).await?;
    let (_, text) = verb(admin, &["streams", "--by", "agent"])?;
    let cells: Vec<_> = text.split_whitespace().skip(11).take(8).collect();
    assert_eq!(cells.join(" "), "3.4KiB 3.4KiB 1 2 0 1 of 1");

    mesh.curl(&mesh.http("down", "/"), &[])?.expect(502);
    mesh.curl(&mesh.http("shop", "/source/1000000"), &[])?
        .expect(200);
    probe::eventually("the totals of the sites", || async {
        let table: Value =
            serde_json::from_str(&verb(admin, &["streams", "--by", "site", "--json"])?.1)?;
        let (shop, down) = (&table["rows"][0], &table["rows"][1]);
        // With the head of the response.
        ensure!(
            matches!(shop["received_bytes"].as_u64(), Some(1_000_000..1_000_500)),
            "{table}"
        );
        ensure!(
            shop["dials"] == 1 && shop["failures"] == 0 && down["failures"] == 1,
            "{table}"
        );
        Ok(())
    })
    .await?;
    assert_eq!(
        binary::metrics(admin)
            .await?
            .sum("mesh_ingress_failures_total"),
        1.0
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_ports_are_problems_until_one_connection_succeeds() -> Result {
    let mut mesh = Websites::new()?;
    let (tcp, udp, quiet) = (free_port()?, free_port()?, free_port()?);
    let (orphan, target) = (free_port()?, free_port()?);
    let tables = [
        tcp_port(tcp, "a1", target),
        udp_port(udp, target) + "idle_timeout = '1h'\n",
        tcp_port(quiet, "a1", target) + "monitor = false\n",
    ];
    mesh.write("conf.d/orphan.toml", &tcp_port(orphan, "a2", target))?;
    let admin = start(&mut mesh, &tables).await?;
    let status = probe::eventually("two ports fail", || async {
        ensure!(echoes(tcp, b"x").await.is_err() && echoes(quiet, b"x").await.is_err());
        UdpSocket::bind("127.0.0.1:0")
            .await?
            .send_to(b"x", udp)
            .await?;
        let (_, status) = verb(admin, &["status"])?;
        ensure!(
            status.contains("2 ports fail most of their connections"),
            "{status}"
        );
        Ok(status)
    })
    .await?;
    assert!(status.contains(&format!("{tcp} (")) && status.contains(&format!("udp:{udp} (")));
    let unavailable = format!("a port has no healthy agent: {orphan} ({target} of a2)");
    wait_for_status(admin, 1, &[&unavailable]).await?;

    mesh.write("conf.d/orphan.toml", "# removed\n")?;
    // The UDP target never answers.
    let _targets = (
        TcpListener::bind(target).await?,
        UdpSocket::bind(target).await?,
    );
    let _open = TcpStream::connect(tcp).await?;
    UdpSocket::bind("127.0.0.1:0")
        .await?
        .send_to(b"x", udp)
        .await?;
    wait_for_status(admin, 0, &[]).await?;
    wait_for_series(admin, "mesh_port_failing_seconds", &[]).await?;
    wait_for_series(
        admin,
        &format!("mesh_ingress_dials_total{{listen=\"{orphan}\""),
        &[],
    )
    .await
}
