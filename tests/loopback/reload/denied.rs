//! Denied identities are disconnected and cannot reconnect.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::hostile::{self, careless_tls};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe, quic};
use mesh_proto::wire::ALPN_USER;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::reload::support::{EchoConnection, Reloading, agent, port, proxy};

const REFUSED: &str = r#"mesh_proxy_handshakes_refused_total{reason="denied"}"#;

const ENDED: &str = r#"mesh_proxy_agent_disconnects_total{reason="untrusted"}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_identity_is_cut() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let [quic, http, first, second] = [free_port()?, free_port()?, free_port()?, free_port()?];
    let sections = format!(
        "deny = \"denied.txt\"\n{}{}{}",
        proxy(quic, http),
        port(first, echo.addr),
        port(second, echo.addr).replace("\"a1\"", "\"a2\"")
    );
    let files = [("denied.txt", "# nobody yet\n")];
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &files)?;
    let mut a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let a2 = Reloading::start(&pki, Kind::Agent, "a2", &agent(&[quic], &echo.rule()), &[])?;
    let connection = EchoConnection::connect(first).await?;
    let mut other = EchoConnection::connect(second).await?;
    let alice = pki.issue(Kind::User, "alice")?;
    let user = quic::connect(quic, &alice, ALPN_USER).await?;

    p1.replace_file(
        "denied.txt",
        "agent:a1    # lost on a train\nspiffe://test.example.com/user/alice\n",
    )?;
    connection
        .expect_reset()
        .await
        .context("the stream of a1")?;
    let ended = tokio::time::timeout(probe::PATIENCE, user.connection.closed()).await?;
    ensure!(
        ended.to_string().contains(
            "spiffe://test.example.com/user/alice is denied by p1 (tls.deny in its config"
        ),
        "{ended}"
    );
    // The agent tries to reconnect, and both sides log the reason of the refusal.
    p1.process.wait_for_log("reason=\"denied\"")?;
    a1.process
        .wait_for_log("spiffe://test.example.com/agent/a1 is denied by p1")?;
    ensure!(p1.metric(REFUSED).await? >= 1.0);
    p1.wait_for_metric(ENDED, 1.0).await?;
    p1.wait_for_metric("mesh_proxy_agents", 1.0).await?;
    let error = match quic::connect(quic, &alice, ALPN_USER).await {
        Ok(again) => again.connection.closed().await.to_string(),
        Err(error) => format!("{error:#}"),
    };
    ensure!(error.contains("is denied by p1"), "{error}");

    // An invalid line is reported with its place, and the previous list stays in force.
    p1.replace_file("denied.txt", "agent:a1\nalice\n")?;
    p1.process
        .wait_for_log(r#"denied.txt:2: \"alice\" is not an identity"#)?;
    other.check().await.context("the stream of a2")?;

    p1.replace_file("denied.txt", "")?;
    p1.process
        .wait_for_log("lift them with `mesh certs deny --remove`")?;
    other.check().await?;
    drop(other);
    a1.stop()?;
    a2.stop()?;
    p1.stop()
}

/// A draining proxy still applies changes of the deny list, because a drain may take hours.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_proxy_applies_the_deny_list() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let [quic, http, tcp] = [free_port()?, free_port()?, free_port()?];
    let sections = format!(
        "deny = \"denied.txt\"\n{}{}",
        proxy(quic, http).replace("\"5s\"", "\"1h\""),
        port(tcp, echo.addr)
    );
    let files = [("denied.txt", "")];
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &files)?;
    let a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let mut connection = EchoConnection::connect(tcp).await?;
    p1.process.signal("TERM")?;
    p1.wait_for_metric("mesh_draining", 1.0).await?;
    connection.check().await?;
    p1.replace_file("denied.txt", "agent:a1\n")?;
    connection.expect_reset().await?;
    p1.process
        .wait_for_log("reloaded the config while leaving: changed: tls.deny")?;
    // No open stream delays the proxy's end any more.
    let status = p1.process.wait()?;
    ensure!(status.success(), "{}", p1.process.log());
    a1.stop()
}

