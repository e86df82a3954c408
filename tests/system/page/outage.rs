//! The page never looks healthy or current while its proxy drains, is dead, or has other data.

use std::fs;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::browser::Browser;
use mesh_harness::processes::Fleet;
use serde_json::json;
use tokio::time::Instant;

use super::{open, search, seconds_in, verb};

/// Scrolls to the end of the page, and returns whether the notice of the header is still in view.
const NOTICE_STAYS: &str =
    "scrollTo(0, 1e6), scrollY > 100 && live.getBoundingClientRect().top >= 0";

async fn title(browser: &mut Browser) -> Result<String> {
    let title = browser.value("document.title").await?;
    Ok(title.as_str().context("no title")?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headline_and_title_follow_a_drain_and_a_death() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    let proxy = fleet.proxy(0).listen("admin", fleet.proxies[0].admin);
    let proxy = proxy.table("proxy", "drain_notice = '10m'\ndrain_deadline = '11m'");
    fleet.proxies[0].process = Some(proxy.start()?);
    let mut browser = open(&fleet, 400).await?;
    browser.wait_for("#health", "No problems").await?;
    assert_eq!(title(&mut browser).await?, "proxy-1 · mesh");

    // The uptime must differ from the length of the drain by more than a rounding.
    browser
        .until("/serving for (?![0-3]s)/.test(about.innerText)")
        .await?;
    let began = Instant::now();
    verb(&fleet, "drain")?;
    let headline = browser.wait_for("#health", "Not ready").await?;
    assert_eq!(headline.trim(), "Not ready: proxy-1 is about to drain");
    assert_eq!(
        title(&mut browser).await?,
        "(about to drain) proxy-1 · mesh"
    );
    assert_eq!(browser.text("#live").await?, "live, about to drain");
    assert_eq!(browser.value(NOTICE_STAYS).await?, true);
    let status = verb(&fleet, "status")?;
    ensure!(status.starts_with("not ready: "), "{status}");
    for text in [status, browser.text("#about").await?] {
        let (_, duration) = text.split_once(" for ").context("no duration")?;
        ensure!(
            seconds_in(duration)? <= began.elapsed().as_secs() + 1,
            "{text}"
        );
    }

    verb(&fleet, "drain --cancel")?;
    browser.wait_for("#health", "No problems").await?;

    fleet.proxies[0].running()?.signal("KILL")?;
    browser
        .wait_for(
            "#health-title[data-state=bad]",
            "the state of proxy-1 is unknown",
        )
        .await?;
    assert_eq!(title(&mut browser).await?, "(not live) proxy-1 · mesh");
    assert_eq!(browser.value(NOTICE_STAYS).await?, true);
    Ok(())
}

fn grant(user: &str) -> String {
    format!("[[grant]]\nwho = ['user:{user}']\nmay = ['dial']\n")
}

async fn block_requests(browser: &mut Browser, patterns: &[&str]) -> Result {
    browser.call("Network.enable", json!({})).await?;
    let urls = json!({"urls": patterns});
    browser.call("Network.setBlockedURLs", urls).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_follows_the_proxies_and_recovers() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    fleet.start_proxy(0, 1, &grant("alice"))?;
    fleet.start_proxy(1, 1, &grant("bob"))?;
    fleet.start_agent(1, &[0], 1)?;
    let mut browser = open(&fleet, 900).await?;
    browser.wait_for("#access-rows", "user:bob").await?;

    // The page's own proxy reloads nothing.
    let config = fs::read_to_string(fleet.dir().join("proxy-2.toml"))?;
    fleet.write("proxy-2.toml", &config.replace("bob", "carol"))?;
    let rows = browser.wait_for("#access-rows", "user:carol").await?;
    ensure!(!rows.contains("user:bob"), "{rows}");

    // The new process has loaded as many configs as the old one.
    fleet.proxies[0].process = None;
    fleet.start_proxy(0, 1, &grant("dave"))?;
    let rows = browser.wait_for("#access-rows", "user:dave").await?;
    ensure!(!rows.contains("user:alice"), "{rows}");

    fleet.proxies[1].process = None;
    browser.wait_for("#access", "Incomplete").await?;
    fleet.start_proxy(1, 1, &grant("dave"))?;
    browser
        .until("!/Incomplete|not at/.test(access.innerText)")
        .await?;

    block_requests(&mut browser, &["*/api/v1/mesh/*"]).await?;
    browser
        .value("document.querySelector('#agent-rows button').click()")
        .await?;
    browser.wait_for("#agent-rows", "Failed to fetch").await?;
    browser.wait_for("#access", "Failed to fetch").await?;
    block_requests(&mut browser, &[]).await?;
    browser
        .until("!document.body.innerText.includes('Failed to fetch')")
        .await?;

    let submit = "access.querySelector('button').click()";
    search(&mut browser, "#access [name=agent]", "a7").await?;
    browser.value(submit).await?;
    let answer = browser.wait_for("#access", "No agent a7 is known").await?;
    ensure!(!answer.contains("user:dave"), "{answer}");
    let answer = verb(&fleet, "access --agent a7")?;
    ensure!(answer.starts_with("no agent a7 is known"), "{answer}");
    browser
        .value("document.getElementById('more-access').click()")
        .await?;
    browser.wait_for("#access-rows", "user:dave").await?;

    search(&mut browser, "#access [name=agent]", "a1").await?;
    browser.value(submit).await?;
    browser.wait_for("#access-rows", "a1").await?;
    ensure!(browser.text("#access-warnings").await?.is_empty());
    ensure!(verb(&fleet, "access --agent a1")?.starts_with("WHO"));
    Ok(())
}
