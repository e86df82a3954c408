//! The log's content, which must not include secrets, and its behaviour without a reader.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::process::Command;

use anyhow::{Context as _, ensure};
use http::Request;
use http_body_util::Full;
use mesh_harness::binary::{self, Process};
use mesh_harness::command_line::{agent_config, exits, proxy_config};
use mesh_harness::http::{Client, get};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::{Service, echoes};
use mesh_harness::{Result, probe, web};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

/// Returns the lines of a log, each of which must be a JSON object.
fn json(process: &Process) -> Result<Vec<Value>> {
    let parse = |line: &str| {
        let value: Value = serde_json::from_str(line).with_context(|| line.to_owned())?;
        ensure!(
            value["timestamp"].is_string() && value["level"].is_string(),
            "{line}"
        );
        Ok(value)
    };
    process.log().lines().map(parse).collect()
}

/// With `format = "json"`, every line is an object, and each dial and request has an access line. Tokens, keys and
/// queries are not logged at any level.
#[tokio::test]
async fn json_lines_and_no_secrets() -> Result {
    const TOKEN: &str = "a-token-that-nobody-may-read";
    const PRESENTED: &str = "a-token-that-was-mistyped";
    const QUERY: &str = "of-the-query";
    let fleet = Fleet::new(1, 1)?;
    let (echo, web) = (Service::echo().await?, web::start().await?);
    let tcp = free_port()?;
    std::fs::write(fleet.dir().join("tokens"), format!("ci:{TOKEN}\n"))?;
    let log = "[log]\nlevel = \"debug\"\nformat = \"json\"\n";
    let config = proxy_config(
        &fleet,
        "0s",
        "10s",
        &format!(
            "auth = {{ tokens_file = \"tokens\" }}\n\
             [[ingress]]\nkind = \"tcp\"\nlisten = \"{tcp}\"\nagent = \"a1\"\ntarget = \"{}\"\n{log}",
            echo.addr
        ),
    );
    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("proxy started")?;
    let mut agent = fleet.spawn("agent", &agent_config(&fleet, log))?;
    proxy.wait_for_log("agent connected")?;

    echoes(tcp, b"through the tcp ingress").await?;
    let path = format!("/client/a1/http/{}/page", web.addr);
    for (token, status) in [(TOKEN, 200), (PRESENTED, 401)] {
        for (name, value) in [
            ("x-mesh-token", token.to_owned()),
            ("authorization", format!("Bearer {token}")),
        ] {
            let request = Request::get(format!("{path}?secret={QUERY}"))
                .header(name, value)
                .header("cookie", "session=of-the-cookie")
                .body(Full::default())?;
            let answer = Client::connect(fleet.proxies[0].http)
                .await?
                .ask(request)
                .await?;
            ensure!(answer.status == status, "{}", answer.text());
        }
    }
    for node in [&mut agent, &mut proxy] {
        node.signal("TERM")?;
        ensure!(node.wait()?.code() == Some(0), "{}", node.log());
    }

    let lines = json(&proxy)?;
    json(&agent)?;
    let access = |kind: &str| -> Vec<&Value> {
        let of_kind = |line: &&Value| line["target"] == "access" && line["fields"]["kind"] == kind;
        lines
            .iter()
            .filter(of_kind)
            .map(|line| &line["fields"])
            .collect()
    };
    let by_tcp: Vec<_> = access("dial")
        .into_iter()
        .filter(|line| line["principal"] == format!("ingress:{tcp}"))
        .collect();
    ensure!(by_tcp.len() == 1, "{by_tcp:?}");
    let line = by_tcp[0];
    ensure!(
        line["agent"] == "a1"
            && line["target"] == echo.addr.to_string()
            && line["result"] == "ok"
            && line["path"] == "local"
            && line["sent_bytes"] == 23
            && line["received_bytes"] == 23
            && line["duration_ms"].is_u64(),
        "{line}"
    );
    let requests = access("http");
    ensure!(requests.len() == 4, "{requests:?}");
    for line in &requests {
        ensure!(
            line["method"] == "GET"
                && line["path"] == path
                && line["peer"].is_string()
                && line["complete"] == true
                && line["duration_ms"].is_u64(),
            "{line}"
        );
        // The target is evaluated only after authentication.
        let served = line["status"] == 200
            && line["principal"] == "token:ci"
            && line["target"] == web.addr.to_string();
        let refused = line["status"] == 401 && line["reason"] == "not_allowed";
        ensure!(served || refused, "{line}");
    }
    ensure!(
        requests.iter().filter(|line| line["status"] == 200).count() == 2,
        "{requests:?}"
    );

    let mut secrets = vec![
        TOKEN.to_owned(),
        PRESENTED.into(),
        QUERY.into(),
        "of-the-cookie".into(),
    ];
    for key in ["ca.key", "proxy-1.key", "a1.key"] {
        let pem = std::fs::read_to_string(fleet.dir().join(key))?;
        secrets.extend(
            pem.lines()
                .filter(|line| !line.starts_with('-'))
                .map(str::to_owned),
        );
    }
    for node in [&proxy, &agent] {
        let log = node.log();
        for secret in &secrets {
            ensure!(!log.contains(secret.as_str()), "`{secret}` was logged");
        }
    }
    Ok(())
}

