//! Commands and the page show the whole mesh through any proxy.

use std::net::SocketAddr;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::binary::Process;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe, web};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

/// Runs a command at the first proxy, as a user or else at its admin listener, and checks its exit code.
fn command(fleet: &Fleet, user: Option<&str>, line: &str, code: i32) -> Result<String> {
    let proxy = &fleet.proxies[0];
    let line = match user {
        Some(user) => format!("{line} --proxy {} --identity {user}.pem", proxy.quic),
        None => format!("{line} --admin {}", proxy.url()),
    };
    Ok(fleet.exits(&Vec::from_iter(line.split(' ')), code)?.0)
}

fn mesh_json(fleet: &Fleet, user: Option<&str>, line: &str) -> Result<Value> {
    let line = format!("{line} --json --scope mesh");
    Ok(serde_json::from_str(&command(fleet, user, &line, 0)?)?)
}

/// Waits until the text of a command at the admin listener has a line with all these parts.
async fn until_line(fleet: &Fleet, line: &str, parts: &[&str]) -> Result {
    probe::eventually(line, || async {
        let text = command(fleet, None, line, 0)?;
        let has_all = |row: &str| parts.iter().all(|part| row.contains(part));
        ensure!(text.lines().any(has_all), "no {parts:?} in:\n{text}");
        Ok(())
    })
    .await
}

/// Opens a stream to an echo service, and sends 1000 bytes each way.
async fn echoed(address: SocketAddr) -> Result<TcpStream> {
    probe::eventually("the port works", || async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(&[0; 1000]).await?;
        stream.read_exact(&mut [0; 1000]).await?;
        Ok(stream)
    })
    .await
}

