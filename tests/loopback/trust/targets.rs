//! The targets that an agent allows. `tests/simulated/agents/metadata.rs` has the cases with addresses of other hosts.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use mesh_harness::Result;
use mesh_harness::fleet::{Node, agent_config, proxy_config, service};
use mesh_harness::pki::Pki;
use mesh_harness::scripted::ScriptedNetwork;
use mesh_harness::services::Service;
use mesh_proto::refusal::Reason;
use node::app::Parts;
use node::config::{NodeConfig, ServiceConfig};

use crate::trust::support::{CLUSTER, dial};

/// Host name, its addresses, port, and the address that the agent must dial, or the reason of the refusal.
type Case<'a> = (
    &'a str,
    &'a [&'a str],
    u16,
    std::result::Result<&'a str, Reason>,
);

/// The agent resolves a name once, checks every address against its own list, and dials exactly the address that it
/// has checked.
#[tokio::test]
async fn arbitrary_address_refused() -> Result {
    let (allowed, forbidden) = (Service::echo().await?, Service::echo().await?);
    let (port, other) = (allowed.addr.port(), forbidden.addr.port());
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("a.sock");
    let unix = tokio::net::UnixListener::bind(&socket)?;
    let serve_unix = tokio::spawn(async move {
        while let Ok((mut stream, _)) = unix.accept().await {
            let (mut read, mut write) = stream.split();
            tokio::io::copy(&mut read, &mut write).await?;
        }
        Ok::<_, std::io::Error>(())
    });
    let socket = socket.to_str().context("a path")?.to_owned();

    let network = ScriptedNetwork::default();
    let allow = [
        allowed.rule(),
        format!("unix:{socket}"),
        // These names may resolve to any address, except those that need a rule of their own.
        format!("*.svc.local:{port}"),
        format!("exact.example.com:{port}"),
    ];
    let pki = Pki::new(CLUSTER)?;
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;
    let mut config = agent_config(&pki, "a1", &[proxy.quic_addr()?], &allow)?;
    let at = |name: &str, address: &str| -> Result<ServiceConfig> {
        Ok(ServiceConfig {
            address: address.parse()?,
            ..service(name, allowed.addr)?
        })
    };
    config.services = vec![
        service("good", allowed.addr)?,
        // Settings are rejected if they have a service at a forbidden address, unless a name hides it.
        at("bad", &format!("hidden.example.com:{other}"))?,
    ];
    let parts = Parts {
        network: Arc::new(network.clone()),
        ..Parts::current()
    };
    let agent = Node::start(NodeConfig::Agent(Box::new(config)), parts).await?;
    proxy.agent_connections(1).await?;

    // Addresses and socket paths in many spellings, which are refused without any connection.
    let not_allowed = [
        format!("127.0.0.1:{other}"),
        format!("127.0.0.2:{port}"),
        format!("[::1]:{port}"),
        format!("[::ffff:127.0.0.1]:{other}"),
        format!("[::ffff:7f00:2]:{port}"),
        format!("[::]:{port}"),
        format!("0.0.0.0:{port}"),
        "unix:/run/other.sock".into(),
        format!("unix:{socket}x"),
        format!("unix:/{socket}"),
    ];
    for target in not_allowed {
        let result = dial(&proxy, "a1", &target).await;
        // A second spelling of a path is not a valid target.
        let other_spelling = target.starts_with("unix://");
        match result {
            Ok(Err(Reason::NotAllowed)) => {}
            Err(_) if other_spelling => {}
            other => bail!("{target}: {other:?}"),
        }
    }
    ensure!(dial(&proxy, "a1", "service:none").await? == Err(Reason::BadTarget));
    // Numbers that a C library would parse as addresses are not valid targets.
    for odd in [
        "127.1",
        "0x7f.1",
        "2130706433",
        "0177.0.0.1",
        "127.0.0.1.",
        "1.2.3.4.5",
    ] {
        let dialer = proxy.as_proxy()?.dialer("a1")?;
        let result = dialer.dial(&format!("{odd}:{port}")).await.map(drop);
        ensure!(
            matches!(result, Err(ref error) if error.reason == Reason::BadTarget && error.trace.is_none()),
            "{odd}: {result:?}"
        );
    }
    ensure!(
        network.dialled().is_empty(),
        "dialled {:?}",
        network.dialled()
    );
    ensure!(
        network.resolved().is_empty(),
        "resolved {:?}",
        network.resolved()
    );
    ensure!(forbidden.accepted() == 0);

    // Allowed targets, in all their spellings.
    for target in [
        format!("127.0.0.1:{port}"),
        format!("[::ffff:127.0.0.1]:{port}"),
        format!("unix:{socket}"),
        "service:good".into(),
    ] {
        let result = dial(&proxy, "a1", &target).await?;
        ensure!(result == Ok(()), "{target}: {result:?}");
    }

    // Names with their addresses, a port, and the address that must be dialled.
    let here = format!("127.0.0.1:{port}");
    let cases: &[Case<'_>] = &[
        // If no rule allows a name, only its addresses count.
        ("plain.example.com", &["127.0.0.1"], port, Ok(&here)),
        (
            "plain.example.com",
            &["127.0.0.1"],
            other,
            Err(Reason::NotAllowed),
        ),
        (
            "plain.example.com",
            &["127.0.0.2"],
            port,
            Err(Reason::NotAllowed),
        ),
        ("plain.example.com", &["::1"], port, Err(Reason::NotAllowed)),
        // An allowed name may resolve to this host, but not to an address that needs a rule of its own.
        ("a.svc.local", &["127.0.0.1"], port, Ok(&here)),
        ("a.b.svc.local", &["::ffff:127.0.0.1"], port, Ok(&here)),
        ("A.SVC.local.", &["127.0.0.1"], port, Ok(&here)),
        (
            "a.svc.local",
            &["127.0.0.1"],
            other,
            Err(Reason::NotAllowed),
        ),
        ("a.svc.local", &["0.0.0.0"], port, Err(Reason::NotAllowed)),
        ("a.svc.local", &["::"], port, Err(Reason::NotAllowed)),
        // The pattern matches subdomains only.
        ("svc.local", &["127.0.0.2"], port, Err(Reason::NotAllowed)),
        (
            "evil-svc.local",
            &["127.0.0.2"],
            port,
            Err(Reason::NotAllowed),
        ),
        (
            "a.svc.local.evil.example.com",
            &["127.0.0.2"],
            port,
            Err(Reason::NotAllowed),
        ),
        ("exact.example.com", &["127.0.0.1"], port, Ok(&here)),
        (
            "sub.exact.example.com",
            &["127.0.0.2"],
            port,
            Err(Reason::NotAllowed),
        ),
        // If there are several addresses, only allowed ones are dialled, in any order.
        (
            "mixed.example.com",
            &["127.0.0.2", "127.0.0.1"],
            port,
            Ok(&here),
        ),
        (
            "mixed.svc.local",
            &["0.0.0.0", "127.0.0.1", "::"],
            port,
            Ok(&here),
        ),
        ("nowhere.svc.local", &[], port, Err(Reason::ResolveFailed)),
    ];
    for (host, ips, port, expected) in cases {
        network.forget();
        let resolved = host.to_ascii_lowercase();
        let resolved = resolved.trim_end_matches('.');
        network.name(resolved, &[ips]);
        let target = format!("{host}:{port}");
        let result = dial(&proxy, "a1", &target).await?;
        ensure!(
            result == expected.map(drop),
            "{target} as {ips:?}: {result:?}"
        );
        ensure!(
            network.resolved() == [resolved],
            "{target}: resolved {:?}",
            network.resolved()
        );
        let wanted: Vec<SocketAddr> = expected
            .iter()
            .map(|addr| addr.parse())
            .collect::<std::result::Result<_, _>>()?;
        let dialled: Vec<SocketAddr> = network
            .dialled()
            .into_iter()
            .map(|addr| SocketAddr::new(addr.ip().to_canonical(), addr.port()))
            .collect();
        ensure!(
            dialled == wanted,
            "{target} as {ips:?}: dialled {dialled:?}"
        );
    }

    // If a name resolves to another address the second time, the agent still dials the address that it has checked.
    network.forget();
    network.name(
        "rebind.example.com",
        &[&["127.0.0.1"], &["127.0.0.2"], &["::1"]],
    );
    network.name("rebind.svc.local", &[&["127.0.0.1"], &["0.0.0.0"]]);
    for (host, results) in [
        (
            "rebind.example.com",
            vec![Ok(()), Err(Reason::NotAllowed), Err(Reason::NotAllowed)],
        ),
        ("rebind.svc.local", vec![Ok(()), Err(Reason::NotAllowed)]),
    ] {
        for expected in results {
            let result = dial(&proxy, "a1", &format!("{host}:{port}")).await?;
            ensure!(result == expected, "{host}: {result:?}");
        }
    }
    let here: SocketAddr = here.parse()?;
    ensure!(
        network.dialled() == [here, here],
        "dialled {:?}",
        network.dialled()
    );
    ensure!(
        network.resolved().len() == 5,
        "resolved {:?}",
        network.resolved()
    );
    network.name("hidden.example.com", &[&["127.0.0.1"]]);
    ensure!(dial(&proxy, "a1", "service:bad").await? == Err(Reason::NotAllowed));
    ensure!(forbidden.accepted() == 0, "a forbidden target was reached");

    agent.stop().await;
    proxy.stop().await;
    serve_unix.abort();
    Ok(())
}