/// An upgraded connection is logged as cut when the drain deadline ends it, and when a second signal does.
#[tokio::test]
async fn connections_that_a_shutdown_ends_are_logged_as_cut() -> Result {
    const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: echo\r\n\r\n";
    for (deadline, has_second_signal) in [("1s", false), ("10m", true)] {
        let fleet = Fleet::new(1, 1)?;
        let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", deadline, ""))?;
        proxy.wait_for_log("proxy started")?;
        let _agent = fleet.spawn("agent", &agent_config(&fleet, ""))?;
        proxy.wait_for_log("agent connected")?;

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let ingress = fleet.proxies[0].http;
        let path = format!("/client/a1/http/{}/", listener.local_addr()?);
        let request = format!("GET {path} HTTP/1.1\r\nHost: {ingress}\r\n{UPGRADE}");
        let mut client = TcpStream::connect(ingress).await?;
        client.write_all(request.as_bytes()).await?;
        let (mut target, _) = tokio::time::timeout(probe::PATIENCE, listener.accept()).await??;
        target.read_u8().await?;
        let response = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}");
        target.write_all(response.as_bytes()).await?;
        client.read_u8().await?;

        proxy.signal("TERM")?;
        if has_second_signal {
            proxy.wait_for_log("shutting down")?;
            proxy.signal("TERM")?;
        }
        proxy.wait()?;
        let log = proxy.log();
        for kind in [r#"kind="http""#, r#"kind="dial""#] {
            let is_cut = |line: &str| line.contains(kind) && line.contains(r#"cut="lost""#);
            ensure!(log.lines().any(is_cut), "{kind}: {log}");
        }
    }
    Ok(())
}

/// `mesh log-level` changes the level of a running node, also for a limited time.
#[test]
fn log_level_changes_temporarily() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let admin = free_port()?;
    let more = format!("[admin]\nlisten = \"{admin}\"\n");
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "10s", &more))?;
    proxy.wait_for_log("proxy started")?;
    let url = format!("http://{admin}");
    let level = |args: &[&str], code| {
        exits(
            fleet.dir(),
            &[&["log-level", "--admin", &url], args].concat(),
            code,
        )
    };
    ensure!(level(&[], 0)?.0 == "info\n");
    ensure!(!proxy.log().contains("DEBUG"), "{}", proxy.log());
    let (printed, _) = level(&["debug"], 0)?;
    ensure!(
        printed == "debug until the node exits, instead of info\n",
        "{printed}"
    );
    let _agent = fleet.spawn("agent", &agent_config(&fleet, ""))?;
    proxy.wait_for_log("DEBUG")?;

    level(&["warn", "--for", "1s"], 0)?;
    proxy.wait_for_log("restored the configured log filter")?;
    ensure!(level(&[], 0)?.0 == "info\n");
    for wrong in [
        &["chatty"][..],
        &["debug", "--for", "soon"],
        &["--for", "1s"],
    ] {
        level(wrong, 2)?;
    }
    Ok(())
}

/// Creates a named pipe `log` in the directory, which only [`drain`] reads.
fn pipe(fleet: &Fleet) -> Result<File> {
    let path = fleet.dir().join("log");
    ensure!(Command::new("mkfifo").arg(&path).status()?.success());
    // O_NONBLOCK applies only to this descriptor, because the node opens the pipe itself.
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(0o4000);
    Ok(options.open(path)?)
}

