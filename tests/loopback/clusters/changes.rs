//! Trust that is removed, restored or replaced while connections are open, on either side.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::{ForeignAuthority, Inspection, Kind, TrustedClusters};
use mesh_harness::clusters::{A, B, ping, trust, tunnel};
use mesh_harness::fleet::proxy_config;
use mesh_harness::hostile::Server;
use mesh_harness::pki::Pki;
use mesh_harness::quic;
use mesh_harness::rogue::welcome;
use mesh_harness::services::Service;
use mesh_harness::{Result, logs, probe};
use mesh_proto::name::Cluster;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{ALPN_AGENT, AgentFrame, Answer, Dial, Open};
use node::config::Settings;
use node::proxy::tunnels::TunnelState;

use crate::clusters::support::{ClusterNodes, dial};

struct Tunnelled {
    a: ClusterNodes,
    b: ClusterNodes,
    echo: Service,
}

impl Tunnelled {
    /// Starts A with two proxies and B with one, and waits until they are connected.
    async fn start() -> Result<Self> {
        let echo = Service::echo().await?;
        let (a_pki, b_pki) = (Arc::new(Pki::new(A)?), Arc::new(Pki::new(B)?));
        let a = ClusterNodes::start(&a_pki, 2, |_, config| {
            config.trust = vec![trust(&b_pki, &[])?];
            Ok(())
        })
        .await?;
        let b = ClusterNodes::start(&b_pki, 1, |_, config| {
            config.trust = vec![trust(&a_pki, &[echo.rule()])?];
            Ok(())
        })
        .await?;
        b.apply(&[tunnel(A, &a.addresses()?, 0)?])?;
        let pair = Self { a, b, echo };
        pair.connected().await?;
        Ok(pair)
    }

    async fn connected(&self) -> Result {
        self.a.until_sessions(B, &["a1<b1", "a2<b1"]).await?;
        ensure!(
            dial(&self.a.proxies[0], B, &self.echo.rule())
                .await?
                .is_ok()
        );
        Ok(())
    }

    async fn stop(self) {
        self.b.stop().await;
        self.a.stop().await;
    }
}

#[tokio::test]
async fn trust_removed_where_it_is_dialled() -> Result {
    let logs = logs::capture();
    let pair = Tunnelled::start().await?;
    let (a, b) = (&pair.a, &pair.b);
    let mut stream = a.proxies[0]
        .as_proxy()?
        .dialer(B)?
        .dial(&pair.echo.rule())
        .await?;
    ping(&mut stream).await?;

    for proxy in &a.proxies {
        let change = proxy.as_proxy()?.set_trust(Vec::new());
        ensure!(
            change.removed == [B.parse()?] && change.added.is_empty(),
            "{change:?}"
        );
        ensure!(proxy.as_proxy()?.set_trust(Vec::new()).is_empty());
    }
    a.until_sessions(B, &[]).await?;
    ensure!(ping(&mut stream).await.is_err(), "the stream is still open");
    let untrusted: f64 = a
        .proxies
        .iter()
        .map(|proxy| {
            let series = "mesh_proxy_agent_disconnects_total{reason=\"untrusted\"}";
            proxy.metrics()?.get(series)
        })
        .sum::<Result<f64>>()?;
    ensure!(untrusted == 2.0, "{untrusted}");
    let reason = format!("the cluster {B} is not trusted here any more");
    probe::until("both sides log the reason", || {
        !logs
            .lines_with(&["ended a session of another cluster", &reason])
            .is_empty()
            && !logs
                .lines_with(&["lost the connection to a proxy", &reason])
                .is_empty()
    })
    .await?;
    // B is no longer a known cluster.
    let (refused, why) = dial(&a.proxies[0], B, &pair.echo.rule())
        .await?
        .unwrap_err();
    ensure!(refused == Reason::NoAgent, "{refused}: {why}");
    probe::eventually("the tunnel fails with the reason", || async {
        match b.state(0)? {
            Some(TunnelState::Failing { why, .. }) if why.contains("trust") => Ok(()),
            state => anyhow::bail!("{state:?}"),
        }
    })
    .await?;

    for proxy in &a.proxies {
        let change = proxy.as_proxy()?.set_trust(vec![trust(&b.pki, &[])?]);
        ensure!(change.added == [B.parse()?], "{change:?}");
    }
    pair.connected().await.context("trusted again")?;
    pair.stop().await;
    Ok(())
}

