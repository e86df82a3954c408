//! Which certificates each kind of connection accepts.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use certs::{Credentials, Kind};
use mesh_harness::fleet::Bystander;
use mesh_harness::hostile::{careless_tls, identity};
use mesh_harness::pki::{Minted, Pki};
use mesh_harness::{Result, logs};
use mesh_proto::close::CloseCode;
use mesh_proto::wire::{ALPN_AGENT, ALPN_PEER, ALPN_USER};
use quinn::ConnectionError;
use rustls::client::ResolvesClientCert;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::trust::support::{
    CLUSTER, SERVER_NAME, expect_untrusted, expired, not_yet_valid, refusal_line, refused,
    server_tls, start_untrusted_server,
};

fn is_crypto(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ConnectionClosed(close) if (0x100..0x200).contains(&u64::from(close.error_code)))
}

fn is_wrong_kind(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ApplicationClosed(close) if close.error_code == CloseCode::WrongKind.code().into())
}

/// Combines a certificate with the key of another one.
fn keyed(certificate: &Minted, key: &Minted) -> Result<Minted> {
    let inner = |minted: &Minted| ResolvesClientCert::resolve(&**minted, &[], &[]);
    let certificate = inner(certificate).context("no certificate")?;
    let key = inner(key).context("no key")?;
    let pair = CertifiedKey::new(certificate.cert.clone(), key.key.clone());
    Ok(Arc::new(SingleCertAndKey::from(pair)))
}

/// Description, certificate, ALPN protocols, expected reason in the metric, expected log level, and a part of the
/// expected log line.
type Case = (
    &'static str,
    Option<Arc<dyn ResolvesClientCert>>,
    &'static [&'static [u8]],
    &'static str,
    &'static str,
    &'static str,
);

