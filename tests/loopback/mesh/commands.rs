//! `mesh status`, `peers`, `routes` and `drain`, and the example with two servers.

use anyhow::{Context as _, ensure};
use mesh_harness::{Result, http, web};
use node::admin_api::{Peer, Route, Status};

use mesh_harness::processes::Fleet;

/// The agent is connected only to the first proxy, and is also reachable through the second.
#[tokio::test]
async fn second_server_reaches_the_agent_of_the_first() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 1, "")?;
    fleet.start_agent(1, &[0], 1)?;
    fleet.until_ok(0)?;
    fleet.until_ok(1)?;
    let target = web::start().await?;
    for proxy in &fleet.proxies {
        let path = format!("/client/a1/http/{}/source/100000", target.addr);
        let answer = http::get(proxy.http, &path).await?;
        ensure!(answer.status == 200, "{}: {}", proxy.name, answer.text());
        ensure!(answer.body.len() == 100_000);
    }

    let urls: Vec<String> = fleet
        .proxies
        .iter()
        .map(mesh_harness::processes::Proxy::url)
        .collect();
    let (status, _) = fleet.exits(&["status", "--admin", &urls[1], "--json"], 0)?;
    let status: Status = serde_json::from_str(&status)?;
    let proxy = status.proxy.context("no proxy")?;
    ensure!(status.problems.is_empty() && status.state == "serving");
    ensure!((proxy.agents, proxy.peers_connected, proxy.peers_known) == (0, 1, 1));

    let (peers, _) = fleet.exits(&["peers", "--admin", &urls[1], "--json"], 0)?;
    let peers: Vec<Peer> = serde_json::from_str(&peers)?;
    ensure!(peers.len() == 1 && peers[0].name == "proxy-1" && peers[0].state == "alive");
    ensure!(
        peers[0].connection.is_some() && peers[0].routes == Some(1),
        "{peers:?}"
    );
    let (table, _) = fleet.exits(&["peers", "--admin", &urls[1]], 0)?;
    ensure!(
        table.starts_with("NAME ") && table.contains("\nproxy-1  alive"),
        "{table}"
    );

    for (url, here) in urls.iter().zip([true, false]) {
        let (route, _) = fleet.exits(&["routes", "a1", "--admin", url, "--json"], 0)?;
        let route: Route = serde_json::from_str(&route)?;
        ensure!(route.holders.len() == 1, "{route:?}");
        let holder = &route.holders[0];
        ensure!(holder.proxy == "proxy-1" && holder.here == here && holder.reachable);
        ensure!(holder.sessions.len() == usize::from(here), "{holder:?}");
    }
    let (_, error) = fleet.exits(&["routes", "nobody", "--admin", &urls[0]], 1)?;
    ensure!(
        error.contains("the agent nobody is not connected to any proxy"),
        "{error}"
    );
    Ok(())
}

/// Problems are reported with a remedy.
#[tokio::test]
async fn problems_have_a_remedy() -> Result {
    let mut fleet = Fleet::new(2, 0)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 1, "")?;
    fleet.until_ok(0)?;
    let url = fleet.proxies[0].url();
    let (fine, _) = fleet.exits(&["status", "--check", "--admin", &url], 0)?;
    ensure!(
        fine.starts_with("ok: ") && fine.lines().count() == 1,
        "{fine}"
    );
    let mut second = fleet.proxies[1]
        .process
        .take()
        .context("the process is not running")?;
    second.signal("KILL")?;
    second.wait()?;
    fleet.until_status(0, &|status| {
        status.starts_with("2 problems") && status.contains("the proxy proxy-2 is down")
    })?;
    let (problems, error) = fleet.exits(&["status", "--check", "--admin", &url], 1)?;
    ensure!(
        problems.contains("the proxy proxy-2 is down\n    -> ") && !problems.contains("epoch"),
        "{problems}"
    );
    ensure!(error == "error: the node reports 2 problems\n", "{error}");

    let (_, error) = fleet.exits(&["status", "--admin", "http://127.0.0.1:9"], 1)?;
    ensure!(
        error.contains("no node answers at http://127.0.0.1:9"),
        "{error}"
    );
    for wrong in ["127.0.0.1:74800", "https://localhost", "http://"] {
        let (_, error) = fleet.exits(&["status", "--admin", wrong], 2)?;
        ensure!(error.contains("--admin"), "{wrong}: {error}");
    }
    let (_, error) = fleet.exits(&["routes", "not/a/name"], 2)?;
    ensure!(error.contains("not/a/name"), "{error}");
    Ok(())
}

