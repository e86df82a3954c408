//! The chart, the busiest names, the ports and the access, on a phone and on a desktop.

use anyhow::ensure;
use mesh_harness::browser::Browser;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, web};
use tokio::net::{TcpListener, TcpStream};

use super::assert_layout_fits;
use crate::sites::support::{TOKEN, TOKEN_AUTH, Websites, ingress, site, tcp_port};

/// Whether the line of received bytes reaches the upper half of the chart, and stays inside it.
const HAS_PEAK: &str =
    "(top => top >= 0 && top <= 50)(plot.querySelector('polyline.received').getBBox().y)";

/// Keeps `listed` at the number of rows of `mesh streams`, which falls when the site's idle connection is closed.
const FOLLOW_STREAMS: &str = "setInterval(async () => { window.listed = (await (await fetch('api/v1/streams')).json()).streams.length }, 200)";

const OPEN_STREAMS_AGREE: &str =
    "window.listed > 0 && figures.querySelector('[data-key^=Open] dd').innerText == listed";

/// Whether the lists cover their area, apart from their margins.
const NO_GAPS: &str = "(area => [...lists.children].reduce((sum, it) => sum + area(it), 0) > 0.8 * area(lists))\
    (it => it.offsetWidth * it.offsetHeight)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_shows_earlier_traffic_and_ports_at_both_widths() -> Result {
    let (mut mesh, web) = (Websites::new()?, web::start().await?);
    let (admin, good, dead) = (free_port()?, free_port()?, free_port()?);
    let silent = TcpListener::bind("127.0.0.1:0").await?;
    mesh.start(&[
        ingress(mesh.plain, ""),
        site("shop", web.addr, TOKEN_AUTH),
        tcp_port(good, "a1", silent.local_addr()?),
        tcp_port(dead, "customer-berlin-manufacturing", web.addr),
        format!("[admin]\nlisten = '{admin}'\n"),
    ])?;
    let download = ["--oauth2-bearer", TOKEN, "--output", "download"];
    mesh.curl(&mesh.http("shop", "/source/3000000"), &download)?
        .expect(200);
    let _open = (TcpStream::connect(good).await?, silent.accept().await?);

    for width in [390, 1440] {
        // The download has ended, so the chart can only have it from the proxy's history.
        let mut browser = Browser::open(&format!("http://{admin}/"), width, 2400).await?;
        browser.wait_for("#legend-received", "3.0 MB,").await?;
        browser.until(HAS_PEAK).await?;
        for (group, name) in [
            ("agents", "a1".to_owned()),
            ("sites", "shop.example.localhost/".to_owned()),
            ("ingresses", mesh.plain.to_string()),
            ("users", "alice".to_owned()),
        ] {
            let first = browser
                .wait_for(&format!("#busiest-{group} li"), &name)
                .await?;
            ensure!(first.contains("since start: 3.0 MB"), "{first}");
        }
        for (port, state) in [(good, "ok"), (dead, "unavailable")] {
            let cell = format!("#port-rows [data-key='{port}'] [data-state]");
            browser.wait_for(&cell, state).await?;
        }
        browser.wait_for("#site-rows", "protected").await?;
        browser
            .wait_for("#site-rows", "tokens and loopback")
            .await?;
        browser.wait_for("#port-rows", "local").await?;
        let link = browser.value("sites.querySelector('a').href").await?;
        assert_eq!(link, mesh.http("shop", "/"));
        browser.wait_for("#access-rows", "anyone").await?;
        browser
            .value("access.querySelector('[name=site]').focus()")
            .await?;
        browser.write("shop.example.localhost").await?;
        browser
            .value("access.querySelector('button').click()")
            .await?;
        browser
            .until("!access.innerText.includes('anyone')")
            .await?;
        browser.wait_for("#access-rows", "token:alice").await?;
        browser.until(NO_GAPS).await?;
        browser.value(FOLLOW_STREAMS).await?;
        browser.until(OPEN_STREAMS_AGREE).await?;
        assert_layout_fits(&mut browser, &format!("{width} px")).await?;
        let complaints = browser.complaints();
        ensure!(complaints.is_empty(), "{complaints:?}");
    }
    Ok(())
}
