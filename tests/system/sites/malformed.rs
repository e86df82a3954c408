//! Requests that h2 resets. The proxy finds them by the texts of h2's events, which an update of h2 can change.

use anyhow::ensure;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe};

use super::support::{Websites, site};

#[tokio::test(flavor = "multi_thread")]
async fn resets_are_counted_and_logged_once() -> Result {
    let mut mesh = Websites::serving(&[site("shop", free_port()?, "")])?;
    let quoted = mesh.https("shop", "/?key=\"hunter2\"");
    for _ in 0..3 {
        assert!(mesh.curl(&quoted, &["--http2"]).is_err());
    }
    let plain = mesh.https("shop", "/");
    let length = ["--http2", "-HContent-Length: 5"];
    assert!(mesh.curl(&plain, &length).is_err());
    mesh.curl(&quoted, &["--http1.1"])?.expect(502);
    mesh.curl(&plain, &["--http2"])?.expect(502);
    probe::eventually("the resets are counted", || async {
        let text = mesh.curl(&format!("http://{}/metrics", mesh.metrics), &[])?;
        let metrics = probe::Metrics::parse(&text.body)?;
        let count = |reason| {
            metrics.get(&format!(
                "mesh_ingress_http2_resets_total{{reason=\"{reason}\"}}"
            ))
        };
        let counts = [count("url")?, count("other")?];
        ensure!(counts == [3.0, 1.0], "{counts:?}");
        Ok(())
    })
    .await?;
    mesh.nodes[0].wait_for_log("h2=debug")?;
    let log = mesh.nodes[0].log();
    assert_eq!(log.matches("reset a malformed HTTP/2 request").count(), 2);
    assert!(log.contains("percent-encode") && !log.contains("hunter2"));
    Ok(())
}
