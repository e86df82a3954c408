//! The ports of `tcp` and `udp` ingresses.

use std::any::Any;

use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_range;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, probe};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpStream, UdpSocket};

use super::support::{PortIngresses, Targets, ingress, local, passes, range, socket_at};

const KINDS: [&str; 2] = ["tcp", "udp"];
const RELOADED: &str = "reloaded the config: changed";

/// Returns an ingress of each kind.
fn both(listen: &str, target: &str) -> String {
    KINDS.map(|kind| ingress(kind, listen, target)).concat()
}

/// Takes a port, as another program would.
fn occupy(kind: &str, port: u16) -> Result<Box<dyn Any>> {
    Ok(match kind {
        "udp" => Box::new(std::net::UdpSocket::bind(local(port))?),
        _ => Box::new(std::net::TcpListener::bind(local(port))?),
    })
}

async fn closed(kind: &str, port: u16) -> Result {
    probe::until("the port is closed", || {
        matches!(socket_at(kind, port), Ok(None))
    })
    .await
}

#[tokio::test]
async fn tcp_and_udp_share_ranges_and_have_their_own_principals() -> Result {
    let (targets, port) = (Targets::bind(3).await?, free_range(6)?);
    let (mapped, merged) = (range(port, 3), range(port + 3, 3));
    let by_name = format!("localhost:{}-{}", targets.first, targets.first + 2);
    let config = ingress("tcp", &mapped, &by_name)
        + &ingress("udp", &mapped, &range(targets.first, 3))
        + &both(&merged, &local(targets.first + 1).to_string());
    let mut mesh = PortIngresses::start(&config).await?;
    for kind in KINDS {
        for (port, index) in (port..).zip([0, 1, 2, 1, 1, 1]) {
            targets.reach(kind, port, index).await?;
        }
        let served = format!(r#"mesh_ingress_requests_total{{code="ok",kind="{kind}"}}"#);
        mesh.wait_for(&served, 6).await?;
    }
    mesh.wait_for(
        &format!(r#"mesh_ingress_connections{{listen="udp:{mapped}"}}"#),
        3,
    )
    .await?;
    mesh.proxy
        .wait_for_log(&format!("principal=ingress:{mapped}"))?;

    // The drain ends quiet flows long before its deadline.
    mesh.proxy.signal("TERM")?;
    assert!(mesh.proxy.wait()?.success());
    mesh.proxy
        .wait_for_log(&format!("principal=ingress:udp:{mapped}"))
}

#[tokio::test]
async fn a_proxy_header_does_not_choose_the_target() -> Result {
    let (targets, port) = (Targets::bind(2).await?, free_range(2)?);
    let config = ingress("tcp", &range(port, 2), &range(targets.first, 2));
    let _mesh = PortIngresses::start(&(config + "accept_proxy = '127.0.0.1'")).await?;
    let mut client = TcpStream::connect(local(port + 1)).await?;
    let header = format!("PROXY TCP4 127.0.0.1 127.0.0.1 1234 {port}\r\n");
    client.write_all(header.as_bytes()).await?;
    passes(&mut client, &mut targets.accept(1).await?).await
}

#[tokio::test]
async fn the_ports_of_a_range_share_one_limit() -> Result {
    let (targets, port) = (Targets::bind(2).await?, free_range(2)?);
    let limited =
        |kind| ingress(kind, &range(port, 2), &range(targets.first, 2)) + "connections_max = 1\n";
    let mesh = PortIngresses::start(&KINDS.map(limited).concat()).await?;

    let first = (
        TcpStream::connect(local(port)).await?,
        targets.accept(0).await?,
    );
    let mut waiting = TcpStream::connect(local(port + 1)).await?;

    // The second exchange makes it a flow that no new one replaces.
    let client = UdpSocket::bind(local(0)).await?;
    for _ in 0..2 {
        targets.exchange(&client, port, 0).await?;
    }
    client.send_to(b"refused", local(port + 1)).await?;
    mesh.wait_for(r#"mesh_ingress_requests_total{code="503",kind="udp"}"#, 1)
        .await?;

    mesh.wait_for(
        &format!(r#"mesh_ingress_connections{{listen="{}"}}"#, range(port, 2)),
        1,
    )
    .await?;
    drop(first);
    passes(&mut waiting, &mut targets.accept(1).await?).await
}

#[test]
fn a_port_in_use_fails_the_start_and_the_doctor() -> Result {
    let (fleet, port) = (Fleet::new(1, 0)?, free_range(3)?);
    let taken = local(port + 1);
    for kind in KINDS {
        let node = fleet
            .proxy(0)
            .text(&ingress(kind, &range(port, 3), "service:a"));
        let file = node.write()?;
        let doctor = || -> Result<String> {
            let output = binary::run(fleet.dir(), &["doctor", "--config", &file])?;
            Ok(String::from_utf8(output.stdout)?)
        };
        let (found, protocol) = (doctor()?, kind.to_uppercase());
        let free = format!("{protocol} {} (ingress[0].listen) is free", range(port, 3));
        assert!(found.contains(&free), "{found}");

        let _other = occupy(kind, taken.port())?;
        let found = doctor()?;
        assert!(
            found.contains(&format!("has {protocol} {taken} (ingress[0].listen)")),
            "{found}"
        );
        let mut proxy = Process::spawn(node.command()?)?;
        assert!(!proxy.wait()?.success());
        proxy.wait_for_log(&format!(
            "cannot listen for users on {taken} (ingress[0].listen)"
        ))?;
    }
    Ok(())
}

#[tokio::test]
async fn a_port_in_use_fails_the_whole_reload() -> Result {
    let (targets, port) = (Targets::bind(1).await?, free_range(4)?);
    let target = local(targets.first).to_string();
    let mut mesh = PortIngresses::start(&both(&range(port, 2), &target)).await?;
    let last = port + 3;
    for kind in KINDS {
        // It stays in use while the proxy repeats the reload.
        let other = occupy(kind, last)?;
        let error = format!("cannot listen for users on {}", local(last));
        mesh.reload(&ingress(kind, &range(port + 1, 3), &target), &error)?;
        closed(kind, port + 2).await?;
        for kind in KINDS {
            targets.reach(kind, port, 0).await?;
            targets.reach(kind, port + 1, 0).await?;
        }
        mesh.reload(&both(&range(port, 2), &target), "reloaded the config")?;
        drop(other);
    }
    Ok(())
}

#[tokio::test]
async fn a_changed_range_keeps_its_remaining_ports_open() -> Result {
    let (targets, port) = (Targets::bind(5).await?, free_range(5)?);
    let section = |(start, count): (u16, u16)| {
        both(&range(port + start, count), &range(targets.first, count))
    };
    let mut mesh = PortIngresses::start(&section((1, 2))).await?;
    let kept = || KINDS.map(|kind| socket_at(kind, port + 2).unwrap().unwrap());
    let sockets = kept();
    let mut client = TcpStream::connect(local(port + 2)).await?;
    let mut served = targets.accept(1).await?;
    // Grown, shifted, split, joined, and reduced to one port.
    for sections in [
        &[(0, 4)][..],
        &[(1, 4)],
        &[(0, 2), (2, 3)],
        &[(0, 5)],
        &[(2, 1)],
    ] {
        let config: String = sections.iter().copied().map(section).collect();
        mesh.reload(&config, RELOADED)?;
        assert_eq!(kept(), sockets, "{sections:?}");
        for (kind, offset) in KINDS
            .into_iter()
            .flat_map(|kind| (0..5).map(move |it| (kind, it)))
        {
            let mut containing = sections.iter();
            match containing.find(|(start, count)| (*start..start + count).contains(&offset)) {
                Some((start, _)) => {
                    targets
                        .reach(kind, port + offset, usize::from(offset - start))
                        .await?;
                }
                None => closed(kind, port + offset).await?,
            }
        }
    }
    passes(&mut client, &mut served).await
}

#[tokio::test]
async fn a_reload_moves_flows_and_frees_a_removed_port() -> Result {
    let (targets, port) = (Targets::bind(2).await?, free_range(1)?);
    let listen = local(port).to_string();
    let to = |index| ingress("udp", &listen, &local(targets.first + index).to_string());
    let mut mesh = PortIngresses::start(&to(0)).await?;
    let client = UdpSocket::bind(local(0)).await?;
    targets.exchange(&client, port, 0).await?;

    mesh.reload(&(to(1) + "idle_timeout = '3s'"), RELOADED)?;
    targets.reach("udp", port, 1).await?;
    mesh.wait_for(
        &format!(r#"mesh_ingress_connections{{listen="udp:{listen}"}}"#),
        0,
    )
    .await?;
    targets.exchange(&client, port, 1).await?;

    mesh.reload("", &format!("ingress (without udp:{listen})"))?;
    closed("udp", port).await?;
    mesh.reload(&to(1), RELOADED)?;
    targets.exchange(&client, port, 1).await
}

#[tokio::test]
async fn packets_from_outside_allow_from_are_counted_and_reach_no_target() -> Result {
    let (targets, port) = (Targets::bind(1).await?, free_range(1)?);
    let config = ingress(
        "udp",
        &local(port).to_string(),
        &local(targets.first).to_string(),
    );
    let mesh = PortIngresses::start(&(config + "allow_from = '127.0.0.1'")).await?;
    let outsider = UdpSocket::bind("127.0.0.2:0").await?;
    for _ in 0..50 {
        outsider.send_to(b"refused", local(port)).await?;
    }
    mesh.wait_for(r#"mesh_ingress_requests_total{code="403",kind="udp"}"#, 50)
        .await?;
    targets.reach("udp", port, 0).await?;
    let log = mesh.proxy.log();
    assert_eq!(log.matches("not in allow_from").count(), 1, "{log}");
    assert!(
        log.contains(&format!("target=udp:{}", local(targets.first))),
        "{log}"
    );
    Ok(())
}
