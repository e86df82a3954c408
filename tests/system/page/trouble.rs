//! The page of a sick fleet puts the trouble first.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::format_utc;
use mesh_harness::ports::free_port;
use mesh_harness::probe::PATIENCE;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, http};
use node::clock::WallClock;
use tokio::time::Instant;

use super::{open, search, seconds_in, verb};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_proxy_and_a_lost_agent_come_first() -> Result {
    let mut fleet = Fleet::new(3, 3)?;
    for index in 0..3 {
        fleet.start_proxy(index, 1, "")?;
    }
    // Only a peer of the page's proxy sees why these agents end.
    for number in 1..=3 {
        fleet.start_agent(number, &[1], 1)?;
    }
    let mut browser = open(&fleet, 900).await?;
    browser.wait_for("#figures", "3 of 3").await?;
    browser.wait_for("#shown", "3 agents").await?;

    fleet.agents[0].process.signal("TERM")?;
    fleet.agents[2].process.signal("KILL")?;
    fleet.proxies[2].running()?.signal("KILL")?;

    browser.wait_for("#agent-rows", "shut down cleanly").await?;
    browser.wait_for("#agent-rows", "timed out").await?;
    let figures = browser.wait_for("#figures", "1 down").await?;
    ensure!(
        figures.contains("2 of 3") && figures.contains("1 gone"),
        "{figures}"
    );
    let rows = "[...document.querySelectorAll('#agent-rows tr')]\
        .map((row) => row.cells[0].innerText + ' ' + row.querySelector('[data-state]').dataset.state).join()";
    assert_eq!(browser.value(rows).await?, "a3 bad,a2 good,a1 none");
    ensure!(
        browser.complaints().is_empty(),
        "{:?}",
        browser.complaints()
    );
    Ok(())
}

const AGENT_NAMES: &str = "[...document.querySelectorAll('#agent-rows button')].map((name) => name.innerText).sort().join()";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_agents_are_a_problem_with_their_last_sign_of_life() -> Result {
    let mut fleet = Fleet::new(2, 4)?;
    fleet.start_proxy(0, 1, "")?;
    fleet.start_proxy(1, 1, "")?;
    let mut browser = open(&fleet, 900).await?;
    let figures = browser.wait_for("#figures", "no agent is known").await?;
    ensure!(!figures.contains("healthy"), "{figures}");

    for (number, proxy) in [(1, 0), (2, 1), (3, 0), (4, 1)] {
        fleet.start_agent(number, &[proxy], 1)?;
    }
    browser.wait_for("#shown", "4 agents").await?;
    browser.wait_for("#health", "No problems").await?;
    fleet.agents[3].process.signal("TERM")?;
    fleet.agents[0].process.signal("KILL")?;
    fleet.agents[1].process.signal("KILL")?;
    let killed = WallClock::system().unix_time();

    let problem = "2 agents were lost in the last day, and have not returned: a1, a2\n";
    browser.wait_for("#health", problem).await?;
    browser.until("document.title.startsWith('(1) ')").await?;
    let status = verb(&fleet, "status")?;
    ensure!(status.contains(problem), "{status}");

    for (words, expected) in [
        ("Timed out", "a1,a2"),
        ("shut down cleanly", "a4"),
        ("1 of 1", "a3"),
        ("gone a2", "a2"),
    ] {
        search(&mut browser, "#search", words).await?;
        browser
            .until(&format!("{AGENT_NAMES} == '{expected}'"))
            .await?;
    }

    // The timeout was at least four seconds after the kill. Whole seconds can add one.
    browser
        .value("document.querySelector('#agent-rows button').click()")
        .await?;
    let details = browser.wait_for(".details", "Last seen by").await?;
    let (_, time) = details.split_once(" at ").context("no time")?;
    ensure!(time[..20] <= *format_utc(killed + 1), "{details}");

    fleet.proxies[0].process = None;
    browser.wait_for("#health", "Not live").await?;
    let at_least = WallClock::system().unix_time() - killed - 1;
    fleet.start_proxy(0, 1, "")?;
    browser.wait_for("#live[data-state=good]", "live").await?;
    let unseen = browser.text("#agent-rows .number").await?;
    ensure!(seconds_in(&unseen)?.cast_signed() >= at_least, "{unseen}");
    browser.wait_for("#health", "a1, a2").await?;

    verb(&fleet, "agents forget a1 a2")?;
    browser.wait_for("#health", "No problems").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_site_is_not_ok_at_a_peer_without_requests() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    let ingresses = [free_port()?, free_port()?];
    // Nothing listens at the target.
    let site = format!(
        "[[site]]\nname = 'shop.test'\nagent = 'a1'\ntarget = '{}'",
        free_port()?
    );
    for (index, listen) in ingresses.into_iter().enumerate() {
        let tables = format!("[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\n{site}");
        fleet.start_proxy(index, 1, &tables)?;
    }
    fleet.start_agent(1, &[0, 1], 2)?;
    let mut browser = open(&fleet, 900).await?;
    browser
        .wait_for("#site-rows", "ok at proxy-1, proxy-2")
        .await?;

    let request = b"GET / HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n\r\n";
    let started = Instant::now();
    while !browser.text("#site-rows").await?.contains("failing") {
        ensure!(started.elapsed() < PATIENCE, "the site does not fail");
        let response = http::raw(ingresses[0], request).await?;
        ensure!(response.starts_with("HTTP/1.1 502 "), "{response}");
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    browser.wait_for("#site-rows", "unknown at proxy-2").await?;
    let sites = verb(&fleet, "sites")?;
    let is_unknown = |line: &str| line.contains(" unknown ") && line.contains("proxy-2");
    ensure!(sites.lines().any(is_unknown), "{sites}");
    Ok(())
}
