//! Which changes of files a node applies, and how it handles invalid files.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context as _, ensure};
use certs::Kind;
use http_body_util::Full;
use mesh_harness::binary::Process;
use mesh_harness::http::{self, Answer};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use tokio::net::TcpStream;

use crate::reload::support::{EchoConnection, RELOADED, Reloading, agent, port, proxy};

const EXPIRY: &str = r#"mesh_cert_expiry_timestamp_seconds{certificate="node"}"#;

const DAY: f64 = 86400.0;

/// One proxy and one agent follow their files, while a stream is open through both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_nodes_follow_their_files() -> Result {
    let pki = Pki::new("test.example.com")?;
    let (echo, other) = (Service::echo().await?, Service::echo().await?);
    let [quic, http, guarded, tcp] = [free_port()?, free_port()?, free_port()?, free_port()?];
    let sections = format!(
        "{}{}[[ingress]]\nkind = \"http\"\nlisten = \"{guarded}\"\nauth = {{ tokens_file = \"tokens.txt\" }}\n",
        proxy(quic, http),
        port(tcp, echo.addr)
    );
    let tokens = "first:0123456789abcdef0123\n";
    let files = [("tokens.txt", tokens)];
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &files)?;
    let only_echo = agent(&[quic], &echo.rule());
    let mut a1 = Reloading::start(&pki, Kind::Agent, "a1", &only_echo, &[])?;
    let mut connection = EchoConnection::connect(tcp).await?;

    // The new token is accepted, and the former one is refused.
    let status_with_token = |token: &'static str| async move {
        let request = ::http::Request::get("/client/nobody/http/127.0.0.1:1/")
            .header("x-mesh-token", token)
            .body(Full::default())?;
        let Answer { status, .. } = http::Client::connect(guarded).await?.ask(request).await?;
        Ok::<_, anyhow::Error>(status)
    };
    ensure!(status_with_token("0123456789abcdef0123").await? == 502);
    p1.replace_file("tokens.txt", "second:fedcba98765432100000\n")?;
    probe::eventually("the new token is accepted", || async {
        ensure!(status_with_token("fedcba98765432100000").await? == 502);
        Ok(())
    })
    .await?;
    ensure!(status_with_token("0123456789abcdef0123").await? == 401);

    // A certificate without its new key: the node keeps the former pair, and tries again.
    let before = p1.metric(EXPIRY).await?;
    let [cert, key] = p1.renewed(&pki, 80)?;
    p1.replace_file("node.pem", &cert)?;
    p1.wait_for_metric(RELOADED, 0.0).await?;
    p1.process
        .wait_for_log("does not match the certificate in node.pem")?;
    ensure!(p1.metric(EXPIRY).await?.to_bits() == before.to_bits());
    p1.replace_file("node.key", &key)?;
    p1.process
        .wait_for_log("reloaded the config: changed: tls.cert")?;
    p1.wait_for_metric(RELOADED, 1.0).await?;
    let after = p1.metric(EXPIRY).await?;
    ensure!(after > before + 12.0 * DAY, "{before} {after}");

    // The agent's `allow` list and its services.
    let through = format!("/client/a1/http/{}/", other.addr);
    ensure!(http::get(http, &through).await?.mesh_error() == "not_allowed");
    a1.configure(&format!(
        "{}[[service]]\nname = \"other\"\naddress = \"{}\"\n",
        agent(&[quic], "127.0.0.1:*"),
        other.addr
    ))?;
    a1.process
        .wait_for_log("reloaded the config: changed: agent.allow, service")?;
    for target in [other.rule(), "service:other".to_owned()] {
        let before = other.accepted();
        // The target is not an HTTP server, but the proxy connects to it.
        http::get(http, &format!("/client/a1/http/{target}/")).await?;
        ensure!(other.accepted() > before, "{target}");
    }

    // The node reports settings that need a restart, and applies the rest of the same file.
    let elsewhere = free_port()?;
    let moved = sections.replace(&quic.to_string(), &elsewhere.to_string());
    p1.configure(&moved.replace("\"5s\"", "\"4s\""))?;
    p1.process.wait_for_log(
        "reloaded the config: changed: proxy.drain_deadline; needs a restart: quic.listen",
    )?;

    // An invalid file changes nothing. Once it is corrected, the node applies it.
    p1.configure("[quic]\nlisten = 7443\n")?;
    p1.wait_for_metric(RELOADED, 0.0).await?;
    // The first of these lines was about the certificate.
    p1.process
        .wait_for_logs("the config was not reloaded, and nothing has changed", 2)?;
    p1.process
        .wait_for_log("quic.listen: expected a string, got 7443")?;
    ensure!(status_with_token("fedcba98765432100000").await? == 502);
    p1.configure(&sections)?;
    p1.wait_for_metric(RELOADED, 1.0).await?;

    connection.check().await?;
    ensure!(
        a1.metric(r#"mesh_agent_connects_total{result="ok"}"#)
            .await?
            .to_bits()
            == 1f64.to_bits()
    );
    drop(connection);
    a1.stop()?;
    p1.stop()
}