/// A refused client gets the reason, and the proxy counts and logs the refusal once, with a remedy.
#[tokio::test]
async fn refused_handshakes_say_why() -> Result {
    let logs = logs::capture();
    let bystander = Bystander::start().await?;
    let pki = bystander.pair.pki.clone();
    let other = Pki::new("other.example.com")?;
    let agent = identity(&*pki.issue(Kind::Agent, "m1")?)?;
    let expired = pki.issue_for(Kind::Agent, "m1", &expired()?)?;
    let future = pki.issue_for(Kind::Agent, "m1", &not_yet_valid()?)?;
    let stranger = other.issue(Kind::Agent, "m1")?;
    let user = identity(&*pki.issue(Kind::User, "eve")?)?;
    let proxy = identity(&*pki.issue(Kind::Proxy, "p9")?)?;
    let two_names: [&str; 2] = [
        "spiffe://test.example.com/agent/m1",
        "spiffe://test.example.com/agent/m2",
    ];

    let m1 = format!("spiffe://{CLUSTER}/agent/m1");
    // Certificates are public, so an attacker may have one without its key.
    let stolen = keyed(&pki.mint(&[&m1], &[])?, &pki.mint(&[&m1], &[])?)?;
    let server_only = pki.mint_server(&[&m1], &[SERVER_NAME])?;

    let cases: Vec<Case> = vec![
        (
            "no certificate",
            None,
            &[ALPN_AGENT],
            "no_certificate",
            "INFO",
            "certificate",
        ),
        (
            "expired",
            Some(identity(&expired)?),
            &[ALPN_AGENT],
            "expired",
            "WARN",
            "expired",
        ),
        (
            "not yet valid",
            Some(identity(&future)?),
            &[ALPN_USER],
            "expired",
            "WARN",
            "not valid yet",
        ),
        (
            "another cluster",
            Some(identity(&stranger)?),
            &[ALPN_AGENT],
            "bad_certificate",
            "WARN",
            "other.example.com",
        ),
        (
            "no identity",
            Some(pki.mint(&[], &["a1.example.com"])? as _),
            &[ALPN_AGENT],
            "bad_certificate",
            "WARN",
            "no URI SAN",
        ),
        (
            "two identities",
            Some(pki.mint(&two_names, &[])? as _),
            &[ALPN_AGENT],
            "bad_certificate",
            "WARN",
            "2 URI SANs",
        ),
        (
            "a certificate for servers",
            Some(server_only as _),
            &[ALPN_AGENT],
            "bad_certificate",
            "WARN",
            "invalid peer certificate",
        ),
        (
            "a certificate without its key",
            Some(stolen as _),
            &[ALPN_AGENT],
            "bad_certificate",
            "WARN",
            "invalid peer certificate",
        ),
        (
            "unknown protocol",
            Some(agent.clone()),
            &[b"h3"],
            "wrong_protocol",
            "INFO",
            "remote",
        ),
        (
            "no protocol",
            Some(agent.clone()),
            &[],
            "wrong_protocol",
            "INFO",
            "remote",
        ),
        (
            "agent as peer",
            Some(agent.clone()),
            &[ALPN_PEER],
            "wrong_kind",
            "WARN",
            "spiffe://test.example.com/agent/m1 may not connect as proxy",
        ),
        (
            "agent as user",
            Some(agent),
            &[ALPN_USER],
            "wrong_kind",
            "WARN",
            "spiffe://test.example.com/agent/m1 may not connect as user",
        ),
        (
            "user as agent",
            Some(user),
            &[ALPN_AGENT],
            "wrong_kind",
            "WARN",
            "spiffe://test.example.com/user/eve may not connect as agent",
        ),
        (
            "proxy as agent",
            Some(proxy.clone()),
            &[ALPN_AGENT],
            "wrong_kind",
            "WARN",
            "spiffe://test.example.com/proxy/p9 may not connect as agent",
        ),
        (
            "proxy as user",
            Some(proxy),
            &[ALPN_USER],
            "wrong_kind",
            "WARN",
            "spiffe://test.example.com/proxy/p9 may not connect as user",
        ),
    ];
    let mut kept = Vec::new();
    for (what, identity, alpn, reason, level, expected_text) in cases {
        let (tls, _) = careless_tls(identity, alpn)?;
        let refused = refused(&bystander, tls, reason).await.context(what)?;
        let is_expected = if reason == "wrong_kind" {
            is_wrong_kind(&refused.error)
                && refused.error.to_string().contains("may not connect as")
        } else {
            is_crypto(&refused.error)
        };
        ensure!(is_expected, "{what}: the client saw {:?}", refused.error);
        let line = refusal_line(&logs, refused.local).await.context(what)?;
        let text = line.to_string();
        ensure!(
            line["level"] == level && line["reason"] == reason && text.contains(expected_text),
            "{what}: {line}"
        );
        ensure!(
            (level == "WARN") == text.contains("mesh certs show"),
            "{what}: {line}"
        );
        kept.push(refused);
    }
    ensure!(bystander.pair.proxy.as_proxy()?.agent_connections().len() == 1);
    for refused in &kept {
        refusal_line(&logs, refused.local).await?;
    }
    bystander.stop().await;
    Ok(())
}

