//! Tokens, certificates and `allow_from`.

use std::fs;

use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::curl;
use mesh_harness::ports::free_port;
use mesh_harness::probe;
use mesh_harness::services::Service;

use super::support::{Gateways, TLS, TOKEN, TOKEN_AUTH, assert_reset, exchange, tunnels};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_password_is_a_token_that_reaches_no_target_and_no_log() -> Result {
    let mut mesh = Gateways::start(TOKEN_AUTH, TOKEN_AUTH).await?;
    let (socks, connect) = (mesh.socks, mesh.connect);
    let url = format!("http://{}/", mesh.web.addr);
    assert_eq!(exchange(socks, &[5, 1, 0])?, [5, 0xff]);
    for wrong in [
        "a1".to_owned(),
        format!("a1:{TOKEN}x"),
        format!("{TOKEN}:{TOKEN}"),
    ] {
        let refused = mesh.curl(&format!("socks5h://{wrong}@{socks}"), &[&url])?;
        assert!(refused.stderr.contains("rejected"), "{}", refused.stderr);
        let refused = mesh
            .curl(&format!("http://{wrong}@{connect}"), &["-i", &url])?
            .text();
        assert!(refused.starts_with("HTTP/1.1 407 "), "{refused}");
        assert!(refused.contains("Proxy-Authenticate: Basic"), "{refused}");
    }
    assert_eq!(mesh.web.accepted(), 0);
    for proxy in [
        format!("socks5h://a1:{TOKEN}@{socks}"),
        format!("http://a1:{TOKEN}@{connect}"),
    ] {
        let headers = mesh.echoed(&proxy, &url)?["headers"].to_string();
        assert!(
            headers.contains("host") && !headers.contains("proxy-"),
            "{headers}"
        );
    }
    mesh.proxy
        .wait_for_logs("principal=token:alice path=\"peer\" result=\"ok\"", 2)?;
    let log = mesh.proxy.log();
    // The second form is that of bytes with `Debug`.
    let bytes = format!("{:?}", TOKEN.as_bytes());
    assert!(!log.contains(TOKEN) && !log.contains(&bytes), "{log}");
    let metrics = binary::metrics(mesh.metrics).await?;
    for (kind, code, count) in [
        ("socks5", "ok", 1.0),
        ("socks5", "403", 4.0),
        ("connect", "ok", 1.0),
        ("connect", "403", 3.0),
    ] {
        let series = format!("mesh_ingress_requests_total{{code=\"{code}\",kind=\"{kind}\"}}");
        assert_eq!(metrics.get(&series)?, count, "{series}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_a_token_ends_its_tunnels() -> Result {
    let (mut mesh, echo) = (
        Gateways::start(TOKEN_AUTH, TOKEN_AUTH).await?,
        Service::echo().await?,
    );
    let open = tunnels(&mesh, TOKEN, echo.addr)?;
    mesh.reload(
        "tokens.txt",
        "bob:the-token-of-bob-0123456789\n",
        "ingress[0].auth",
    )?;
    open.into_iter().for_each(assert_reset);
    tunnels(&mesh, "the-token-of-bob-0123456789", echo.addr).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moving_an_ingress_to_another_port_ends_its_tunnels() -> Result {
    let mut mesh = Gateways::start(TOKEN_AUTH, TOKEN_AUTH).await?;
    let echo = Service::echo().await?;
    let open = tunnels(&mesh, TOKEN, echo.addr)?;
    let mut config = std::fs::read_to_string(mesh.dir().join("proxy-1.toml"))?;
    for port in [mesh.socks, mesh.connect] {
        config = config.replace(&port.to_string(), &free_port()?.to_string());
    }
    mesh.reload("proxy-1.toml", &config, "ingress[0]")?;
    open.into_iter().for_each(assert_reset);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_requires_a_certificate_until_it_is_denied() -> Result {
    let keys = format!("agent = 'a1'\n{TLS}\nauth = {{ client_ca = 'ca.pem' }}");
    let (mut mesh, silent) = (Gateways::start("", &keys).await?, Service::silent().await?);
    let (proxy, url) = (
        format!("https://{}", mesh.connect),
        format!("http://{}/", silent.addr),
    );
    let anonymous = ["--proxytunnel", "--proxy-cacert", "web.pem", &url];
    assert_ne!(mesh.curl(&proxy, &anonymous)?.code(), Some(0));
    assert_eq!(silent.accepted(), 0);

    let mut command = curl(["--noproxy", "", "--proxy", &proxy])?;
    command.args(["--proxy-cert", "alice.pem", "--proxy-key", "alice.key"]);
    command.args(anonymous).current_dir(mesh.dir());
    let mut alice = Process::spawn(command)?;
    probe::until("the tunnel is open", || silent.accepted() == 1).await?;
    mesh.reload("denied.txt", "user:alice\n", "tls.deny")?;
    assert!(!alice.wait()?.success());
    mesh.proxy.wait_for_log("ended a connection of a user")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_keys_of_an_ingress_restrict_its_clients() -> Result {
    let mut mesh = Gateways::start("agent = 'a2'", "allow_from = ['192.0.2.0/24']").await?;
    let (proxy, url) = (
        format!("socks5h://a1@{}", mesh.socks),
        format!("http://{}/", mesh.web.addr),
    );
    let outsider = mesh.curl(&format!("http://a1@{}", mesh.connect), &[&url])?;
    assert_ne!(outsider.code(), Some(0));
    mesh.proxy.wait_for_log("not in allow_from")?;
    // The user name cannot override the key.
    let refused = mesh.curl(&proxy, &[&url])?.stderr;
    assert!(refused.contains("(4)"), "{refused}");
    let config = fs::read_to_string(mesh.dir().join("proxy-1.toml"))?;
    mesh.reload(
        "proxy-1.toml",
        &config.replace("'a2'", "'a1'"),
        "ingress[0].agent",
    )?;
    mesh.echoed(&proxy, &url).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_host_name_leads_to_the_kubernetes_api() -> Result {
    let mesh = Gateways::start("", "").await?;
    let url = format!("http://kube.a1.{}/api", mesh_harness::processes::CLUSTER);
    let answer = mesh
        .curl(&format!("http://{}", mesh.connect), &[&url])?
        .text();
    assert!(
        answer.starts_with("not_allowed: service:kube has no host name"),
        "{answer}"
    );
    Ok(())
}