/// Reads the available bytes.
fn drain(mut pipe: &File, into: &mut Vec<u8>) {
    let mut piece = [0; 64 << 10];
    while let Ok(read @ 1..) = pipe.read(&mut piece) {
        into.extend_from_slice(&piece[..read]);
    }
}

/// Starts a proxy from `config` that logs into the pipe.
fn start_into_pipe(fleet: &Fleet, config: &str) -> Result<Process> {
    std::fs::write(fleet.dir().join("proxy.toml"), config)?;
    let mut command = Command::new("sh");
    command
        .args(["-c", "exec \"$0\" --config proxy.toml 2>log"])
        .arg(binary::path()?)
        .current_dir(fleet.dir())
        .env_remove("RUST_LOG");
    Process::spawn(command)
}

/// A log that is not read stops neither the traffic nor the end of the node. Dropped lines are counted, and the log
/// reports their number once it is read again.
#[tokio::test]
async fn unread_log_stops_nothing() -> Result {
    const DROPPED: &str = "mesh_log_lines_dropped_total";
    let fleet = Fleet::new(1, 1)?;
    let pipe = pipe(&fleet)?;
    // Many lines for each request.
    let config = proxy_config(&fleet, "0s", "5s", "[log]\nlevel = \"trace\"\n");
    let mut proxy = start_into_pipe(&fleet, &config)?;
    probe::eventually("the proxy runs", || {
        get(fleet.proxies[0].metrics, "/healthz")
    })
    .await?;

    // Long lines fill the queue sooner. They stay under the 4,096 bytes that a pipe accepts atomically.
    let path = format!("/client/a1/http/127.0.0.1:80/{}", "x".repeat(3000));
    let request = async || {
        let answer = get(fleet.proxies[0].http, &path).await?;
        ensure!(answer.status == 502, "{}", answer.text());
        Ok(())
    };
    while binary::metrics(fleet.proxies[0].metrics)
        .await?
        .get(DROPPED)?
        == 0.0
    {
        for _ in 0..100 {
            request().await?;
        }
    }

    let mut log = Vec::new();
    let note = "lines of the log were dropped here";
    probe::until("the log reports dropped lines", || {
        drain(&pipe, &mut log);
        String::from_utf8_lossy(&log).contains(note)
    })
    .await?;
    let text = String::from_utf8(log)?;
    let reported: f64 = text
        .lines()
        .filter(|line| line.contains(note))
        .filter_map(|line| line.rsplit_once("lines=")?.1.parse::<f64>().ok())
        .sum();
    let counted = binary::metrics(fleet.proxies[0].metrics)
        .await?
        .get(DROPPED)?;
    ensure!(reported == counted, "{reported} of {counted} were reported");

    // More than a pipe holds.
    for _ in 0..200 {
        request().await?;
    }
    proxy.signal("TERM")?;
    ensure!(proxy.wait()?.code() == Some(0));
    let mut rest = Vec::new();
    drain(&pipe, &mut rest);
    ensure!(rest.ends_with(b"\n"), "the last line was cut");
    Ok(())
}