/// Returns the first event of the page.
async fn page_event(admin: SocketAddr) -> Result<Value> {
    let mut stream = TcpStream::connect(admin).await?;
    let request = b"GET /api/v1/events HTTP/1.0\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).await?;
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        if let Some(data) = line.strip_prefix("data: ") {
            return Ok(serde_json::from_str(data)?);
        }
    }
    anyhow::bail!("no event")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_shows_the_problems_agents_traffic_and_times_of_another() -> Result {
    let (mut fleet, echo, web) = (
        Fleet::new(2, 1)?,
        Service::echo().await?,
        web::start().await?,
    );
    let (port, sites) = (free_port()?, free_port()?);
    fleet.write("expected", "ghost\n")?;
    let site = "[[site]]\nname = 'shop.test'\nagent = 'b1'\ntarget = 'service:web'\n";
    let ingress = |listen| format!("[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\n{site}");
    fleet.start_proxy(0, 1, &ingress(free_port()?))?;
    let config = format!(
        "expected_agents_file = 'expected'\n{}[[ingress]]\nkind = 'tcp'\nlisten = '{port}'\nagent = 'a1'\ntarget = '{}'\n",
        ingress(sites),
        echo.addr
    );
    fleet.start_proxy(1, 1, &config)?;
    let socket = fleet.dir().join("target.sock");
    let unix = format!("unix:{}", socket.display());
    let agent = |name: &str, proxy: usize, text: &str| {
        let keys =
            format!("allow = ['127.0.0.1:*', '{unix}']\nconnection_count = 1\nrebalance = false");
        let builder = fleet.agent(name, &[fleet.proxies[proxy].quic]);
        builder.table("agent", &keys).text(text).connect()
    };
    let service = format!("[[service]]\nname = 'web'\naddress = '{}'", web.addr);
    let (_near, mut far) = (agent("a1", 0, "")?, agent("b1", 1, &service)?);

    until_line(
        &fleet,
        "status",
        &["at proxy-2: an expected agent", "ghost"],
    )
    .await?;
    until_line(&fleet, "agents", &["b1 ", env!("CARGO_PKG_VERSION"), "web"]).await?;
    until_line(&fleet, "agents", &["ghost ", "missing"]).await?;
    until_line(&fleet, "sites", &["shop.test", "ok", "proxy-1, proxy-2"]).await?;
    until_line(&fleet, "sites", &[&port.to_string(), "proxy-2"]).await?;

    // Scripts get one node, unless they request the mesh.
    fleet.until_ok(0)?;
    command(&fleet, None, "status --check", 0)?;
    command(&fleet, None, "status --check --scope mesh", 1)?;
    for line in ["status --json", "agents --json", "agents --scope node"] {
        let text = command(&fleet, None, line, 0)?;
        ensure!(!text.contains("ghost"), "{line}: {text}");
    }

    // The stream passes through both proxies, and counts once.
    let _stream = echoed(port).await?;
    let streams = mesh_json(&fleet, None, "streams")?;
    assert_eq!(streams["open"], 1, "{streams}");
    assert_eq!(streams["streams"][0]["proxy"], "proxy-2");
    until_line(&fleet, "streams --by agent", &["a1 ", "1000B", "proxy-2"]).await?;
    let row = &mesh_json(&fleet, None, "streams --by agent")?["rows"][0];
    assert_eq!(
        (&row["sent_bytes"], &row["dials"]),
        (&json!(1000), &json!(1))
    );
    assert_eq!(row["proxies"], json!(["proxy-2"]));

    // Only the queried proxy dials. A TCP port would not notice either dial.
    let target = tokio::net::UnixListener::bind(&socket)?;
    command(&fleet, None, &format!("explain a1 {unix}"), 0)?;
    target.accept().await?;
    ensure!(target.into_std()?.accept().is_err(), "a second dial");
    let text = command(&fleet, None, "explain service:web", 0)?;
    ensure!(text.starts_with("reachable: service:web of b1"), "{text}");
    command(&fleet, None, "explain service:web --scope node", 1)?;

    let mut client = TcpStream::connect(sites).await?;
    let request = b"GET /source/1 HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n\r\n";
    client.write_all(request).await?;
    client.read_to_end(&mut Vec::new()).await?;
    until_line(
        &fleet,
        "explain http://shop.test/",
        &["time", "at proxy-2: waiting"],
    )
    .await?;

    let page = page_event(fleet.proxies[0].admin).await?;
    assert_eq!(page["status"]["problems"], json!([]));
    assert_eq!(page["mesh"]["problems"][0]["proxies"], json!(["proxy-2"]));
    assert_eq!(page["mesh"]["ports"]["sites"][0]["site"], port.to_string());

    far.signal("TERM")?;
    far.wait()?;
    until_line(
        &fleet,
        "agents --state gone",
        &["b1 ", "it was shut down cleanly"],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_proxy_is_named_in_every_answer() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 1, "")?;
    until_line(&fleet, "status", &["proxy-2 ", "serving"]).await?;
    fleet.until_ok(1)?;
    command(&fleet, None, "status --check --scope mesh", 0)?;
    fleet.proxies[1].running()?.signal("STOP")?;
    for (line, code) in [
        ("status", 0),
        ("status --check --scope mesh", 1),
        ("agents", 0),
        ("streams", 0),
        ("streams --by site", 0),
        ("sites", 0),
        ("explain a1", 1),
    ] {
        let text = command(&fleet, None, line, code)?;
        let is_marked = text.contains("incomplete: proxy-2 is missing") && !text.starts_with("ok");
        ensure!(is_marked, "{line}: {text}");
    }
    let page = page_event(fleet.proxies[0].admin).await?;
    for report in [&mesh_json(&fleet, None, "agents")?, &page["mesh"]] {
        assert_eq!(report["coverage"]["complete"], false);
        assert_eq!(report["coverage"]["missing"][0]["proxy"], "proxy-2");
    }
    fleet.proxies[1].running()?.signal("CONT")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreachable_address_in_peers_is_missing_unless_it_is_the_own_one() -> Result {
    let mut fleet = Fleet::new(3, 1)?;
    // Nothing listens at the proxy's own address, as behind a NAT.
    let (other, own) = (fleet.proxies[1].quic, fleet.proxies[2].quic);
    let _first = fleet
        .proxy(0)
        .table("quic", &format!("peer_advertise = '{own}'"))
        .listen("admin", fleet.proxies[0].admin)
        .addresses("proxy", "peers", &[own, other])
        .state_dir()
        .start()?;
    let other = other.to_string();
    let parts = ["incomplete", &other, "start it, or remove it there"];
    until_line(&fleet, "status", &parts).await?;
    fleet.start_proxy(1, 1, "")?;
    until_line(&fleet, "status", &["proxy-2 ", "serving"]).await?;
    probe::eventually("no proxy is missing", || async {
        let coverage = &mesh_json(&fleet, None, "agents")?["coverage"];
        ensure!(coverage["complete"] == true, "{coverage}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_proxy_checks_the_rights_of_the_caller() -> Result {
    let (mut fleet, echo) = (Fleet::new(3, 0)?, Service::echo().await?);
    let grants = |readers: &str| {
        format!(
            "read_needs_grant = true\ndial_needs_grant = true\n\
             [[grant]]\nwho = [{readers}]\nmay = ['read', 'dial']\n\
             [[grant]]\nwho = ['user:alice']\nmay = ['dial']\nagents = ['web-1']\n"
        )
    };
    fleet.start_proxy(0, 1, &grants("'user:root', 'user:local'"))?;
    // Here alice may read everything, but her answers come from the first proxy.
    fleet.start_proxy(1, 1, &grants("'user:root', 'user:alice'"))?;
    fleet.write("denied", "user:root\n")?;
    let (proxy, peers) = (fleet.proxy(2), fleet.addresses());
    let third = proxy
        .tls("deny = 'denied'")
        .addresses("proxy", "peers", &peers);
    for user in ["root", "local", "alice"] {
        fleet.issue(Kind::User, user)?;
    }
    let (mut processes, mut streams) = (Vec::new(), Vec::new());
    let second = fleet.proxies[1].quic;
    for (user, agent) in [("alice", "web-1"), ("root", "web-2")] {
        let keys = "allow = ['127.0.0.1:*']\nconnection_count = 1\nrebalance = false";
        processes.push(
            fleet
                .agent(agent, &[second])
                .table("agent", keys)
                .connect()?,
        );
        let local = free_port()?;
        let (port, target) = (local.port(), echo.addr);
        let line =
            format!("forward {port}:{agent}/{target} --proxy {second} --identity {user}.pem");
        processes.push(Process::start(
            fleet.dir(),
            &Vec::from_iter(line.split(' ')),
        )?);
        streams.push(echoed(local).await?);
    }
    until_line(&fleet, "streams", &["2 shown, 2 open"]).await?;
    assert_eq!(mesh_json(&fleet, Some("root"), "streams")?["open"], 2);

    for line in ["streams", "agents", "explain web-1"] {
        let text = command(&fleet, Some("alice"), line, 0)?;
        let is_own = text.contains("web-1") && !text.contains("web-2") && !text.contains("root");
        ensure!(
            is_own && !text.contains("proxy-2 is missing"),
            "{line}: {text}"
        );
    }
    command(&fleet, Some("alice"), "status", 1)?;

    // The second proxy does not give its smaller view to a user who expects everything.
    for line in ["streams", "status"] {
        let text = command(&fleet, Some("local"), line, 0)?;
        let is_refused = text.contains("proxy-2 is missing, because it refused: user:local lacks");
        ensure!(is_refused && !text.contains("user:alice"), "{text}");
    }

    // An admin listener has only the right `read` at other proxies.
    let text = command(&fleet, None, "explain web-1 --as user:root", 0)?;
    ensure!(
        text.contains("at proxy-2: the grants and refusals of user:root were not checked"),
        "{text}"
    );

    // The third proxy is in `proxy.peers`, but was never a member.
    let unreached = format!("{} is missing", fleet.proxies[2].quic);
    until_line(&fleet, "status", &["incomplete", &unreached]).await?;
    // A lifted line applies only at the proxy that has it.
    command(&fleet, None, "certs deny user:root --dir .", 0)?;
    command(&fleet, None, "certs deny --remove user:root --dir .", 0)?;
    let _third = third.start()?;
    until_line(&fleet, "status", &["proxy-3 ", "serving"]).await?;
    let text = command(&fleet, Some("root"), "status", 0)?;
    ensure!(
        text.contains("proxy-3 is missing, because it refused"),
        "{text}"
    );
    Ok(())
}