#[tokio::test]
async fn trust_removed_where_the_tunnel_is() -> Result {
    let pair = Tunnelled::start().await?;
    let (a, b) = (&pair.a, &pair.b);
    let proxy = b.proxies[0].as_proxy()?;
    proxy.set_trust(Vec::new());
    a.until_sessions(B, &[]).await?;
    let Some(TunnelState::Failing { why, .. }) = b.state(0)? else {
        anyhow::bail!("{:?}", b.state(0)?)
    };
    ensure!(why.contains("add a [[trust]]"), "{why}");
    let (refused, why) = dial(&a.proxies[0], B, &pair.echo.rule())
        .await?
        .unwrap_err();
    ensure!(
        refused == Reason::NoAgent && why.contains("no proxy of the cluster"),
        "{refused}: {why}"
    );

    // Trust again, with another list: the connections are open, and the list decides only about targets.
    proxy.set_trust(vec![trust(&a.pki, &[])?]);
    a.until_sessions(B, &["a1<b1", "a2<b1"]).await?;
    let (refused, _) = dial(&a.proxies[0], B, &pair.echo.rule())
        .await?
        .unwrap_err();
    ensure!(refused == Reason::NotAllowed, "{refused}");
    let ids = |site: &ClusterNodes| -> Result<Vec<u64>> {
        let sessions = site.proxies[0].as_proxy()?.agent_connections();
        Ok(sessions.iter().map(|session| session.id).collect())
    };
    let before = ids(a)?;
    let change = proxy.set_trust(vec![trust(&a.pki, &[pair.echo.rule()])?]);
    ensure!(
        change.changed == [A.parse()?] && change.removed.is_empty(),
        "{change:?}"
    );
    ensure!(dial(&a.proxies[0], B, &pair.echo.rule()).await?.is_ok());
    ensure!(ids(a)? == before, "a changed list replaced a connection");
    pair.stop().await;
    Ok(())
}

#[tokio::test]
async fn a_tunnel_leaves_a_proxy_that_is_denied() -> Result {
    let pair = Tunnelled::start().await?;
    let mut config = proxy_config(&pair.b.pki, "b1")?;
    config.trust = vec![trust(&pair.a.pki, &[])?];
    let mut settings = Settings::from(config);
    settings.deny(&format!("spiffe://{A}/proxy/a1"))?;
    settings.deny(&format!("spiffe://{B}/proxy/a2"))?;
    pair.b.proxies[0].0.apply(settings)?;
    pair.a.until_sessions(B, &["a2<b1"]).await?;
    pair.stop().await;
    Ok(())
}

#[tokio::test]
async fn a_closing_tunnel_leaves_a_proxy_that_is_denied() -> Result {
    for by_serial in [false, true] {
        let pair = Tunnelled::start().await?;
        let mut config = proxy_config(&pair.b.pki, "b1")?;
        config.trust = vec![trust(&pair.a.pki, &[pair.echo.rule()])?];
        config.common.drain_deadline = Duration::from_secs(3600);
        let mut settings = Settings::from(config);
        pair.b.proxies[0].0.apply(settings.clone())?;

        // The open stream keeps the connection of the deleted tunnel.
        let a1 = pair.a.proxies[0].as_proxy()?;
        let stream = a1.dialer(B)?.dial(&pair.echo.rule()).await?;
        pair.b.apply(&[])?;
        pair.a.until_sessions(B, &["a1<b1"]).await?;

        let certificate = Inspection::from_der(&pair.a.proxies[0].0.credentials().chain()[0])?;
        settings.deny(&match by_serial {
            true => format!("serial {}", certificate.serial),
            false => format!("spiffe://{A}/proxy/a1"),
        })?;
        pair.b.proxies[0].0.apply(settings)?;
        pair.a.until_sessions(B, &[]).await?;
        drop(stream);
        pair.stop().await;
    }
    Ok(())
}

/// With another authority for the same cluster, sessions that the former one authenticated end.
#[tokio::test]
async fn an_authority_replaced() -> Result {
    let pair = Tunnelled::start().await?;
    let (a, b) = (&pair.a, &pair.b);
    let new_pki = Pki::new(B)?;
    for proxy in &a.proxies {
        let change = proxy.as_proxy()?.set_trust(vec![trust(&new_pki, &[])?]);
        ensure!(change.changed == [B.parse()?], "{change:?}");
    }
    a.until_sessions(B, &[]).await?;
    // With both authorities in the file, as during a rotation, certificates of either are accepted.
    let pem = format!(
        "{}{}",
        new_pki.authority().ca_pem(),
        b.pki.authority().ca_pem()
    );
    for proxy in &a.proxies {
        let mut both = trust(&new_pki, &[])?;
        let path = std::path::Path::new("both.pem");
        both.authority = certs::ForeignAuthority::from_pem(&B.parse()?, path, pem.as_bytes())?;
        proxy.as_proxy()?.set_trust(vec![both]);
    }
    pair.connected().await?;
    pair.stop().await;
    Ok(())
}

/// A removed tunnel whose streams are still open ends when the trust changes.
#[tokio::test]
async fn trust_removed_while_a_tunnel_is_left() -> Result {
    let pair = Tunnelled::start().await?;
    let (a, b) = (&pair.a, &pair.b);
    let mut stream = a.proxies[0]
        .as_proxy()?
        .dialer(B)?
        .dial(&pair.echo.rule())
        .await?;
    ping(&mut stream).await?;
    b.apply(&[])?;
    // The connection to the other proxy has no stream.
    a.until_sessions(B, &["a1<b1"]).await?;
    ping(&mut stream).await?;
    let new_pki = Pki::new(A)?;
    let allow = [pair.echo.rule()];
    let change = b.proxies[0]
        .as_proxy()?
        .set_trust(vec![trust(&new_pki, &allow)?]);
    ensure!(change.changed == [A.parse()?], "{change:?}");
    a.until_sessions(B, &[]).await?;
    ensure!(ping(&mut stream).await.is_err(), "the stream is still open");
    pair.stop().await;
    Ok(())
}

