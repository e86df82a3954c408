//! A tunnel between two clusters.

use anyhow::ensure;
use certs::Kind;
use mesh_harness::clusters::{A, B};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, binary, probe};

use crate::streams::echo_both_ways;

/// B dials A, and a user of A reaches a target beside the proxy of B.
#[tokio::test]
async fn a_tunnel_leads_into_the_cluster_that_has_dialled() -> Result {
    let echo = Service::echo().await?;
    let target = echo.addr;
    let a = Fleet::of(Pki::new(A)?)?;
    let b = Fleet::of(Pki::new(B)?)?;
    a.write("b.pem", b.pki.authority().ca_pem())?;
    b.write("a.pem", a.pki.authority().ca_pem())?;

    let quic = free_port()?;
    let ingress = free_port()?;
    let metrics = free_port()?;
    let _proxy_of_a = a
        .node(Kind::Proxy, "a1")
        .listen("quic", quic)
        .listen("metrics", metrics)
        .text(&format!("[[trust]]\ncluster = '{B}'\nca = 'b.pem'"))
        .ingress("tcp", ingress)
        .text(&format!("agent = '{B}'\ntarget = '{target}'"))
        .start()?;
    let admin = free_port()?;
    let _proxy_of_b = b
        .node(Kind::Proxy, "b1")
        .listen("quic", free_port()?)
        .listen("admin", admin)
        .state_dir()
        .table("store", "url = 'redb:store.redb'")
        .text(&format!(
            "[[trust]]\ncluster = '{A}'\nca = 'a.pem'\nallow = ['{target}']"
        ))
        .start()?;
    let admin = format!("http://{admin}");
    let connections = async |count: f64| {
        probe::eventually("the connections of the tunnel", || async {
            let found = binary::metrics(metrics).await?.get("mesh_proxy_agents")?;
            ensure!(found == count, "{found}, not {count}");
            Ok(())
        })
        .await
    };

    b.exits(
        &["tunnel", "upsert", A, &quic.to_string(), "--admin", &admin],
        0,
    )?;
    connections(1.0).await?;
    echo_both_ways(ingress, 1 << 20).await?;

    b.exits(&["tunnel", "del", A, "--admin", &admin], 0)?;
    connections(0.0).await?;
    ensure!(echo_both_ways(ingress, 1).await.is_err());
    Ok(())
}
