//! `mesh share`, with curl.

mod restart;
mod servers;

use std::fs;
use std::io::{Read as _, Write as _};

use anyhow::Context as _;
use certs::Credentials;
use mesh_harness::binary::{self, Process};
use mesh_harness::curl::{curled, download, upload};
use mesh_harness::ports::free_port;
use mesh_harness::probe::PATIENCE;
use mesh_harness::processes::Fleet;
use mesh_harness::programs::{self, Daemon};
use mesh_harness::{Result, quic, web};
use mesh_proto::wire::{ALPN_AGENT, AgentFrame, AgentHello, Answer, Open, OpenControl};

const SITE: &str = "[[site]]\nname = \"*.localhost\"\nagent = \"{}\"\ntarget = \"service:share\"\n";

/// Starts a proxy with an `http` and a `sites` ingress, and the agent `a1`. Writes `a1.join` and `laptop.join`.
fn start(sites: &str, allow: &[String]) -> Result<Fleet> {
    let ingresses = ["kind = 'http'".into(), format!("kind = 'sites'\n{sites}")];
    let mesh = Fleet::pair()?.start_pair(&ingresses, allow)?;
    let proxy = mesh.proxies[0].quic.to_string();
    for name in ["a1", "laptop"] {
        let file = format!("{name}.join");
        binary::must(
            mesh.dir(),
            &[
                "certs", "bundle", "agent", name, "--proxy", &proxy, "--output", &file,
            ],
        )?;
    }
    Ok(mesh)
}

/// Shares `port` as `laptop`, and returns the first URL that it prints.
fn share(mesh: &Fleet, port: &str) -> Result<(Process, String)> {
    share_with(mesh, &[port])
}

