//! The page of a sick fleet puts the trouble first.

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::browser::Browser;
use mesh_harness::processes::Fleet;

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
    let mut browser = Browser::open(&format!("{}/", fleet.proxies[0].url()), 1280, 900).await?;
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
