//! The admin listener's page in a real browser.

mod demo;
mod outage;
mod traffic;
mod trouble;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::browser::{Browser, pictures_directory};
use mesh_harness::fleet::{
    Node, Pair, agent_config, any_port, http_ingress, proxy_config, service,
};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, depth, http, probe};
use node::Agent;
use node::app::{self, Parts};
use node::config::{AdminConfig, AdminListen, IngressAuth, ProxyConfig, QuicConfig, TokenTable};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Agents that connect at the same time. All nodes share one runtime, so the proxies' gossip waits behind their
/// handshakes.
const CONCURRENT_STARTS: usize = 10;

/// Reduces background traffic: keepalives and MTU discovery of 3,000 connections would use a core of a slow machine.
fn reduce_traffic(quic: &mut QuicConfig) {
    quic.mtu_max = 1472;
    quic.keepalive = Duration::from_secs(60);
    quic.idle_timeout = Duration::from_secs(300);
}

/// An admin listener without authentication.
fn admin() -> Option<AdminConfig> {
    Some(AdminConfig {
        listen: AdminListen::Tcp(any_port()),
        auth: IngressAuth::Open,
    })
}

/// Opens the page of the first proxy, in a window of this height.
async fn open(fleet: &Fleet, height: u32) -> Result<Browser> {
    Browser::open(&format!("{}/", fleet.proxies[0].url()), 1280, height).await
}

/// Runs a command of `mesh` at the first proxy, and returns its output.
fn verb(fleet: &Fleet, line: &str) -> Result<String> {
    let url = fleet.proxies[0].url();
    let args: Vec<&str> = line.split(' ').chain(["--admin", &url]).collect();
    Ok(fleet.exits(&args, 0)?.0)
}

/// Replaces the text of a search field, as a user does.
async fn search(browser: &mut Browser, selector: &str, text: &str) -> Result {
    let select =
        format!("(field => (field.focus(), field.select()))(document.querySelector('{selector}'))");
    browser.value(&select).await?;
    browser.write(text).await
}

/// Parses the duration at the start of a text, as in `1m 5s, version`.
fn seconds_in(text: &str) -> Result<u64> {
    let duration = text.split(',').next().unwrap_or_default();
    let mut seconds = 0;
    for part in duration.split(' ') {
        seconds += match (part.strip_suffix('m'), part.strip_suffix('s')) {
            (Some(minutes), _) => 60 * minutes.parse::<u64>()?,
            (None, number) => number
                .with_context(|| format!("no duration: {text}"))?
                .parse()?,
        };
    }
    Ok(seconds)
}

/// Three connected proxies.
async fn proxies(pki: &Pki) -> Result<Vec<Node>> {
    let mut proxies: Vec<Node> = Vec::new();
    for number in 1..=3 {
        let mut config = proxy_config(pki, &format!("proxy-{number}"))?;
        config.common.admin = admin();
        reduce_traffic(&mut config.common.quic);
        config.ingresses.push(http_ingress());
        // This agent never connects.
        config.expected_agents = BTreeSet::from(["till-9001".parse()?]);
        for other in &proxies {
            config.peers.push(other.quic_addr()?.to_string());
        }
        proxies.push(Node::proxy(config).await?);
    }
    for proxy in &proxies {
        let proxy = proxy.as_proxy()?;
        probe::until("all peers are connected", || {
            let peers = proxy.reports().peers();
            peers.len() == 2 && peers.iter().all(|peer| peer.connection.is_some())
        })
        .await?;
    }
    Ok(proxies)
}

/// Library agents, each connected to all proxies. Only web-0001 may dial `echo`.
async fn agents(pki: &Pki, proxies: &[Node], echo: &Service, size: usize) -> Result<Vec<Agent>> {
    let addresses = proxies.iter().map(Node::quic_addr);
    let addresses: Vec<_> = addresses.collect::<Result<_>>()?;
    let mut agents = Vec::new();
    while agents.len() < size {
        let first = agents.len();
        for number in first..size.min(first + CONCURRENT_STARTS) {
            let name = format!("{}-{number:04}", ["db", "web", "till"][number % 3]);
            let allow = if number == 1 {
                vec![echo.rule()]
            } else {
                Vec::new()
            };
            let mut config = agent_config(pki, &name, &addresses, &allow)?;
            reduce_traffic(&mut config.common.quic);
            let node = app::start(config.into(), Parts::current()).await?;
            agents.extend(node.agent().cloned());
        }
        for agent in &agents[first..] {
            let mut connected = agent.connected();
            connected
                .wait_for(|count| *count == addresses.len())
                .await?;
        }
    }
    Ok(agents)
}

