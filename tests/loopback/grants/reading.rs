//! What users see with and without the right `read`.

use std::fs;

use anyhow::{Context as _, ensure};
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, http, probe};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const CONFIG: &str = "[[grant]]\nwho = ['user:root']\nmay = ['admin', 'dial']\n\
    [[grant]]\nwho = ['user:auditor']\nmay = ['read']\n\
    [[grant]]\nwho = ['user:alice']\nmay = ['dial']\nagents = ['web-1', 'web-3']\n\
    [[grant]]\nwho = ['user:guest']\nmay = ['dial']\ntargets = []\n\
    [[grant]]\nwho = ['user:guest']\nmay = ['tunnel']\n";

/// Runs a command as a user, checks its exit code, and returns all its output.
fn command(fleet: &Fleet, user: &str, line: &str, code: i32) -> Result<String> {
    let line = format!(
        "{line} --proxy {} --identity {user}.pem",
        fleet.proxies[0].quic
    );
    let (output, error) = fleet.exits(&Vec::from_iter(line.split(' ')), code)?;
    Ok(output + &error)
}

fn json(fleet: &Fleet, user: &str, verb: &str) -> Result<Value> {
    Ok(serde_json::from_str(&command(
        fleet,
        user,
        &format!("{verb} --json"),
        0,
    )?)?)
}

/// Opens a stream to the echo service of an agent, through `mesh forward`.
async fn open_stream(fleet: &Fleet, user: &str, agent: &str) -> Result<(Process, TcpStream)> {
    let (local, proxy) = (free_port()?, fleet.proxies[0].quic);
    let line = format!(
        "forward {}:{agent}/service:of-{agent} --proxy {proxy} --identity {user}.pem",
        local.port()
    );
    let forward = Process::start(fleet.dir(), &Vec::from_iter(line.split(' ')))?;
    let stream = probe::eventually("the forward works", || async {
        let mut stream = TcpStream::connect(local).await?;
        stream.write_all(b"x").await?;
        stream.read_exact(&mut [0]).await?;
        Ok(stream)
    });
    Ok((forward, stream.await?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_without_a_grant_see_only_their_streams_and_agents() -> Result {
    let (mut fleet, echo) = (Fleet::new(1, 0)?, Service::echo().await?);
    fleet.start_proxy(0, 0, CONFIG)?;
    let issue =
        |kind, name| binary::must(fleet.dir(), &["certs", "issue", kind, name, "--dir", "."]);
    for user in ["root", "auditor", "alice", "guest"] {
        issue("user", user)?;
    }
    let mut agents = Vec::new();
    for name in ["web-1", "web-2"] {
        let service = format!("[[service]]\nname = 'of-{name}'\naddress = '{}'", echo.addr);
        agents.push(
            fleet
                .agent(name, &fleet.addresses())
                .text(&service)
                .connect()?,
        );
    }
    let mut streams = Vec::new();
    for (user, agent) in [("alice", "web-1"), ("root", "web-1"), ("root", "web-2")] {
        streams.push(open_stream(&fleet, user, agent).await?);
    }

    for (user, open, agents, at_first) in [
        ("root", 3, 2, Some(2)),
        ("auditor", 3, 2, Some(2)),
        ("alice", 1, 1, Some(1)),
        ("guest", 0, 0, None),
    ] {
        let listed = json(&fleet, user, "streams")?;
        assert_eq!(listed["open"], open, "{user}");
        assert_eq!(listed["streams"].as_array().map(Vec::len), Some(open));
        let services = json(&fleet, user, "services")?;
        assert_eq!(services["services"].as_array().map(Vec::len), Some(agents));
        let listed = json(&fleet, user, "agents")?;
        assert_eq!(listed["agents"].as_array().map(Vec::len), Some(agents));
        let counted = &listed["agents"][0]["holders"][0]["sessions"][0]["streams"];
        assert_eq!(counted.as_u64(), at_first, "{user}");
    }
    assert_eq!(json(&fleet, "auditor", "sites")?["proxy"], "proxy-1");
    assert_eq!(
        json(&fleet, "auditor", "access user:alice")?["rows"][0]["agent"],
        "web-1"
    );
    let route = json(&fleet, "alice", "routes web-1")?;
    assert_eq!(route["holders"][0]["sessions"][0]["streams"], 1);

    let refused = "requires the right `read`";
    for (line, code, expected) in [
        ("streams --principal user:root", 0, "1 open"),
        ("explain web-1 service:of-web-1", 0, "is connected"),
        ("explain web-1/service:of-web-1", 0, "allowed"),
        ("explain web-3", 1, "there is web-1"),
        ("explain web-* service:of-web-1", 1, refused),
        ("explain service:of-web-3", 1, refused),
        ("explain https://app.example.com/", 1, refused),
        ("explain web-1 --as user:auditor", 1, "the right `admin`"),
        ("streams --by user", 1, refused),
        ("status", 1, refused),
        ("peers", 1, refused),
        ("sites", 1, refused),
        ("access", 1, refused),
        ("access user:alice", 1, refused),
        ("tunnel ls", 1, refused),
        (
            "debug bundle --output bundle.tar.gz",
            1,
            "the right `admin`",
        ),
    ] {
        let output = command(&fleet, "alice", line, code)?;
        ensure!(output.contains(expected), "{line}: {output}");
        ensure!(
            !output.contains("web-2") && !output.contains("user:root"),
            "{line}: {output}"
        );
    }
    // `explain` names the phase of the proxy, which must not change between the two outputs that are compared.
    probe::eventually("the proxy has joined", || async {
        let output = command(&fleet, "alice", "explain web-9", 1)?;
        ensure!(output.contains("proxy-1 serves"), "{output}");
        Ok(())
    })
    .await?;
    // An agent that she may not dial looks like one that does not exist.
    for verb in ["routes", "explain"] {
        let [hidden, absent] = ["web-2", "web-9"].map(|agent| {
            let output = command(&fleet, "alice", &format!("{verb} {agent}"), 1)?;
            Result::Ok(output.replace(agent, "AGENT"))
        });
        assert_eq!(hidden?, absent?);
    }

    // A further route for such users needs a line above.
    let document = http::get(fleet.proxies[0].admin, "/api/v1/openapi.json")
        .await?
        .text();
    assert_eq!(document.matches("A user without it").count(), 12);

    let path = fleet.dir().join("proxy-1.toml");
    let config = fs::read_to_string(&path)?.replace("user:auditor", "user:guest");
    fs::write(path, config)?;
    let proxy = fleet.proxies[0].process.as_mut().context("no proxy")?;
    proxy.wait_for_log("changed: grant")?;
    assert_eq!(json(&fleet, "guest", "streams")?["open"], 3);
    assert_eq!(json(&fleet, "auditor", "streams")?["open"], 0);
    Ok(())
}