/// Trusts only cluster B.
#[derive(Debug)]
pub(super) struct Trusted(pub(super) ForeignAuthority);

impl TrustedClusters for Trusted {
    fn authority(&self, cluster: &Cluster) -> Option<ForeignAuthority> {
        (cluster.as_str() == B).then(|| self.0.clone())
    }
}

/// A proxy of another cluster that still dials after it was notified that the tunnel is being removed.
#[tokio::test]
async fn a_tunnel_that_is_left_takes_no_dials() -> Result {
    let echo = Service::echo().await?;
    let (a_pki, b_pki) = (Arc::new(Pki::new(A)?), Arc::new(Pki::new(B)?));
    let b = ClusterNodes::start(&b_pki, 1, |_, config| {
        config.trust = vec![trust(&a_pki, &[echo.rule()])?];
        Ok(())
    })
    .await?;
    let (answers, mut answered) = tokio::sync::mpsc::channel(4);
    let open = Open::Dial(Dial {
        target: echo.rule().parse()?,
        agent: B.parse()?,
        principal: "user:alice".parse()?,
        hops_left: 0,
        deadline_ms: 10_000,
        trace: None,
        ext: Vec::new(),
    });
    let credentials = a_pki.issue(Kind::Proxy, "a1")?;
    let trusted = Arc::new(Trusted(trust(&b_pki, &[])?.authority));
    let tls = certs::proxy_server_config_trusting(
        &credentials,
        trusted,
        &[ALPN_AGENT],
        certs::system_time(),
    )?;
    let rogue = Server::start(tls, move |connection| {
        let (open, answers) = (open.clone(), answers.clone());
        async move {
            let (_send, mut recv) = welcome(&connection, A, "a1").await?;
            let (answer, ..) = quic::ask(&connection, &open).await?;
            answers.send(answer).await?;
            let frame: AgentFrame = quic::read(&mut recv).await?;
            ensure!(matches!(frame, AgentFrame::Leaving(_)), "{frame:?}");
            let (answer, ..) = quic::ask(&connection, &open).await?;
            answers.send(answer).await?;
            connection.closed().await;
            Ok(())
        }
    })?;
    b.apply(&[tunnel(A, &[rogue.addr], 0)?])?;
    let answer: Option<Answer> = answered.recv().await;
    ensure!(matches!(answer, Some(Answer::Opened(_))), "{answer:?}");
    b.apply(&[])?;
    let answer = answered.recv().await;
    let Some(Answer::Refused(refused)) = answer else {
        anyhow::bail!("{answer:?}")
    };
    ensure!(refused.reason == Reason::Draining, "{refused:?}");
    drop(rogue);
    b.stop().await;
    Ok(())
}

/// With `hops_left: 0`, the dial of another cluster resembles that of a peer.
#[tokio::test]
async fn another_cluster_cannot_disguise_a_dial_as_a_probe() -> Result {
    let (logs, echo) = (mesh_harness::logs::capture(), Service::echo().await?);
    let (a_pki, b_pki) = (Arc::new(Pki::new(A)?), Arc::new(Pki::new(B)?));
    let b = ClusterNodes::start(&b_pki, 1, |_, config| {
        config.trust = vec![trust(&a_pki, &[echo.rule()])?];
        Ok(())
    })
    .await?;
    let dial = Dial {
        target: echo.rule().parse()?,
        agent: B.parse()?,
        principal: "user:alice".parse()?,
        hops_left: 0,
        deadline_ms: 10_000,
        trace: None,
        ext: Vec::new(),
    };
    let open = Open::Dial(
        dial.as_probe_by("user:mallory")
            .with_client("192.0.2.66".parse()?),
    );
    let credentials = a_pki.issue(Kind::Proxy, "a1")?;
    let trusted = Arc::new(Trusted(trust(&b_pki, &[])?.authority));
    let tls = certs::proxy_server_config_trusting(
        &credentials,
        trusted,
        &[ALPN_AGENT],
        certs::system_time(),
    )?;
    let other = Server::start(tls, move |connection| {
        let open = open.clone();
        async move {
            let _control = welcome(&connection, A, "a1").await?;
            quic::ask(&connection, &open).await?;
            connection.closed().await;
            Ok(())
        }
    })?;
    b.apply(&[tunnel(A, &[other.addr], 0)?])?;
    let lines = || logs.lines_with(&["user:mallory", "duration_ms"]);
    mesh_harness::probe::until("the dial is logged", || !lines().is_empty()).await?;
    let line = &lines()[0];
    ensure!(
        line["claimed_probe_by"] == "user:mallory" && line["probe_by"].is_null(),
        "{line}"
    );
    ensure!(line["client"] == "127.0.0.1", "{line}");
    ensure!(b.proxies[0].metrics()?.sum("mesh_dials_total") == 1.0);
    b.stop().await;
    Ok(())
}