/// Sends bytes to the echo service of web-0001 and reads them back, until the task is aborted.
async fn exchange_bytes(proxy: &Node, echo: &Service) -> Result<JoinSet<()>> {
    let dialer = proxy.as_proxy()?.dialer("web-0001")?;
    let mut stream = dialer.dial(&echo.rule()).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut buffer = vec![7; 60_000];
        for round in 0.. {
            // Varies the amount, so that the traffic graph is not flat.
            let some = &mut buffer[..20_000 + round * 7_919 % 40_000];
            if stream.write_all(some).await.is_err() || stream.read_exact(some).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    Ok(tasks)
}

/// Saves screenshots if `MESH_PICTURES` is set, after a minute of traffic.
async fn save_screenshots(browser: &mut Browser) -> Result {
    if pictures_directory().is_none() {
        return Ok(());
    }
    browser.value("search.value = ''").await?;
    tokio::time::sleep(Duration::from_secs(60)).await;
    browser.value("scrollTo(0, 0)").await?;
    browser.save_pictures("page").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fleet_is_seen_searched_and_followed() -> Result {
    let pki = Pki::new("test.example.com")?;
    let proxies = proxies(&pki).await?;
    let echo = Service::echo().await?;
    // The page also lists the agent that never connects.
    let (size, connected, listed) = depth((120, "120", "121"), (1_000, "1,000", "1,001"));
    let mut agents = agents(&pki, &proxies, &echo, size).await?;

    let admin = proxies[0].0.admin_addr().context("no admin listener")?;
    let mut browser = Browser::open(&format!("http://{admin}/"), 1280, 800).await?;
    browser
        .wait_for("#shown", &format!("of {listed} agents"))
        .await?;
    browser.wait_for("#live[data-state=good]", "live").await?;
    browser.wait_for("#health", "till-9001").await?;
    browser
        .wait_for("#about", "proxy of test.example.com")
        .await?;
    // Each proxy soon knows all agents.
    let mut proxies_text = browser.wait_for("#proxies", "proxy-3").await?;
    let started = Instant::now();
    // A round trip time can have the same digits.
    let rtt = format!("{connected} ms");
    while proxies_text.replace(&rtt, "").matches(connected).count() < 3 {
        ensure!(started.elapsed() < probe::PATIENCE, "{proxies_text}");
        tokio::time::sleep(Duration::from_millis(100)).await;
        proxies_text = browser.wait_for("#proxies", "proxy-3").await?;
    }
    let rows = browser
        .value("document.querySelectorAll('tr').length")
        .await?;
    ensure!(rows.as_u64().is_some_and(|rows| rows < 100), "{rows} rows");
    browser.wait_for("#agent-rows", "3 of 3").await?;

    // Search, by the keyboard alone.
    browser.press("/").await?;
    browser.write("0078").await?;
    browser
        .wait_for("#shown", &format!("1 found among {listed} agents"))
        .await?;
    let row = browser.text("#agent-rows").await?;
    ensure!(
        row.contains("db-0078") && row.contains("proxy-1, proxy-2, proxy-3"),
        "{row}"
    );
    browser
        .value("document.querySelector('#agent-rows button').focus()")
        .await?;
    browser.press("Enter").await?;
    browser
        .wait_for("#agent-rows", "proxy-1: from 127.0.0.1:")
        .await?;

    // The page shows an agent that leaves.
    let leaving = agents.swap_remove(78);
    leaving.shutdown().await;
    let row = browser.wait_for("#agent-rows", "stopped").await?;
    ensure!(row.contains("was shut down cleanly"), "{row}");
    let figures = browser.wait_for("#figures", "1 missing").await?;
    ensure!(!figures.contains("gone"), "{figures}");
    browser.press("/").await?;
    browser.write(" ").await?;
    browser
        .value("document.querySelector('[value=trouble]').click()")
        .await?;
    let rows = browser.wait_for("#agent-rows", "till-9001").await?;
    ensure!(!rows.contains("db-0078"), "{rows}");
    browser
        .value("document.querySelector('[value=all]').click()")
        .await?;

    // Refused requests are listed once for each reason.
    let users = proxies[0].ingress(0)?;
    for path in [
        "/client/db-0078/http/127.0.0.2:5432/",
        "/client/web-0001/http/127.0.0.2:80/",
    ] {
        for _ in 0..3 {
            let answer = http::get(users, path).await?;
            ensure!(!answer.mesh_error().is_empty(), "{answer:?}");
        }
    }
    let refusals = browser.wait_for("#refusals", "web-0001").await?;
    ensure!(
        refusals.contains("no_agent")
            && refusals.contains("not_allowed")
            && refusals.contains("3 times"),
        "{refusals}"
    );

    let exchange = exchange_bytes(&proxies[0], &echo).await?;
    browser.wait_for("#figures", "kB/s").await?;
    save_screenshots(&mut browser).await?;
    drop(exchange);
    ensure!(
        browser.complaints().is_empty(),
        "{:?}",
        browser.complaints()
    );
    // An orderly shutdown would take longer, and nothing depends on it.
    drop((agents, proxies));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_shows_its_age_while_the_node_is_down() -> Result {
    let at = AdminListen::Tcp(free_port()?);
    let pki = Arc::new(Pki::new("test.example.com")?);
    let config = || -> Result<ProxyConfig> {
        let mut config = proxy_config(&pki, "proxy-1")?;
        config.common.admin = Some(AdminConfig {
            listen: at.clone(),
            auth: IngressAuth::Open,
        });
        // No peer listens there, so the page has a problem to show.
        config.peers.push("127.0.0.1:1".into());
        Ok(config)
    };
    let proxy = Node::proxy(config()?).await?;
    let admin = proxy.0.admin_addr().context("no admin listener")?;
    let mut browser = Browser::open(&format!("http://{admin}/"), 800, 600).await?;
    let wrong = browser.wait_for("#health", "1 problem").await?;
    ensure!(
        wrong.contains("peer is connected") && wrong.contains("UDP"),
        "{wrong}"
    );
    proxy.stop().await;
    browser
        .wait_for("#live[data-state=bad]", "trying again")
        .await?;
    browser.wait_for("#age", "old").await?;
    let proxy = Node::proxy(config()?).await?;
    browser.wait_for("#live[data-state=good]", "live").await?;
    proxy.stop().await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browser_authenticates_with_a_token_as_password() -> Result {
    const TOKEN: &str = "0123456789abcdef0123";
    let tokens = TokenTable::from_text(&format!("carol:{TOKEN}\n"))?;
    let auth = IngressAuth::Tokens(Arc::new(tokens));
    let pair = Pair::start_with(
        &[],
        |config| {
            config.common.admin = Some(AdminConfig {
                listen: AdminListen::Tcp(any_port()),
                auth,
            });
        },
        |_| {},
    )
    .await?;
    let admin = pair.proxy.0.admin_addr().context("no admin listener")?;
    for path in ["/", "/page/main.js", "/api/v1/events"] {
        let answer = http::get(admin, path).await?;
        ensure!(answer.status == 401, "{path}: {answer:?}");
        let challenges = answer.headers.get_all("www-authenticate");
        ensure!(challenges.iter().count() == 2, "{answer:?}");
    }
    let mut browser = Browser::open(&format!("http://x:{TOKEN}@{admin}/"), 800, 600).await?;
    browser.wait_for("#agent-rows", "a1").await?;
    ensure!(
        browser.complaints().is_empty(),
        "{:?}",
        browser.complaints()
    );
    drop(browser);
    pair.stop().await;
    Ok(())
}

/// Finds layout errors: words that are broken across lines, and elements that are wider than their container.
const LAYOUT_ERRORS: &str = r#"(() => {
  const layout_errors = [];
  for (const element of document.querySelectorAll("html, main *")) {
    if (!element.checkVisibility() || element.closest("thead, svg, .unseen")) continue;
    if (element.scrollWidth > element.clientWidth && element.clientWidth > 0) layout_errors.push(`cut: ${element.tagName} ${element.id} ${element.innerText}`);
    if (element.getBoundingClientRect().right > innerWidth) layout_errors.push(`outside: ${element.tagName} ${element.innerText}`);
  }
  const texts = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (texts.nextNode()) {
    const text = texts.currentNode;
    if (!text.parentElement.checkVisibility() || text.parentElement.closest("thead, script, .unseen")) continue;
    for (const word of text.data.matchAll(/[\p{L}\p{N}_-]+/gu)) {
      const range = document.createRange();
      range.setStart(text, word.index);
      range.setEnd(text, word.index + word[0].length);
      if (new Set([...range.getClientRects()].map((line) => line.top)).size > 1) layout_errors.push(`broken: ${word[0]}`);
    }
  }
  return layout_errors;
})()"#;

async fn assert_layout_fits(browser: &mut Browser, what: &str) -> Result {
    let layout_errors = browser.value(LAYOUT_ERRORS).await?;
    ensure!(
        layout_errors == serde_json::json!([]),
        "{what}: {layout_errors:#}"
    );
    Ok(())
}

/// On a phone-sized screen, no content is cut and no name is broken.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn narrow_page_cuts_no_text() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let mut proxies = Vec::<Node>::new();
    for name in ["frankfurtmain-proxy-01", "johannesburg-proxy-02"] {
        let mut config = proxy_config(&pki, name)?;
        config.common.admin = admin();
        config.ingresses.push(http_ingress());
        config.expected_agents = BTreeSet::from(["warehouse-0042".parse()?]);
        for other in &proxies {
            config.peers.push(other.quic_addr()?.to_string());
        }
        proxies.push(Node::proxy(config).await?);
    }
    let addresses = [proxies[0].quic_addr()?, proxies[1].quic_addr()?];
    let mut agents = Vec::new();
    for name in ["customer-berlin-manufacturing", "till-0001"] {
        let mut config = agent_config(&pki, name, &addresses, &[echo.rule()])?;
        config.common.admin = admin();
        config.services = vec![service("maintenance-interface", echo.addr)?];
        agents.push(Node::agent(config).await?);
    }
    let admin = proxies[0].0.admin_addr().context("no admin listener")?;
    let mut browser = Browser::open(&format!("http://{admin}/"), 390, 2000).await?;
    browser.wait_for("#agent-rows", "2 of 2").await?;
    browser.wait_for("#proxies", "johannesburg").await?;
    let path = "/client/customer-berlin-manufacturing/http/127.0.0.2:5432/";
    http::get(proxies[0].ingress(0)?, path).await?;
    browser.wait_for("#refusals", "not_allowed").await?;
    browser
        .value("document.querySelector('#agent-rows tr:nth-child(2) button').click()")
        .await?;
    browser.wait_for("#agent-rows", "certificate until").await?;
    assert_layout_fits(&mut browser, "proxy").await?;

    let admin = agents[0].0.admin_addr().context("no admin listener")?;
    let mut browser = Browser::open(&format!("http://{admin}/"), 390, 2000).await?;
    browser.wait_for("#connections", "johannesburg").await?;
    assert_layout_fits(&mut browser, "agent").await?;
    drop((agents, proxies));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_serves_a_page() -> Result {
    let web: SocketAddr = "127.0.0.1:8000".parse()?;
    let service = service("web", web)?;
    let pair = Pair::start_with(
        &[web.to_string()],
        |_| {},
        |config| {
            config.common.admin = admin();
            config.services = vec![service];
        },
    )
    .await?;
    let admin = pair.agent.0.admin_addr().context("no admin listener")?;
    let mut browser = Browser::open(&format!("http://{admin}/"), 800, 600).await?;
    browser
        .wait_for("#about", "agent of test.example.com, connected")
        .await?;
    let figures = browser.wait_for("#figures", "1 of 1").await?;
    ensure!(figures.contains("Certificate\n89d"), "{figures}");
    let connections = browser.wait_for("#connections", "connected").await?;
    ensure!(
        connections.contains(&pair.proxy.quic_addr()?.to_string()),
        "{connections}"
    );
    let services = browser.text("#services").await?;
    ensure!(
        services.contains("web") && services.contains("127.0.0.1:8000"),
        "{services}"
    );
    browser.wait_for("#traffic", "of this agent").await?;
    browser
        .until("plot.querySelector('polyline').points.length")
        .await?;
    ensure!(browser.text("#busiest").await?.is_empty());
    ensure!(browser.text("#agents").await?.is_empty());
    ensure!(
        browser.complaints().is_empty(),
        "{:?}",
        browser.complaints()
    );
    drop(browser);
    pair.stop().await;
    Ok(())
}
