//! Authentication of proxies to each other.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::fleet::{Bystander, Node, proxy_config};
use mesh_harness::hostile::{careless_tls, identity};
use mesh_harness::logs::{self, Logs};
use mesh_harness::pki::Pki;
use mesh_harness::{Result, probe, quic};
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    ALPN_AGENT, ALPN_PEER, Answer, Open, OpenControl, PeerFrame, PeerHello, Profile,
};
use quinn::ConnectionError;
use rustls::client::ResolvesClientCert;

use crate::trust::support::{
    CLUSTER, SERVER_NAME, dial_frame, expired, refusal_line, refused, server_tls,
    start_untrusted_server,
};

/// Proxies verify each other as strictly as other nodes, in both directions. A refused proxy does not become a
/// member, and gets the reason if its certificate is valid.
#[tokio::test]
async fn peer_auth() -> Result {
    let logs = logs::capture();
    let bystander = Bystander::start().await?;
    refuses_certificates_of_dialers(&logs, &bystander).await?;
    refuses_messages_of_dialers(&logs, &bystander).await?;
    let peers = bystander.pair.proxy.as_proxy()?.reports().peers();
    ensure!(peers.len() == 1 && peers[0].name == "p9", "{peers:?}");
    refuses_untrusted_peers(&logs, &bystander.pair.pki).await?;
    bystander.check().await?;
    bystander.stop().await;
    Ok(())
}

/// Description, certificate, and expected reason in the metric.
type Case = (
    &'static str,
    Option<Arc<dyn ResolvesClientCert>>,
    &'static str,
);

async fn refuses_certificates_of_dialers(logs: &Logs, bystander: &Bystander) -> Result {
    let pki = &bystander.pair.pki;
    let other = Pki::new("other.example.com")?;
    let namesake = Pki::new(CLUSTER)?;
    let proxy = format!("spiffe://{CLUSTER}/proxy/p9");
    let cases: [Case; 8] = [
        ("no certificate", None, "no_certificate"),
        (
            "an agent",
            Some(identity(&*pki.issue(Kind::Agent, "p9")?)?),
            "wrong_kind",
        ),
        (
            "a user",
            Some(identity(&*pki.issue(Kind::User, "p9")?)?),
            "wrong_kind",
        ),
        (
            "a proxy of another cluster",
            Some(identity(&*other.issue(Kind::Proxy, "p9")?)?),
            "bad_certificate",
        ),
        (
            "a proxy of a namesake of this cluster",
            Some(namesake.mint(&[&proxy], &[SERVER_NAME])? as _),
            "unknown_authority",
        ),
        (
            "a certificate signed by a proxy of this cluster",
            Some(pki.mint_below(Kind::Proxy, "p8", &[&proxy])? as _),
            "bad_certificate",
        ),
        (
            "a certificate for servers only",
            Some(pki.mint_server(&[&proxy], &[SERVER_NAME])? as _),
            "bad_certificate",
        ),
        (
            "expired",
            Some(identity(&*pki.issue_for(
                Kind::Proxy,
                "p9",
                &expired()?,
            )?)?),
            "expired",
        ),
    ];
    for (what, identity, reason) in cases {
        let (tls, _) = careless_tls(identity, &[ALPN_PEER])?;
        let refused = refused(bystander, tls, reason).await.context(what)?;
        let line = refusal_line(logs, refused.local).await.context(what)?;
        ensure!(line["reason"] == reason, "{what}: {line}");
    }
    Ok(())
}

/// Returns a hello with the tags that each supported version sends.
fn hello(name: &NodeName) -> Result<PeerHello> {
    let hello = PeerHello {
        profile: Profile {
            name: name.clone(),
            epoch: 1,
            revision: 0,
            group: "test".parse()?,
            generation: mesh_proto::name::Generation(1),
            addresses: vec!["127.0.0.1:9".into()],
            peer_addresses: Vec::new(),
            draining: false,
            ext: Vec::new(),
        },
        ext: Vec::new(),
    };
    Ok(hello
        .with_certificate([0; 32])
        .with_config_digests([[0; 32]; 2])
        .with_deny_part("", false)
        .with_access_part("", true))
}

#[tokio::test]
async fn a_peer_before_0_6_is_refused_with_advice() -> Result {
    let logs = logs::capture();
    let bystander = Bystander::start().await?;
    let credentials = bystander.pair.pki.issue(Kind::Proxy, "p9")?;
    for missing in [2, 6, 7, 8, 13] {
        let mut hello = hello(&"p9".parse()?)?;
        hello.ext.retain(|(tag, _)| *tag != missing);
        let raw = quic::connect(bystander.quic_addr()?, &credentials, ALPN_PEER).await?;
        let (mut send, _recv) = raw.connection.open_bi().await?;
        quic::write(&mut send, &Open::Control(OpenControl::default())).await?;
        quic::write(&mut send, &PeerFrame::Hello(hello)).await?;
        expect_refusal(&logs, &raw, "upgrade it to 0.6.0 first")
            .await
            .with_context(|| format!("without tag {missing}"))?;
    }
    ensure!(
        bystander
            .pair
            .proxy
            .as_proxy()?
            .reports()
            .peers()
            .is_empty()
    );
    bystander.stop().await;
    Ok(())
}

