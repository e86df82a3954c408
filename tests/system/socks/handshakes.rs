//! Clients that send their bytes early, late or wrongly, and the ends of tunnels.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use mesh_harness::services::{Service, pattern};
use mesh_harness::{Result, web};
use tokio::io::AsyncReadExt as _;

use super::support::{
    Gateways, SOCKS_SUCCESS, assert_reset, connect_request, exchange, send, socks_request, tunnels,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn early_bytes_half_closes_and_resets_pass() -> Result {
    let (mesh, echo) = (Gateways::start("", "").await?, Service::echo().await?);
    let early = pattern(0, 20_000);
    let request = socks_request("", 1, "127.0.0.1", echo.addr.port());
    let received = exchange(mesh.socks, &[&request[..], &early].concat())?;
    assert!(received == [&SOCKS_SUCCESS[..], &early].concat());
    let request = connect_request("", echo.addr);
    let received = exchange(mesh.connect, &[&request[..], &early].concat())?;
    let head = received.strip_suffix(&early[..]).unwrap();
    assert!(head.starts_with(b"HTTP/1.1 200 ") && head.ends_with(b"\r\n\r\n"));

    let resets = Service::start(|mut stream, _| async move {
        stream.read_u8().await?;
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO))
    })
    .await?;
    for mut tunnel in tunnels(&mesh, "", resets.addr)? {
        tunnel.write_all(b"x")?;
        assert_reset(tunnel);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connect_with_a_length_loses_no_bytes() -> Result {
    let (mesh, echo) = (Gateways::start("", "").await?, Service::echo().await?);
    let plain = String::from_utf8(connect_request("", echo.addr))?;
    let get = format!(
        "GET http://a1.test.example.com:{}/ HTTP/1.1\r\n\r\n",
        mesh.web.addr.port()
    );
    for field in ["Content-Length: 4", "transfer-encoding: chunked"] {
        let request = plain.replace("Host:", &format!("{field}\r\nHost:")) + "SSH-2.0";
        let first = String::from_utf8(exchange(mesh.connect, request.as_bytes())?)?;
        assert!(first.ends_with("\r\n\r\nSSH-2.0"), "{first}");
        let mut later = String::new();
        send(mesh.connect, format!("{get}{request}").as_bytes())?.read_to_string(&mut later)?;
        assert!(
            later.contains("HTTP/1.1 400 ") && later.contains("remove Content-Length"),
            "{later}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_keeps_tunnels_open() -> Result {
    let (mut mesh, echo) = (Gateways::start("", "").await?, Service::echo().await?);
    let mut idle = send(mesh.connect, b"")?;
    let tunnels = tunnels(&mesh, "", echo.addr)?;
    mesh.proxy.signal("TERM")?;
    assert_eq!(idle.read(&mut [0])?, 0);
    for mut tunnel in tunnels {
        let mut echoed = [0];
        tunnel.write_all(b"x")?;
        tunnel.read_exact(&mut echoed)?;
        assert_eq!(&echoed, b"x");
    }
    assert!(mesh.proxy.wait()?.success());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_handshakes_are_refused_with_few_log_lines() -> Result {
    let mut mesh = Gateways::start("", "").await?;
    let port = mesh.web.addr.port();
    for (request, reply) in [
        (socks_request("", 2, "127.0.0.1", port), 7),
        (socks_request("", 3, "0.0.0.0", 0), 7),
        (socks_request("", 1, "service:web", 80), 8),
        (socks_request("", 1, "", 80), 8),
        (socks_request("", 1, "127.0.0.1", 0), 8),
        (vec![5, 1, 2, 1, 0, 0, 5, 1, 0, 9], 8),
    ] {
        assert_eq!(exchange(mesh.socks, &request)?[..6], [5, 2, 1, 0, 5, reply]);
    }
    assert_eq!(exchange(mesh.socks, &[5, 1, 1])?, [5, 0xff]);
    assert_eq!(exchange(mesh.socks, &[5, 1, 2, 1, 9, b'a'])?, [5, 2]);

    let large = format!(
        "CONNECT a:1 HTTP/1.1\r\nX: {}\r\n\r\n",
        "x".repeat(64 << 10)
    );
    // A request after a refused CONNECT is data for the target.
    let hidden = format!(
        "CONNECT a2.test.example.com:1 HTTP/1.1\r\n\r\nGET http://a1.test.example.com:{port}/ HTTP/1.1\r\n\r\n"
    );
    let eager = format!("{hidden}{}", "x".repeat(20_000));
    for (request, status) in [
        (
            "GET / HTTP/1.1\r\nHost: web.a1.test.example.com\r\n\r\n",
            400,
        ),
        ("CONNECT a1.test.example.com HTTP/1.1\r\n\r\n", 400),
        ("NOT HTTP\r\n\r\n", 400),
        (&large, 431),
        (&hidden, 502),
        (&eager, 502),
    ] {
        let response = String::from_utf8(exchange(mesh.connect, request.as_bytes())?)?;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{response}"
        );
        assert_eq!(response.matches("HTTP/1.1 ").count(), 1, "{response}");
    }
    assert_eq!(mesh.web.accepted(), 0);

    for _ in 0..200 {
        assert_eq!(exchange(mesh.socks, &[4])?, b"");
    }
    assert_eq!(exchange(mesh.connect, &[5])?, b"");
    mesh.proxy.wait_for_log("speaks SOCKS5")?;
    let log = mesh.proxy.log();
    let lines: Vec<_> = log.lines().filter(|it| it.contains("SOCKS4")).collect();
    assert!(lines.len() < 20 && lines[0].contains("socks5h://"), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_handshakes_release_their_connections() -> Result {
    let limit = "agent = 'a1'\nconnections_max = 2";
    let mesh = Gateways::start(limit, limit).await?;
    let idle = [
        send(mesh.socks, b"")?,
        send(mesh.socks, &[5, 2, 0])?,
        send(mesh.connect, b"")?,
        send(mesh.connect, b"CONNECT a")?,
    ];
    for proxy in [
        format!("socks5h://{}", mesh.socks),
        format!("http://{}", mesh.connect),
    ] {
        mesh.echoed(&proxy, &format!("http://{}/", mesh.web.addr))?;
    }
    for mut socket in idle {
        assert_eq!(socket.read(&mut [0])?, 0);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_requests_of_one_connection_reach_their_own_hosts() -> Result {
    let (mesh, other) = (
        Gateways::start("", "agent = 'a*'").await?,
        web::start().await?,
    );
    let (first, second) = (mesh.web.addr, other.addr);
    let requests = format!(
        "POST http://{first}/one?q={{a}} HTTP/1.1\r\nHost: other\r\nContent-Length: 3\r\n\r\nabc\
         GET http://127.0.0.2:1/ HTTP/1.1\r\n\r\n\
         GET http://{second}/upgrade HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
    );
    let received = exchange(mesh.connect, requests.as_bytes())?;
    let text = String::from_utf8_lossy(&received);
    for part in [
        "\"path\":\"/one?q={a}\"",
        "\"body_bytes\":3",
        &format!("\"host\":[\"{first}\"]"),
        "X-Mesh-Error: not_allowed",
        "HTTP/1.1 101 ",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(received.ends_with(web::UPGRADED_BYTES), "{text}");
    assert_eq!((mesh.web.accepted(), other.accepted()), (1, 1));
    Ok(())
}