/// Every proxy reports a proxy that a rollout left at an old generation, because agents leave it.
#[tokio::test]
async fn proxies_of_an_old_generation_are_reported() -> Result {
    let mut fleet = Fleet::new(2, 0)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 2, "")?;
    for proxy in 0..2 {
        fleet.until_status(proxy, &|status| {
            status.starts_with("1 problem: ") && status.contains(" highest, 2: proxy-1 (1)\n")
        })?;
    }
    Ok(())
}

/// A requested drain can be cancelled during its notice, and stops the process after it.
#[tokio::test]
async fn drain_can_be_cancelled_during_its_notice() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    fleet.start_proxy(0, 1, "drain_notice = \"20s\"\ndrain_deadline = \"30s\"\n")?;
    let proxy = &fleet.proxies[0];
    let (url, admin) = (proxy.url(), proxy.admin);
    let ready = async || -> Result<u16> { Ok(http::get(admin, "/readyz").await?.status) };

    let (_, error) = fleet.exits(&["drain", "--cancel", "--admin", &url], 1)?;
    ensure!(error.contains("no drain that can be cancelled"), "{error}");
    fleet.exits(&["drain", "--admin", &url], 0)?;
    fleet.until_status(0, &|status| status.contains(" is notice"))?;
    ensure!(ready().await? == 503);
    let (_, error) = fleet.exits(&["drain", "--admin", &url], 1)?;
    ensure!(error.contains("is already draining"), "{error}");
    fleet.exits(&["drain", "--cancel", "--admin", &url], 0)?;
    fleet.until_status(0, &|status| status.contains(" is serving"))?;
    // There is no peer to wait for, so the proxy is ready again at once.
    ensure!(ready().await? == 200);

    // The deadline also limits the notice.
    let (_, progress) =
        fleet.exits(&["drain", "--wait", "--deadline", "1s", "--admin", &url], 0)?;
    ensure!(
        progress.contains(": connections left: 0, agents left: 0\n")
            && progress.ends_with("ended\n"),
        "{progress}"
    );
    let mut process = fleet.proxies[0]
        .process
        .take()
        .context("the process is not running")?;
    ensure!(process.wait()?.code() == Some(0), "{}", process.log());
    ensure!(
        process.log().contains("on a request over the admin API"),
        "{}",
        process.log()
    );
    Ok(())
}

/// An agent reports its own status, and has no peers.
#[tokio::test]
async fn agents_report_their_status() -> Result {
    let mut fleet = Fleet::new(1, 1)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_agent(1, &[0], 0)?;
    let url = format!("http://{}", fleet.agents[0].admin);
    let (status, _) = fleet.exits(&["status", "--admin", &url], 0)?;
    ensure!(
        status.starts_with("ok: agent a1 of test.example.com is connected")
            && status.contains("\ncertificate until 20")
            && status.contains("\nnext renewal at 20")
            && status.contains(&format!(
                "\nproxy proxy-1 at {} connected for ",
                fleet.proxies[0].quic
            )),
        "{status}"
    );
    let (_, error) = fleet.exits(&["peers", "--admin", &url], 1)?;
    ensure!(error.contains("this node is an agent"), "{error}");
    Ok(())
}