/// A proxy with a valid certificate is refused if its hello has another name, or if it sends a dial before the hello.
async fn refuses_messages_of_dialers(logs: &Logs, bystander: &Bystander) -> Result {
    let credentials = bystander.pair.pki.issue(Kind::Proxy, "p9")?;
    let own = bystander.pair.proxy.as_proxy()?.name().clone();
    let remote = bystander.quic_addr()?;
    for (what, name, expected_text) in [
        (
            "another proxy's name",
            "p8".parse()?,
            "its hello has the name p8, but its certificate has p9".to_owned(),
        ),
        (
            "this proxy's name",
            own.clone(),
            format!("its hello has the name {own}, but its certificate has p9"),
        ),
    ] {
        let raw = quic::connect(remote, &credentials, ALPN_PEER).await?;
        let (mut send, _recv) = raw.connection.open_bi().await?;
        quic::write(&mut send, &Open::Control(OpenControl::default())).await?;
        quic::write(&mut send, &PeerFrame::Hello(hello(&name)?)).await?;
        expect_refusal(logs, &raw, &expected_text)
            .await
            .context(what)?;
    }
    let target = bystander.echo.rule().parse()?;
    let raw = quic::connect(remote, &credentials, ALPN_PEER).await?;
    let (mut send, mut recv) = raw.connection.open_bi().await?;
    quic::write(&mut send, &dial_frame(target, "a1")?).await?;
    let answer = quic::read::<Answer>(&mut recv).await;
    ensure!(answer.is_err(), "a dial before the hello: {answer:?}");
    expect_refusal(logs, &raw, "not a control stream").await?;

    // A peer forwards a dial of a principal that this proxy does not authorize. The original principal counts.
    let raw = quic::connect(remote, &credentials, ALPN_PEER).await?;
    let (mut send, mut recv) = raw.connection.open_bi().await?;
    quic::write(&mut send, &Open::Control(OpenControl::default())).await?;
    quic::write(&mut send, &PeerFrame::Hello(hello(&"p9".parse()?)?)).await?;
    quic::read::<Answer>(&mut recv).await?;
    let target = bystander.echo.rule().parse()?;
    let Open::Dial(mut dial) = dial_frame(target, "a1")? else {
        anyhow::bail!("no dial")
    };
    dial.principal = "agent:m1".parse()?;
    let (answer, _, _) = quic::ask(&raw.connection, &Open::Dial(dial)).await?;
    let Answer::Refused(refused) = answer else {
        anyhow::bail!("a peer could dial for an agent without a grant")
    };
    ensure!(
        refused.reason == Reason::NotAllowed && refused.message.contains("agent:m1"),
        "{refused:?}"
    );
    raw.connection.close(CloseCode::Done.code().into(), b"");
    Ok(())
}

/// Expects that the proxy closes the connection with the reason, and logs it once.
async fn expect_refusal(logs: &Logs, raw: &quic::Raw, expected_text: &str) -> Result {
    let closed = tokio::time::timeout(probe::PATIENCE, raw.connection.closed()).await?;
    let ConnectionError::ApplicationClosed(close) = &closed else {
        anyhow::bail!("{closed:?}")
    };
    ensure!(
        close.error_code == CloseCode::ProtocolError.code().into()
            && String::from_utf8_lossy(&close.reason).contains(expected_text),
        "{closed}"
    );
    let remote = format!("\"remote\":\"{}\"", raw.local);
    let lines = || logs.lines_with(&["\"WARN\"", "a peer's connection ended", &remote]);
    probe::until("a log line", || !lines().is_empty()).await?;
    let lines = lines();
    ensure!(
        lines.len() == 1 && lines[0].to_string().contains(expected_text),
        "{lines:?}"
    );
    Ok(())
}

/// A proxy whose configured peer is not a proxy of its cluster continues without it, logs that once with a remedy,
/// and reports it in its status.
async fn refuses_untrusted_peers(logs: &Logs, pki: &Pki) -> Result {
    let other = Pki::new("other.example.com")?;
    let namesake = Pki::new(CLUSTER)?;
    let agent = format!("spiffe://{CLUSTER}/agent/m1");
    let proxy = format!("spiffe://{CLUSTER}/proxy/p7");
    let strangers = [
        server_tls(&other, None)?,
        server_tls(&namesake, None)?,
        server_tls(pki, Some(pki.mint(&[&agent], &[SERVER_NAME])?))?,
        server_tls(
            pki,
            Some(pki.mint(&[&proxy], &["proxy.other.example.com"])?),
        )?,
        // A proxy of this cluster that accepts agents only.
        server_tls(pki, None)?,
    ];
    for (index, mut tls) in strangers.into_iter().enumerate() {
        if index < 4 {
            tls.alpn_protocols = vec![ALPN_PEER.to_vec()];
        } else {
            tls.alpn_protocols = vec![ALPN_AGENT.to_vec()];
        }
        let stranger = start_untrusted_server(tls)?;
        let address = stranger.addr.to_string();
        let mut config = proxy_config(pki, &format!("dials-{index}"))?;
        config.peers = vec![address.clone()];
        let dialling = Node::proxy(config).await?;
        let lines = || {
            let address = format!("\"address\":\"{address}\"");
            logs.lines_with(&["\"WARN\"", "no connection to a peer", &address])
        };
        probe::until("the peer is not trusted", || !lines().is_empty()).await?;
        let problem = || -> Result<bool> {
            let status = dialling.as_proxy()?.reports().status();
            Ok(status
                .problems
                .iter()
                .any(|problem| problem.what.contains("no peer is connected")))
        };
        ensure!(problem()?, "the status does not report the problem");
        let lines = lines();
        let text = lines[0].to_string();
        ensure!(
            lines.len() == 1
                && text.contains("do not trust each other")
                && text.contains("mesh certs show"),
            "{index}: {lines:?}"
        );
        ensure!(stranger.accepted() == 0 || index == 4);
        ensure!(dialling.as_proxy()?.reports().peers().is_empty());
        dialling.stop().await;
    }
    Ok(())
}