/// Of two users with client certificates at an ingress, only the denied one is disconnected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denied_user_of_an_ingress_is_disconnected() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let [quic, http, tcp] = [free_port()?, free_port()?, free_port()?];
    let sections = format!(
        "deny = \"denied.txt\"\n{}{}tls = {{ cert = \"node.pem\", key = \"node.key\" }}\n\
         auth = {{ client_ca = \"ca.pem\" }}\n",
        proxy(quic, http),
        port(tcp, echo.addr)
    );
    let files = [("denied.txt", "")];
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &files)?;
    let a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let connect = async |name: &str| {
        let identity = hostile::identity(&*pki.issue(Kind::User, name)?)?;
        let connector = TlsConnector::from(Arc::new(careless_tls(Some(identity), &[])?.0));
        probe::eventually("a connection to the echo", || async {
            let socket = TcpStream::connect(tcp).await?;
            let mut stream = connector.connect("p1".try_into()?, socket).await?;
            check_echo(&mut stream).await?;
            Ok(stream)
        })
        .await
    };
    let (mut alice, mut bob) = (connect("alice").await?, connect("bob").await?);
    p1.replace_file("denied.txt", "user:alice\n")?;
    let result = tokio::time::timeout(probe::PATIENCE, alice.read(&mut [0; 5])).await?;
    ensure!(result.is_err(), "{result:?}");
    p1.process
        .wait_for_log("spiffe://test.example.com/user/alice is denied by p1")?;
    check_echo(&mut bob).await?;
    drop(bob);
    a1.stop()?;
    p1.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_line_of_a_peer_applies_at_ingresses() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let [first, quic, tcp] = [free_port()?, free_port()?, free_port()?];
    let files = [("denied.txt", "")];
    let sections = format!("deny = 'denied.txt'\n{}", proxy(first, free_port()?));
    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &files)?;
    let with_peer = format!("[proxy]\npeers = ['{first}']");
    let sections = format!(
        "{}{}tls = {{ cert = 'node.pem', key = 'node.key' }}\nauth = {{ client_ca = 'ca.pem' }}\n",
        proxy(quic, free_port()?).replace("[proxy]", &with_peer),
        port(tcp, echo.addr)
    );
    let _p2 = Reloading::start(&pki, Kind::Proxy, "p2", &sections, &[])?;
    let _a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let alice = pki.issue(Kind::User, "alice")?;
    let connector = TlsConnector::from(Arc::new(
        careless_tls(Some(hostile::identity(&alice)?), &[])?.0,
    ));
    let mut stream = probe::eventually("a connection to the echo", || async {
        let socket = TcpStream::connect(tcp).await?;
        let mut stream = connector.connect("p2".try_into()?, socket).await?;
        check_echo(&mut stream).await?;
        Ok(stream)
    })
    .await?;
    let user = quic::connect(quic, &alice, ALPN_USER).await?;

    p1.replace_file("denied.txt", "user:alice\n")?;
    let result = tokio::time::timeout(probe::PATIENCE, stream.read(&mut [0; 5])).await?;
    ensure!(result.is_err(), "{result:?}");
    let ended = tokio::time::timeout(probe::PATIENCE, user.connection.closed()).await?;
    let reason = "user/alice is denied by p2";
    ensure!(ended.to_string().contains(reason), "{ended}");
    Ok(())
}

/// Sends bytes to an echo service and checks the reply.
async fn check_echo(stream: &mut TlsStream<TcpStream>) -> Result {
    let mut back = [0; 5];
    stream.write_all(b"hello").await?;
    stream.read_exact(&mut back).await?;
    ensure!(&back == b"hello");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_leaves_a_proxy_that_it_denies() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let [quic, http, tcp] = [free_port()?, free_port()?, free_port()?];
    let sections = format!("{}{}", proxy(quic, http), port(tcp, echo.addr));
    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &[])?;
    let sections = format!("deny = \"denied.txt\"\n{}", agent(&[quic], &echo.rule()));
    let files = [("denied.txt", "")];
    let mut a1 = Reloading::start(&pki, Kind::Agent, "a1", &sections, &files)?;
    let connection = EchoConnection::connect(tcp).await?;
    a1.replace_file("denied.txt", "proxy:p1\n")?;
    connection.expect_reset().await?;
    a1.process.wait_for_log("rejected the proxy at")?;
    p1.wait_for_metric("mesh_proxy_agents", 0.0).await?;
    a1.replace_file("denied.txt", "proxy:p2\n")?;
    EchoConnection::connect(tcp).await?;
    a1.stop()?;
    p1.stop()
}
