//! Chromium, which selects agents by host names.

use mesh_harness::Result;
use mesh_harness::browser::Browser;

use super::support::Gateways;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chromium_reaches_services_by_their_host_names() -> Result {
    let mesh = Gateways::start("", "").await?;
    for proxy in [
        format!("socks5://{}", mesh.socks),
        format!("http://{}", mesh.connect),
    ] {
        let mut browser = Browser::start(&[&format!("--proxy-server={proxy}")], 800, 600).await?;
        for host in [
            format!("a1.test.example.com:{}", mesh.web.addr.port()),
            "web.a1.test.example.com".to_owned(),
        ] {
            browser.visit(&format!("http://{host}/page")).await?;
            let text = browser.text("body").await?;
            assert!(text.contains(&format!("[\"{host}\"]")), "{proxy}: {text}");
        }
        let greeting = "new Promise((done, fail) => Object.assign(new WebSocket(`ws://${location.host}/upgrade`), \
                        {onmessage: event => done(event.data), onerror: fail}))";
        assert_eq!(browser.value(greeting).await?, "hello");
    }
    Ok(())
}