/// systemd connects standard error to the journal, which adds times itself and reads the level from a prefix.
#[tokio::test]
async fn journal_lines_have_a_level_prefix() -> Result {
    const LOG: &str = "exec \"$0\" --config proxy.toml 2>log";
    let fleet = Fleet::new(1, 1)?;
    let start = async |config: &str, command: &str| -> Result<String> {
        std::fs::write(fleet.dir().join("proxy.toml"), config)?;
        let log = fleet.dir().join("log");
        let journal = File::create(&log)?.metadata()?;
        let mut shell = Command::new("sh");
        shell
            .args(["-c", command])
            .arg(binary::path()?)
            .current_dir(fleet.dir())
            .env(
                "JOURNAL_STREAM",
                format!("{}:{}", journal.dev(), journal.ino()),
            );
        let mut proxy = Process::spawn(shell)?;
        let text = || std::fs::read_to_string(&log).unwrap_or_default() + &proxy.log();
        probe::until("the proxy has started or failed", || {
            let text = text();
            text.contains("proxy started") || text.contains("error: ")
        })
        .await?;
        let text = text();
        proxy.signal("KILL")?;
        proxy.wait()?;
        Ok(text)
    };
    // The certificate expires soon, which causes a warning.
    let authority = certs::Authority::load(fleet.dir())?;
    mesh_harness::pki::issue_aged(&authority, certs::Kind::Proxy, "short", 3)?.save(fleet.dir())?;
    let config = proxy_config(&fleet, "0s", "5s", "").replace("proxy-1.", "short.");
    let text = start(&config, LOG).await?;
    let lines: Vec<&str> = text.lines().collect();
    ensure!(lines[0].starts_with("<4>WARN node::"), "{text}");
    let started = lines.iter().find(|line| line.contains("proxy started"));
    ensure!(
        started.is_some_and(|line| line.starts_with("<6>INFO node::proxy: proxy started ")),
        "{text}"
    );
    // JSON lines keep the time, because programs read this field.
    let json = start(&format!("{config}[log]\nformat = \"json\"\n"), LOG).await?;
    for line in json.lines() {
        let line = line.trim_start_matches(|char| "<46>".contains(char));
        ensure!(
            serde_json::from_str::<Value>(line)?["timestamp"].is_string(),
            "{json}"
        );
    }
    ensure!(json.starts_with("<4>{"), "{json}");
    let text = start("role = \"none\"\n", LOG).await?;
    ensure!(text.starts_with("<3>error: "), "{text}");
    // The variable is inherited, but standard error is not the journal's stream.
    let text = start("role = \"none\"\n", "exec \"$0\" --config proxy.toml").await?;
    ensure!(text.starts_with("error: "), "{text}");
    Ok(())
}

/// A node that cannot start exits even if its error is not read.
#[test]
fn failed_start_does_not_wait_for_a_reader() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let mut pipe = pipe(&fleet)?;
    while pipe.write(&[b'x'; 4096]).is_ok() {}
    let taken = std::net::TcpListener::bind(fleet.proxies[0].http)?;
    let in_use = proxy_config(&fleet, "0s", "5s", "");
    for (config, code, why) in [
        (in_use.as_str(), 1, "ingress[0].listen"),
        ("role = \"none\"\n", 2, "role"),
    ] {
        for is_full in [true, false] {
            let mut proxy = start_into_pipe(&fleet, config)?;
            ensure!(proxy.wait()?.code() == Some(code), "{why}");
            let mut log = Vec::new();
            drain(&pipe, &mut log);
            let log = String::from_utf8_lossy(&log);
            let is_reported = log.contains("error: ") && log.contains(why);
            ensure!(is_reported != is_full, "{why}: {log}");
        }
        while pipe.write(&[b'x'; 4096]).is_ok() {}
    }
    drop(taken);
    Ok(())
}

#[test]
fn a_mistyped_filter_starts_with_a_warning() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let config = proxy_config(&fleet, "0s", "5s", "[log]\nlevel = \"info;access=off\"\n");
    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("log.level: \"info;access\" is read as a target")?;
    Ok(())
}

/// A health check that only connects to a port with TLS is not logged, but an invalid handshake is.
#[tokio::test]
async fn health_checks_of_tls_ports_are_not_logged() -> Result {
    const FAILED: &str = "TLS with a user failed";
    let fleet = Fleet::new(1, 1)?;
    let tcp = free_port()?;
    let tls = "tls = { cert = 'proxy-1.pem', key = 'proxy-1.key' }\n";
    let more = format!(
        "{tls}[[ingress]]\nkind = 'tcp'\nlisten = '{tcp}'\nagent = 'a1'\ntarget = '127.0.0.1:1'\n{tls}"
    );
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "10s", &more))?;
    proxy.wait_for_log("proxy started")?;
    for sent in ["", "GET / HTTP/1.1\r\n\r\n"] {
        for address in [fleet.proxies[0].http, tcp] {
            let mut client = TcpStream::connect(address).await?;
            client.write_all(sent.as_bytes()).await?;
            // The proxy may already have reset the connection.
            let _ = client.shutdown().await;
            let _ = client.read_to_end(&mut Vec::new()).await;
        }
    }
    proxy.signal("TERM")?;
    proxy.wait()?;
    let log = proxy.log();
    ensure!(log.matches(FAILED).count() == 2, "{log}");
    Ok(())
}