/// Listeners of a proxy are added and removed at run time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingresses_are_added_and_removed() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let [quic, http, first, second] = [free_port()?, free_port()?, free_port()?, free_port()?];
    let log = |level: &str| format!("[log]\nlevel = \"{level}\"\n");
    let base = proxy(quic, http);
    let with = |tcp| format!("{base}{}", port(tcp, echo.addr));
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &with(first), &[])?;
    let a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let connection = EchoConnection::connect(first).await?;
    let mut kept = http::Client::connect(http).await?;
    // The agent does not allow this target, so the response is 403.
    let get = || ::http::Request::get("/client/a1/http/127.0.0.1:1/").body(Full::default());
    ensure!(kept.ask(get()?).await?.status == 403);
    let connections = |listen| format!("mesh_ingress_connections{{listen=\"{listen}\"}}");
    p1.wait_for_metric(&connections(first), 1.0).await?;

    // One listener replaces another one.
    p1.configure(&(with(second) + &log("debug")))?;
    p1.process.wait_for_log(&format!(
        "reloaded the config: changed: log.level, ingress[1], ingress (without {first})"
    ))?;
    EchoConnection::connect(second).await?;
    probe::eventually("the port is closed", || async {
        ensure!(TcpStream::connect(first).await.is_err());
        Ok(())
    })
    .await?;
    ensure!(p1.metric(&connections(first)).await.is_err());
    connection.expect_reset().await?;
    // A reload without a change writes only a debug line, which shows that the new log level applies.
    p1.configure(&(with(second) + &log("debug")))?;
    p1.process.wait_for_log("DEBUG")?;

    // The new address includes the port of an open listener.
    let everywhere = format!("0.0.0.0:{}", second.port());
    let wide = with(second).replace(&second.to_string(), &everywhere);
    p1.configure(&format!("{wide}open = true\n"))?;
    p1.process.wait_for_log(&format!(
        "reloaded the config: changed: log.level, ingress[1], ingress (without {second})"
    ))?;

    // If one listener cannot be opened, nothing in the file is applied.
    let taken = port(echo.addr, echo.addr);
    p1.configure(&format!("{}{taken}", with(first)))?;
    p1.process
        .wait_for_log(&format!("cannot listen for users on {}", echo.addr))?;
    p1.wait_for_metric(RELOADED, 0.0).await?;
    EchoConnection::connect(second).await?;

    // The first listener returns. HTTP clients are asked to close their connections.
    let (bare, _) = base
        .split_once("[[ingress]]")
        .context("the config has no ingress")?;
    p1.configure(&format!("{bare}{}", port(first, echo.addr)))?;
    p1.wait_for_metric(RELOADED, 1.0).await?;
    let mut again = EchoConnection::connect(first).await?;
    probe::eventually("the idle connection has ended", || async {
        ensure!(TcpStream::connect(http).await.is_err());
        Ok(())
    })
    .await?;
    let ended = async {
        while kept.ask(get()?).await.is_ok() {}
        Ok::<_, anyhow::Error>(())
    };
    tokio::time::timeout(probe::PATIENCE, ended).await??;
    again.check().await?;
    drop(again);
    a1.stop()?;
    p1.stop()
}

/// Kubernetes mounts a Secret as symbolic links through `..data`, and replaces only that link.
#[tokio::test]
async fn changed_kubernetes_secrets_are_applied() -> Result {
    let pki = Pki::new("test.example.com")?;
    let dir = tempfile::tempdir()?;
    let at = |file: &str| dir.path().join(file);
    let mount = |version: &str| {
        let fresh = at(&format!("tls/{version}"));
        fs::create_dir_all(&fresh)?;
        pki.write(&fresh, Kind::Agent, "a1")?;
        symlink(version, at("tls/..data_tmp"))?;
        fs::rename(at("tls/..data_tmp"), at("tls/..data"))?;
        Ok::<_, anyhow::Error>(())
    };
    mount("..1")?;
    for file in ["ca.pem", "a1.pem", "a1.key"] {
        symlink(format!("..data/{file}"), at(&format!("tls/{file}")))?;
    }
    let closed_port = free_port()?;
    fs::write(
        at("agent.toml"),
        format!(
            "role = \"agent\"\n[tls]\nca = \"tls/ca.pem\"\ncert = \"tls/a1.pem\"\nkey = \"tls/a1.key\"\n\
             [agent]\nproxies = [\"{closed_port}\"]\nallow = []\n"
        ),
    )?;
    let mut agent = Process::start(dir.path(), &["--config", "agent.toml"])?;
    agent.wait_for_log("agent started")?;
    mount("..2")?;
    agent.wait_for_log("reloaded the config: changed: tls.cert")?;
    fs::remove_dir_all(at("tls/..1"))?;
    mount("..3")?;
    probe::until("the second change is noticed", || {
        agent.log().matches("changed: tls.cert").count() == 2
    })
    .await?;
    agent.signal("TERM")?;
    ensure!(agent.wait()?.success(), "{}", agent.log());
    Ok(())
}

/// A renewal hook or a supervisor may send the signal at any time.
#[tokio::test]
async fn sighup_during_the_first_read_is_a_reload() -> Result {
    let pki = Pki::new("test.example.com")?;
    let mut sections = proxy(free_port()?, free_port()?);
    for number in 0..2000 {
        sections += &format!(
            "[[site]]\nname = 's{number}.example.com'\nagent = 'a1'\ntarget = 'service:web'\n"
        );
    }
    sections += &format!("[[ingress]]\nkind = 'sites'\nlisten = '{}'\n", free_port()?);
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &sections, &[])?;
    probe::eventually("the process has the text of its config", || async {
        let counters = fs::read_to_string(format!("/proc/{}/io", p1.process.id()))?;
        let read = counters
            .lines()
            .find_map(|line| line.strip_prefix("rchar: "));
        ensure!(read.context("no counter")?.parse::<usize>()? >= sections.len());
        Ok(())
    })
    .await?;
    p1.process.signal("HUP")?;
    p1.process.wait_for_log("nothing has changed")?;
    p1.stop()
}