/// Certificates with this cluster's name from another cluster's authority are refused, for clients and for servers.
#[tokio::test]
async fn forged_trust_domain() -> Result {
    let logs = logs::capture();
    let bystander = Bystander::start().await?;
    let ours = bystander.pair.pki.clone();
    let theirs = Pki::new("b.example.com")?;
    // An authority with the same name as this cluster's.
    let namesake = Pki::new(CLUSTER)?;
    let uri = |kind: &str, name: &str| format!("spiffe://{CLUSTER}/{kind}/{name}");

    let mut kept = Vec::new();
    for (what, identity, alpn, reason) in [
        (
            "agent certificate from another cluster",
            theirs.mint(&[&uri("agent", "a1")], &[])?,
            ALPN_AGENT,
            "unknown_authority",
        ),
        (
            "user certificate from another cluster",
            theirs.mint(&[&uri("user", "alice")], &[])?,
            ALPN_USER,
            "unknown_authority",
        ),
        (
            "proxy certificate from another cluster",
            theirs.mint(&[&uri("proxy", "proxy-1")], &[SERVER_NAME])?,
            ALPN_USER,
            "unknown_authority",
        ),
        (
            "agent certificate from an authority of the same name",
            namesake.mint(&[&uri("agent", "a1")], &[])?,
            ALPN_AGENT,
            "unknown_authority",
        ),
        (
            "user certificate from an authority of the same name",
            namesake.mint(&[&uri("user", "alice")], &[])?,
            ALPN_USER,
            "unknown_authority",
        ),
        // The certificate of a node is no authority, so certificates that it signs are refused.
        (
            "agent certificate signed by an agent",
            ours.mint_below(Kind::Agent, "m1", &[&uri("agent", "a1")])?,
            ALPN_AGENT,
            "bad_certificate",
        ),
        (
            "user certificate signed by a proxy",
            ours.mint_below(Kind::Proxy, "p9", &[&uri("user", "alice")])?,
            ALPN_USER,
            "bad_certificate",
        ),
        // This cluster's authority cannot issue identities of another cluster.
        (
            "identity of another cluster from this one",
            ours.mint(&["spiffe://b.example.com/agent/a1"], &[])?,
            ALPN_AGENT,
            "bad_certificate",
        ),
    ] {
        let (tls, _) = careless_tls(Some(identity), &[alpn])?;
        let refused = refused(&bystander, tls, reason).await.context(what)?;
        ensure!(
            is_crypto(&refused.error),
            "{what}: the client saw {:?}",
            refused.error
        );
        let line = refusal_line(&logs, refused.local).await.context(what)?;
        ensure!(
            line["level"] == "WARN" && line["reason"] == reason,
            "{what}: {line}"
        );
        kept.push(refused);
    }
    ensure!(bystander.pair.proxy.as_proxy()?.agent_connections().len() == 1);

    // The other direction: agents of this cluster that dial proxies of the other one.
    let mut untrusted_servers = Vec::new();
    for identity in [
        theirs.mint(&[&uri("proxy", "proxy-1")], &[SERVER_NAME])?,
        namesake.mint(&[&uri("proxy", "proxy-1")], &[SERVER_NAME])?,
        ours.mint_below(Kind::Proxy, "p9", &[&uri("proxy", "proxy-1")])?,
    ] {
        untrusted_servers.push(start_untrusted_server(server_tls(
            &theirs,
            Some(identity),
        )?)?);
    }
    expect_untrusted(&logs, &bystander, &ours, "lured", &untrusted_servers).await?;
    bystander.stop().await;
    Ok(())
}

/// An agent verifies a proxy as strictly as the proxy verifies the agent.
#[tokio::test]
async fn untrusted_proxies_are_refused() -> Result {
    let logs = logs::capture();
    let bystander = Bystander::start().await?;
    let pki = bystander.pair.pki.clone();
    let other = Pki::new("other.example.com")?;
    let of = |credentials: &Credentials| -> Result<rustls::ServerConfig> {
        Ok(certs::proxy_server_config(
            credentials,
            &[ALPN_AGENT],
            certs::system_time(),
        )?)
    };
    let user = format!("spiffe://{CLUSTER}/user/eve");
    let agent = format!("spiffe://{CLUSTER}/agent/m1");
    let proxy = format!("spiffe://{CLUSTER}/proxy/p1");
    let mut other_protocol = server_tls(&pki, None)?;
    other_protocol.alpn_protocols = vec![b"h3".to_vec()];
    let servers = [
        of(&*other.issue(Kind::Proxy, "p1")?)?,
        of(&*pki.issue_for(Kind::Proxy, "p1", &expired()?)?)?,
        of(&*pki.issue_for(Kind::Proxy, "p1", &not_yet_valid()?)?)?,
        // Certificates from `mesh certs`, and then certificates that another tool could issue.
        of(&*pki.issue(Kind::User, "eve")?)?,
        of(&*pki.issue(Kind::Agent, "m1")?)?,
        server_tls(&pki, Some(pki.mint(&[&user], &[SERVER_NAME])?))?,
        server_tls(&pki, Some(pki.mint(&[&agent], &[SERVER_NAME])?))?,
        server_tls(&pki, Some(pki.mint(&[&proxy, &user], &[SERVER_NAME])?))?,
        server_tls(
            &pki,
            Some(pki.mint(&[&proxy], &["proxy.other.example.com"])?),
        )?,
        other_protocol,
    ];
    let servers = servers
        .into_iter()
        .map(start_untrusted_server)
        .collect::<Result<Vec<_>>>()?;
    expect_untrusted(&logs, &bystander, &pki, "careful", &servers).await?;
    bystander.stop().await;
    Ok(())
}
