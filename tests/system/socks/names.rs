//! The choice of agent and target, the replies to refusals, and where names are resolved.

use std::net::{SocketAddr, TcpStream};

use mesh_harness::Result;
use mesh_harness::netns::Namespace;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::run;
use socket2::{Domain, Socket, Type};

use super::support::Gateways;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_user_name_or_the_host_selects_the_agent() -> Result {
    let mesh = Gateways::start("", "").await?;
    let (local, port) = (free_port()?, mesh.web.addr.port());
    let _forward = mesh.forward(&["--socks", &local.to_string()])?;
    for (scheme, address) in [
        ("socks5h", mesh.socks),
        ("http", mesh.connect),
        ("socks5h", local),
        ("http", local),
    ] {
        for (user, host) in [
            ("a1@", format!("127.0.0.1:{port}")),
            (
                "A1.test.example.com:unused@",
                format!("[::ffff:127.0.0.1]:{port}"),
            ),
            ("", format!("A1.test.example.com.:{port}")),
            ("-@", "web.a1.test.example.com:1".to_owned()),
        ] {
            let request = mesh.echoed(
                &format!("{scheme}://{user}{address}"),
                &format!("http://{host}/a?b"),
            )?;
            assert_eq!(request["path"], "/a?b");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn curl_shows_the_reason_of_each_refusal() -> Result {
    let mut mesh = Gateways::start("", "").await?;
    let (local, closed) = (free_port()?, free_port()?.to_string());
    let mut forward = mesh.forward(&[
        "--socks",
        &local.to_string(),
        "--socks-cluster",
        "b.test.example.com",
    ])?;
    for (socks, connect) in [(mesh.socks, mesh.connect), (local, local)] {
        for (user, host, reply, status, reason) in [
            ("a1@", "127.0.0.2:1", 2, 403, "not_allowed"),
            ("a2@", &closed, 4, 502, "no_agent"),
            ("a1@", &closed, 5, 502, "refused"),
            ("", "db.a1.test.example.com", 8, 400, "bad_target"),
            ("-@", "test.example.com", 8, 400, "bad_target"),
            ("", &closed, 8, 407, "bad_target"),
        ] {
            let url = format!("http://{host}/");
            let error = mesh
                .curl(&format!("socks5h://{user}{socks}"), &[&url])?
                .stderr;
            assert!(
                error.contains(&format!("({reply})")),
                "{user}{host}: {error}"
            );
            let head = mesh
                .curl(
                    &format!("http://{user}{connect}"),
                    &["-i", "--proxytunnel", &url],
                )?
                .text();
            assert!(
                head.starts_with(&format!("HTTP/1.1 {status} ")),
                "{user}{host}: {head}"
            );
            assert!(head.contains(&format!("X-Mesh-Error: {reason}")), "{head}");
        }
    }
    forward.wait_for_log("socks5h://a1@")?;
    let bare_cluster = mesh.curl(
        &format!("socks5h://{local}"),
        &["http://b.test.example.com/"],
    )?;
    assert!(
        bare_cluster.stderr.contains("(8)"),
        "{}",
        bare_cluster.stderr
    );

    // A listener whose queue is full drops further handshakes.
    let (full, address) = (Socket::new(Domain::IPV4, Type::STREAM, None)?, free_port()?);
    // Connections of an earlier test can remain on the port, in TIME-WAIT.
    full.set_reuse_address(true)?;
    full.bind(&address.into())?;
    full.listen(0)?;
    let _queued = TcpStream::connect(address)?;
    let config = std::fs::read_to_string(mesh.dir().join("proxy-1.toml"))?;
    let config = config.replace("[proxy]", "[proxy]\ndial_deadline = '500ms'");
    mesh.reload("proxy-1.toml", &config, "proxy.dial_deadline")?;
    let late = mesh.curl(
        &format!("socks5h://a1@{}", mesh.socks),
        &[&format!("http://{address}/")],
    )?;
    assert!(late.stderr.contains("(6)"), "{}", late.stderr);
    Ok(())
}

/// Needs root.
#[test]
fn no_dns_packet_leaves_the_proxy() -> Result {
    let (outside, inside, fleet) = (
        Namespace::new("proxy")?,
        Namespace::new("agent")?,
        Fleet::new(1, 1)?,
    );
    outside.join("out", "10.9.0.1/24", &inside, ("in", "10.9.0.2/24"))?;
    // Without a route, a query would fail before it is counted.
    outside.ip(&["route", "add", "default", "via", "10.9.0.2"])?;
    let rules = "add table inet t; add chain inet t c { type filter hook output priority 0; }; \
                 add rule inet t c meta l4proto { tcp, udp } th dport 53 counter drop";
    outside.must("nft", &[rules])?;
    let has_queried = || -> Result<bool> {
        Ok(!outside
            .must("nft", &["list ruleset"])?
            .contains("packets 0 "))
    };

    let [socks, connect]: [SocketAddr; 2] = ["127.0.0.1:1080".parse()?, "127.0.0.1:3128".parse()?];
    let quic = "10.9.0.1:7443".parse()?;
    let mut proxy = fleet
        .node(certs::Kind::Proxy, "proxy-1")
        .listen("quic", quic)
        .state_dir()
        .ingress("socks5", socks)
        .ingress("connect", connect)
        .on(&outside)
        .start()?;
    let _agent = fleet
        .agent("a1", &[quic])
        .table("agent", "allow = ['db.invalid:80']")
        .on(&inside)
        .connect()?;
    proxy.wait_for_log("agent connected")?;

    for (proxy, option, expected) in [
        (format!("socks5h://a1@{socks}"), "-i", "(4)"),
        (format!("socks5h://{socks}"), "-i", "(8)"),
        (format!("http://a1@{connect}"), "-i", "resolve_failed"),
        (format!("http://a1@{connect}"), "-ip", "resolve_failed"),
    ] {
        let curl = run(outside.command("curl")?.args([
            "-qsS",
            option,
            "-x",
            &proxy,
            "http://db.invalid/",
        ]))?;
        let output = curl.text() + &curl.stderr;
        assert!(output.contains(expected), "{output}");
    }
    assert!(!has_queried()?);
    // With this scheme, curl resolves the name itself.
    run(outside.command("curl")?.args([
        "-qs",
        "-x",
        &format!("socks5://{socks}"),
        "http://db.invalid/",
    ]))?;
    assert!(has_queried()?);
    Ok(())
}