fn share_with(mesh: &Fleet, args: &[&str]) -> Result<(Process, String)> {
    let args = [&["share", "--join", "laptop.join"][..], args].concat();
    let mut share = Process::start(mesh.dir(), &args)?;
    share.wait_for_log("until Ctrl-C")?;
    let log = share.log();
    let (url, _) = log
        .lines()
        .find_map(|line| line.split_once(" leads to "))
        .context("no URL")?;
    Ok((share, url.into()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_answers_as_soon_as_it_prints_its_url() -> Result {
    let web = web::start().await?;
    let mesh = start(SITE, &[])?;
    // Each share uses the name directly after the previous one.
    for host in ["", "localhost:", "0.0.0.0:", "http://localhost:"] {
        let (mut share, url) = share(&mesh, &format!("{host}{}", web.addr.port()))?;
        assert_eq!(
            url,
            format!("http://laptop.localhost:{}", mesh.ingress(1)?.port())
        );
        assert_eq!(
            download(&[&format!("{url}/chunked/300000")])?,
            (300_000, web::digest(300_000))
        );
        curled(&[
            "--fail",
            "--data",
            "a=b",
            &format!("{url}/login?token=secret"),
        ])?;
        share.signal("INT")?;
        assert!(share.wait()?.success(), "{}", share.log());
        let log = share.log();
        for line in ["\nGET /chunked/300000 200 ", "\nPOST /login 200 "] {
            assert!(log.contains(line), "{log}");
        }
        assert!(
            !log.contains("secret") && !log.contains("deadline") && !log.contains("agent.allow"),
            "{log}"
        );
    }
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_allows_only_its_port() -> Result {
    let (shared, other) = (web::start().await?, web::start().await?);
    let mesh = start(SITE, &[])?;
    let mut command = binary::command(mesh.dir(), &["share", &shared.addr.to_string()])?;
    // The variables of an agent on the same host permit nothing more.
    command
        .env("MESH__JOIN", "laptop.join")
        .env("MESH__AGENT__ALLOW", format!("['{}']", other.addr));
    let mut share = Process::spawn(command)?;
    share.wait_for_log("until Ctrl-C")?;
    for (target, status) in [
        ("service:share".into(), "200"),
        ("service:workloads".into(), "403"),
        (other.addr.to_string(), "403"),
        (shared.addr.to_string(), "403"),
    ] {
        let url = format!("http://{}/client/laptop/http/{target}/", mesh.ingress(0)?);
        assert_eq!(
            curled(&["-o", "/dev/null", "-w", "%{http_code}", &url])?,
            status,
            "{target}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_never_takes_a_connected_agents_name() -> Result {
    let web = web::start().await?;
    let mesh = start(SITE, &[web.addr.to_string()])?;
    let mut share = Process::start(
        mesh.dir(),
        &["share", &web.addr.to_string(), "--join", "a1.join"],
    )?;
    assert_eq!(share.wait()?.code(), Some(1), "{}", share.log());
    let log = share.log();
    let error = log.lines().last().unwrap_or_default();
    for part in ["a1 is already connected", "mesh certs bundle agent NAME"] {
        assert!(error.contains(part), "{part} in {log}");
    }
    assert!(!log.contains("retrying"), "{log}");
    curled(&["--fail", &mesh.url(web.addr, "/")?])?;
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_prints_the_missing_site_and_then_its_url() -> Result {
    let web = web::start().await?;
    // Another site has the name that the share would get.
    let taken = "[[site]]\nname = 'laptop.localhost'\nagent = 'a1'\ntarget = 'service:web'";
    let mesh = start(&format!("{SITE}{taken}"), &[])?;
    let mut share = Process::start(
        mesh.dir(),
        &["share", &web.addr.to_string(), "--join", "laptop.join"],
    )?;
    share.wait_for_log("target = ")?;
    let log = share.log();
    let hint = "shared as laptop/service:share; no proxy has a site for it, add this one:";
    let (_, site) = log.split_once(hint).with_context(|| log.clone())?;

    let (config, new) = (mesh.dir().join("proxy-1.toml"), mesh.dir().join("new"));
    fs::write(&new, fs::read_to_string(&config)? + site)?;
    fs::rename(new, config)?;
    let ingress = mesh.ingress(1)?;
    let url = format!("http://laptop.share.example.com:{}", ingress.port());
    share.wait_for_log(&format!("{url} leads to {}", web.addr))?;
    curled(&["--fail", "--connect-to", &format!("::{ingress}"), &url])?;
    Ok(())
}

#[test]
fn share_urls_have_the_public_scheme_and_port() -> Result {
    for (keys, expected) in [
        (
            "tls = { cert = 'certs/proxy-1.pem', key = 'certs/proxy-1.key' }",
            "https://laptop.localhost:PORT",
        ),
        (
            "trusted_proxies = ['127.0.0.0/8']",
            "https://laptop.localhost",
        ),
        ("accept_proxy = ['127.0.0.0/8']", "http://laptop.localhost"),
    ] {
        let mesh = start(&format!("{keys}\n{SITE}"), &[])?;
        let (_share, url) = share(&mesh, &free_port()?.to_string())?;
        assert_eq!(
            url,
            expected.replace("PORT", &mesh.ingress(1)?.port().to_string())
        );
    }
    Ok(())
}

#[test]
fn share_warns_if_nothing_listens() -> Result {
    let (mesh, closed) = (start(SITE, &[])?, free_port()?);
    let (mut share, url) = share(&mesh, &closed.to_string())?;
    assert!(curled(&["-i", &url])?.starts_with("HTTP/1.1 502"));
    share.wait_for_log(&format!("warning: {closed} refused"))
}

#[test]
fn share_follows_its_server_between_the_loopback_addresses() -> Result {
    let (mesh, port) = (start(SITE, &[])?, free_port()?.port());
    for (host, shown) in [("", "127.0.0.1"), ("localhost:", "localhost")] {
        let (mut share, url) = share(&mesh, &format!("{host}{port}"))?;
        share.wait_for_log(&format!("{url} leads to {shown}:{port} until Ctrl-C"))?;
        for address in ["::1", "127.0.0.1", "::1"] {
            let root = tempfile::tempdir()?;
            fs::write(root.path().join("index.html"), address)?;
            let mut server = programs::command("python3")?;
            server
                .args([
                    "-u",
                    "-m",
                    "http.server",
                    &port.to_string(),
                    "--bind",
                    address,
                ])
                .current_dir(&root);
            let _server = Daemon::start_when(server, "Serving HTTP on")?;
            assert_eq!(curled(&["--fail", &url])?, address);
        }
        share.signal("INT")?;
        assert!(share.wait()?.success(), "{}", share.log());
    }
    mesh.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_replaces_the_host_of_each_request_only_on_demand() -> Result {
    let web = web::start().await?;
    let (mesh, port) = (start(SITE, &[])?, web.addr.port().to_string());
    let public = format!("laptop.localhost:{}", mesh.ingress(1)?.port());
    for (option, host) in [
        (&[][..], &*public),
        (&["--target-host", "app:81"], "app:81"),
    ] {
        let (mut share, url) = share_with(&mesh, &[&[port.as_str()][..], option].concat())?;
        let origin = format!("Origin: {url}");
        // The proxy keeps its connection to the share between them.
        for _ in 0..3 {
            let echo = curled(&["--fail", "-H", &origin, "--data", "a=b", &url])?;
            let echo: serde_json::Value = serde_json::from_str(&echo)?;
            let headers = &echo["headers"];
            assert_eq!(headers["host"][0], host);
            assert_eq!(headers["origin"][0], format!("http://{host}"));
            assert_eq!(headers["x-forwarded-host"].is_null(), host != public);
        }
        assert_eq!(
            download(&[&format!("{url}/chunked/300000")])?,
            (300_000, web::digest(300_000))
        );
        let (sink, digest) = upload(&["-T", "-", &format!("{url}/sink")], 300_000)?;
        assert!(sink.text().contains(&digest), "{}", sink.text());

        let mut socket = std::net::TcpStream::connect(mesh.ingress(1)?)?;
        write!(
            socket,
            "GET /upgrade HTTP/1.1\r\nHost: {public}\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        )?;
        socket.set_read_timeout(Some(PATIENCE))?;
        let mut received = Vec::new();
        while !received.ends_with(web::UPGRADED_BYTES) {
            let mut byte = [0];
            socket.read_exact(&mut byte)?;
            received.extend(byte);
        }
        drop(socket);
        share.wait_for_log("GET /upgrade 101 ")?;
        share.signal("INT")?;
        assert!(share.wait()?.success(), "{}", share.log());
    }
    mesh.stop()
}

#[test]
fn share_names_the_option_that_django_needs() -> Result {
    let (mesh, address) = (start(SITE, &[])?, free_port()?);
    let settings = "DEBUG = True\nALLOWED_HOSTS = ['localhost']\n\
        MIDDLEWARE += ['django.middleware.common.CommonMiddleware']\n";
    let project = format!("{}{settings}", include_str!("django_shop.py"));
    fs::write(mesh.dir().join("shop.py"), project)?;
    let django = || {
        let mut python = programs::command("/usr/bin/python3")?;
        python
            .args(["-m", "django", "runserver", "--noreload"])
            .arg(address.to_string())
            .env("DJANGO_SETTINGS_MODULE", "shop")
            .current_dir(mesh.dir());
        Daemon::start(python, address)
    };
    let server = django()?;

    let (mut share, url) = share(&mesh, &address.to_string())?;
    for path in ["form", "form", "last"] {
        assert!(curled(&["-i", &format!("{url}/{path}")])?.starts_with("HTTP/1.1 400"));
    }
    share.wait_for_log("GET /last 400")?;
    share.signal("INT")?;
    share.wait()?;
    let log = share.log();
    assert_eq!(log.matches("--target-host localhost").count(), 1, "{log}");

    let (mut share, url) = share_with(&mesh, &[&address.to_string(), "--target-host=localhost"])?;
    let (form, jar) = (format!("{url}/form"), mesh.dir().join("jar"));
    let jar = jar.to_string_lossy();
    let token = curled(&["--fail", "-c", &jar, &form])?;
    let token = format!("csrfmiddlewaretoken={token}");
    let origin = format!("Origin: {url}");
    let post = [
        "-b",
        &jar,
        "-d",
        &token,
        "-H",
        &origin,
        "-w",
        "%{redirect_url}",
        &form,
    ];
    assert_eq!(curled(&post)?, form);

    // The proxy's connection to the share outlives the server.
    drop(server);
    assert!(curled(&["-i", &form])?.starts_with("HTTP/1.1 502"));
    share.wait_for_log(&format!("warning: {address} refused"))?;
    let _server = django()?;
    curled(&["--fail", &form])?;
    Ok(())
}

#[test]
fn share_rejects_invalid_arguments() -> Result {
    let dir = tempfile::tempdir()?;
    for (port, host, text) in [
        ("0", "localhost", "1 to 65535"),
        ("65536", "localhost", "1 to 65535"),
        ("service:web", "localhost", "1 to 65535"),
        ("ftp://localhost:21", "localhost", "or a URL"),
        ("http://user@localhost", "localhost", "or a URL"),
        ("http://localhost:3000/mcp", "localhost", "remove the path"),
        ("3000", "http://localhost", "host:port"),
        ("3000", "user@localhost", "host:port"),
        ("3000", "[::1]:3000", "absent.join"),
    ] {
        let args = [
            "share",
            port,
            "--target-host",
            host,
            "--join",
            "absent.join",
        ];
        let output = binary::run(dir.path(), &args)?;
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && error.contains(text),
            "{port}: {error}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn simultaneous_shares_never_both_get_a_name() -> Result {
    const ROUNDS: usize = 8;
    let mut fleet = Fleet::new(2, ROUNDS)?;
    for index in 0..2 {
        fleet.start_proxy(index, 1, "")?;
    }
    for index in 0..2 {
        fleet.until_status(index, &|status| {
            status.contains("is serving") && status.contains("peers 1 of 1")
        })?;
    }
    for round in 1..=ROUNDS {
        let [ca, cert, key] = ["ca.pem", &format!("a{round}.pem"), &format!("a{round}.key")]
            .map(|file| fleet.dir().join(file));
        let credentials = Credentials::load(&ca, &cert, &key)?;
        let mut shares = Vec::new();
        for proxy in &fleet.proxies {
            let client = quic::connect(proxy.quic, &credentials, ALPN_AGENT).await?;
            let (mut send, recv) = client.connection.open_bi().await?;
            quic::write(&mut send, &Open::Control(OpenControl::default())).await?;
            shares.push((client, send, recv));
        }
        for (_, send, _) in &mut shares {
            let hello = AgentHello {
                instance: node::random::Random::system().bytes(),
                version: "test".into(),
                services: Vec::new(),
                ext: Vec::new(),
            };
            quic::write(send, &AgentFrame::Hello(hello.for_share())).await?;
        }
        let mut accepted = 0;
        for (_, _, recv) in &mut shares {
            accepted += u8::from(matches!(quic::read(recv).await, Ok(Answer::Opened(_))));
        }
        assert!(accepted <= 1, "round {round}");
    }
    Ok(())
}
