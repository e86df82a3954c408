//! Keys that wait for a restart.

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;

use crate::reload::support::{RELOADED, Reloading, agent, proxy};

const PENDING: &str = r#"mesh_problems{kind="restart_pending"}"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pending_restart_is_a_problem_until_the_change_is_undone() -> Result {
    let pki = Pki::new("test.example.com")?;
    let quic = free_port()?;
    let mut nodes = Vec::new();
    for (kind, name, sections) in [
        (Kind::Proxy, "p1", proxy(quic, free_port()?)),
        (Kind::Agent, "a1", agent(&[quic], "127.0.0.1:1")),
    ] {
        let admin = free_port()?;
        let sections = format!("{sections}[admin]\nlisten = \"{admin}\"\n");
        let node = Reloading::start(&pki, kind, name, &sections, &[])?;
        node.wait_for_metric(RELOADED, 1.0).await?;
        node.configure(&format!("{sections}[log]\nformat = \"json\"\n"))?;
        node.wait_for_metric(PENDING, 1.0).await?;
        let url = format!("http://{admin}");
        let status = binary::run(".".as_ref(), &["status", "--check", "--admin", &url])?;
        let text = String::from_utf8(status.stdout)?;
        ensure!(status.status.code() == Some(1));
        ensure!(
            text.contains("before a restart: log.format") && !text.contains("json"),
            "{text}"
        );
        node.configure(&sections)?;
        node.wait_for_metric(PENDING, 0.0).await?;
        nodes.push(node);
    }
    nodes.into_iter().rev().try_for_each(Reloading::stop)
}
