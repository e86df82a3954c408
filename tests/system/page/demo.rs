//! The page of `mesh demo`.

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::browser::Browser;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn demo_prints_the_address_of_a_healthy_page() -> Result {
    let dir = tempfile::tempdir()?;
    let mut demo = Process::start(dir.path(), &["demo"])?;
    demo.wait_for_log("Ctrl-C ends it.")?;
    let printed = demo.log();
    let (_, rest) = printed
        .split_once("status page, in a browser:")
        .context("no page")?;
    let url = rest.split_whitespace().next().context("no address")?;
    ensure!(include_str!("../../../docs/start/demo.md").contains(url));

    let mut browser = Browser::open(url, 1280, 800).await?;
    browser.wait_for("#figures", "at all proxies").await?;
    browser.wait_for("#agent-rows", "foo").await?;
    browser.wait_for("#site-rows", "files.localhost").await?;
    // A difference between the proxies would become a problem after a minute.
    let access = browser.wait_for("#access-rows", "user:demo").await?;
    ensure!(!access.contains("not at"), "{access}");
    browser.wait_for("#health", "No problems").await?;
    let complaints = browser.complaints();
    ensure!(complaints.is_empty(), "{complaints:?}");
    Ok(())
}
