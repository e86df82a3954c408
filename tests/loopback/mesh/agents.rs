//! `mesh agents`: connected agents, disconnected ones with the reason, and missing ones.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

use std::io::Write as _;
use std::time::Instant;

use anyhow::{Context as _, bail, ensure};
use mesh_harness::ports::free_port;
use mesh_harness::probe::{self, PATIENCE};
use mesh_harness::{Result, binary, http};
use node::admin_api::{Agent, AgentState, Agents, Status};

use mesh_harness::processes::Fleet;

/// The agents that `mesh agents ARGS` lists for a proxy.
fn agents(fleet: &Fleet, proxy: usize, args: &[&str]) -> Result<Vec<Agent>> {
    let url = fleet.proxies[proxy].url();
    let args = [&["agents", "--json", "--admin", &url], args].concat();
    let (json, _) = fleet.exits(&args, 0)?;
    let agents: Agents = serde_json::from_str(&json)?;
    Ok(agents.agents)
}

/// Waits until a proxy reports this state of an agent.
fn wait_for_state(fleet: &Fleet, proxy: usize, name: &str, state: AgentState) -> Result<Agent> {
    let started = Instant::now();
    loop {
        let found = agents(fleet, proxy, &[name])?;
        if let [agent] = &found[..]
            && agent.state == state
        {
            return Ok(agent.clone());
        }
        if started.elapsed() > PATIENCE {
            bail!(
                "{name} is not {state:?} for {}: {found:?}",
                fleet.proxies[proxy].name
            );
        }
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

/// Waits until the agent has reported that it has the one connection that it wants.
fn wait_for_connection_count(fleet: &Fleet, proxy: usize, name: &str) -> Result {
    let started = Instant::now();
    loop {
        let found = agents(fleet, proxy, &[name])?;
        let counts = found.first().map(|agent| (agent.connected, agent.desired));
        if counts == Some((Some(1), Some(1))) {
            return Ok(());
        }
        ensure!(started.elapsed() < PATIENCE, "{found:?}");
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
}

#[tokio::test]
async fn agents_are_listed_with_their_state() -> Result {
    let mut fleet = Fleet::new(2, 2)?;
    std::fs::write(
        fleet.dir().join("expected"),
        "a1\n# the second one\na2\nghost\n",
    )?;
    let expected = "expected_agents_file = \"expected\"\n";
    fleet.start_proxy(0, 1, expected)?;
    fleet.start_proxy(1, 1, "")?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.start_agent(2, &[1], 1)?;

    // One agent is connected here, one at the peer, and one nowhere.
    let first = wait_for_state(&fleet, 0, "a1", AgentState::Connected)?;
    let here = first.holders.first().context("no proxy holds the agent")?;
    ensure!(
        here.here && here.proxy == "proxy-1" && first.expected,
        "{first:?}"
    );
    wait_for_connection_count(&fleet, 0, "a1")?;
    let admin = fleet.proxies[0].admin;
    probe::eventually(
        "the gauges count the agents of both proxies",
        || async move {
            let metrics = binary::metrics(admin).await?;
            let generation = metrics.get(r#"mesh_proxy_generation{group="default"}"#)?;
            let agents = metrics.get("mesh_proxy_cluster_agents")?;
            ensure!(generation == 1.0 && agents == 2.0, "{generation}, {agents}");
            Ok(())
        },
    )
    .await?;
    let session = here.sessions.first().context("the agent has no session")?;
    ensure!(
        session.remote.starts_with("127.0.0.1:")
            && session.version == env!("CARGO_PKG_VERSION")
            && session.instance.len() == 32
            && session.streams == 0
            && !session.leaving,
        "{session:?}"
    );
    let second = wait_for_state(&fleet, 0, "a2", AgentState::Connected)?;
    ensure!(
        second.holders.len() == 1
            && second.holders[0].proxy == "proxy-2"
            && !second.holders[0].here,
        "{second:?}"
    );
    let ghost = wait_for_state(&fleet, 0, "ghost", AgentState::Missing)?;
    ensure!(ghost.holders.is_empty() && ghost.end.is_none(), "{ghost:?}");
    fleet.until_status(0, &|status| {
        status.starts_with("1 problem: ")
            && status.contains("an expected agent is connected to no proxy: ghost")
            && status.contains("2 of 3 expected agents are connected to the mesh")
    })?;
    ensure!(
        agents(&fleet, 1, &[])?.len() == 2,
        "the second proxy does not list exactly two agents"
    );

    // Pages of one agent contain each agent exactly once.
    let (mut names, mut after) = (Vec::new(), String::new());
    loop {
        let path = format!("/api/v1/agents?limit=1{after}");
        let answer = http::get(fleet.proxies[0].admin, &path).await?;
        ensure!(answer.status == 200, "{}", answer.text());
        let page: Agents = serde_json::from_slice(&answer.body)?;
        ensure!(page.agents.len() <= 1, "{page:?}");
        names.extend(page.agents.into_iter().map(|agent| agent.name));
        match page.next {
            Some(next) => after = format!("&after={next}"),
            None => break,
        }
    }
    ensure!(names == ["a1", "a2", "ghost"], "{names:?}");

    // One agent is stopped, the other killed. The proxy that it was connected to knows the reason.
    let mut killed = fleet.agents.pop().context("the process is not running")?;
    killed.process.signal("KILL")?;
    killed.process.wait()?;
    let mut stopped = fleet.agents.pop().context("the process is not running")?;
    stopped.process.signal("TERM")?;
    stopped.process.wait()?;
    let first = wait_for_state(&fleet, 0, "a1", AgentState::Gone)?
        .end
        .context("no end")?;
    ensure!(
        first.reason == "left" && first.proxy == "proxy-1" && first.remote.is_some(),
        "{first:?}"
    );
    let there = wait_for_state(&fleet, 1, "a2", AgentState::Gone)?
        .end
        .context("no end")?;
    ensure!(
        matches!(there.reason.as_str(), "idle_timeout" | "reset") && there.remote.is_some(),
        "{there:?}"
    );
    let second = wait_for_state(&fleet, 0, "a2", AgentState::Gone)?
        .end
        .context("no end")?;
    ensure!(
        second.reason == "at_peer" && second.proxy == "proxy-2",
        "{second:?}"
    );
    let started = Instant::now();
    while binary::metrics(fleet.proxies[0].admin)
        .await?
        .get("mesh_proxy_agents_missing")?
        != 3.0
    {
        ensure!(
            started.elapsed() < PATIENCE,
            "the metric does not report three missing agents"
        );
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }

    let url = fleet.proxies[0].url();
    let (table, _) = fleet.exits(&["agents", "a*", "--state", "gone", "--admin", &url], 0)?;
    ensure!(
        table.starts_with("NAME ")
            && table.contains("\na1 ")
            && table.contains("it was shut down cleanly")
            && table.contains("\na2 ")
            && table.ends_with("\n2 gone\n")
            && !table.contains("ghost")
            && !table.contains('\u{1b}'),
        "{table}"
    );
    for wrong in ["a**", "a/b"] {
        let (_, error) = fleet.exits(&["agents", wrong, "--admin", &url], 1)?;
        ensure!(error.contains(wrong), "{error}");
    }

    // The agent returns at the other proxy.
    fleet.start_agent(1, &[1], 1)?;
    wait_for_state(&fleet, 0, "a1", AgentState::Connected)?;

    // An agent reconnects after a kick, and logs its reason.
    let second = fleet.proxies[1].url();
    let kick = [
        "agents",
        "kick",
        "a1",
        "--reason",
        "its host moves",
        "--admin",
        &second,
    ];
    let (output, _) = fleet.exits(&kick, 0)?;
    ensure!(
        output == "closed the connection of a1 to proxy-2\n",
        "{output}"
    );
    let agent = fleet
        .agents
        .last_mut()
        .context("the process is not running")?;
    agent.process.wait_for_log("its host moves")?;
    wait_for_state(&fleet, 1, "a1", AgentState::Connected)?;

    // A forgotten agent is no longer listed.
    fleet.exits(&["agents", "forget", "a2", "--admin", &second], 0)?;
    ensure!(agents(&fleet, 1, &["a2"])?.is_empty());
    let (_, error) = fleet.exits(&["agents", "forget", "a2", "--admin", &second], 1)?;
    ensure!(
        error.contains("has no agent a2 in the state `gone`"),
        "{error}"
    );

    // A reload reads the changed list.
    std::fs::write(fleet.dir().join("expected"), "a1\n")?;
    let proxy = fleet.proxies[0]
        .process
        .as_ref()
        .context("the process is not running")?;
    proxy.signal("HUP")?;
    fleet.until_ok(0)?;
    let (status, _) = fleet.exits(&["status", "--json", "--admin", &url], 0)?;
    let status: Status = serde_json::from_str(&status)?;
    let proxy = status.proxy.context("no proxy")?;
    ensure!(
        (proxy.agents_expected, proxy.agents_missing) == (1, 0),
        "{proxy:?}"
    );
    Ok(())
}

#[tokio::test]
async fn a_rejected_config_is_a_problem_of_the_mesh_and_of_no_proxy() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 1, "")?;
    fleet.start_agent(1, &[1], 1)?;
    let (url, config) = (
        fleet.proxies[0].url(),
        std::fs::read_to_string(fleet.dir().join("a1.toml"))?,
    );
    let output = |verb| {
        fleet
            .exits(&[verb, "--admin", &url], 0)
            .map(|it| it.0)
            .unwrap_or_default()
    };

    fleet.write("a1.toml", &config.replace("127.0.0.1:*", "top secret"))?;
    probe::until("the agent is named", || {
        output("status").contains("may fail: a1")
    })
    .await?;
    for text in ["status", "agents"].map(output) {
        ensure!(
            text.contains("a rejected config") && !text.contains("secret"),
            "{text}"
        );
    }
    fleet.exits(
        &["status", "--check", "--scope", "mesh", "--admin", &url],
        1,
    )?;
    fleet.until_ok(1)?;
    ensure!(http::get(fleet.proxies[1].admin, "/readyz").await?.status == 200);

    fleet.write("a1.toml", &config)?;
    probe::until("the problem ends", || output("status").starts_with("ok")).await
}

#[tokio::test]
async fn a_stopped_proxy_does_not_bring_a_forgotten_agent_back() -> Result {
    let mut fleet = Fleet::new(2, 2)?;
    let stop = |fleet: &mut Fleet, index: usize| -> Result {
        let process = fleet.proxies[index].running()?;
        process.signal("TERM")?;
        process.wait().map(drop)
    };
    let keys = "drain_notice = '0s'";
    fleet.start_proxy(0, 1, keys)?;
    fleet.start_proxy(1, 1, keys)?;
    for (index, name) in ["a1", "a2"].into_iter().enumerate() {
        fleet.start_agent(index + 1, &[1], 1)?;
        wait_for_state(&fleet, 0, name, AgentState::Connected)?;
        fleet.agents[index].process.signal("TERM")?;
        wait_for_state(&fleet, 0, name, AgentState::Gone)?;
        wait_for_state(&fleet, 1, name, AgentState::Gone)?;
    }
    stop(&mut fleet, 1)?;
    fleet.exits(
        &["agents", "forget", "a1", "--admin", &fleet.proxies[0].url()],
        0,
    )?;
    stop(&mut fleet, 0)?;

    fleet.start_proxy(1, 1, keys)?;
    ensure!(agents(&fleet, 1, &[])?.len() == 2);
    fleet.start_proxy(0, 1, keys)?;
    for proxy in 0..2 {
        let is_right = |list: Vec<Agent>| matches!(&list[..], [it] if it.name == "a2" && it.last_certificate.is_some());
        probe::until("only a2 is listed", || {
            agents(&fleet, proxy, &[]).is_ok_and(is_right)
        })
        .await?;
    }
    Ok(())
}

#[test]
fn a_public_site_does_not_show_when_its_agent_was_last_seen() -> Result {
    let mut fleet = Fleet::new(1, 1)?;
    let sites = free_port()?;
    let site = format!(
        "[[ingress]]\nkind = 'sites'\nlisten = '{sites}'\n[[site]]\nname = 'a.test'\nagent = 'a1'\ntarget = '127.0.0.1:1'"
    );
    fleet.start_proxy(0, 1, &site)?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.agents[0].process.signal("TERM")?;
    wait_for_state(&fleet, 0, "a1", AgentState::Gone)?;
    for (address, host, is_shown) in [
        (fleet.proxies[0].http, "localhost", true),
        (sites, "a.test", false),
    ] {
        let mut stream = std::net::TcpStream::connect(address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        write!(
            stream,
            "GET /client/a1/http/127.0.0.1:1/ HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
        )?;
        let answer = std::io::read_to_string(stream)?;
        ensure!(
            answer.contains("no_agent") && answer.contains("last seen at") == is_shown,
            "{answer}"
        );
    }
    Ok(())
}
