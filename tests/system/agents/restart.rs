//! A proxy that is killed and restarted.

use std::time::Duration;

use anyhow::Context as _;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::netns::Namespace;
use mesh_harness::processes::Fleet;

use crate::agents::support::{metrics, until};

/// An idle agent notices the restart by the stateless reset that answers its next keepalive, long before the idle
/// timeout. With a keepalive of 2 s, this takes at most 3 s.
#[test]
fn restarted_proxy_is_noticed_by_an_idle_agent() -> Result {
    let host = Namespace::new("one")?;
    let fleet = Fleet::new(0, 0)?;
    let proxy_config = "[quic]\nlisten = \"127.0.0.1:7443\"\nkeepalive = \"2s\"\nidle_timeout = \"600s\"\n\
                        [proxy]\nstate_dir = \"state\"\n";
    let mut proxy = fleet
        .node(Kind::Proxy, "proxy-1")
        .text(proxy_config)
        .on(&host)
        .start()?;
    let config = "[quic]\nkeepalive = \"2s\"\nidle_timeout = \"600s\"\n[agent]\nproxies = [\"127.0.0.1:7443\"]\n\
         [metrics]\nlisten = \"127.0.0.1:7481\"\n";
    let mut agent = fleet
        .node(Kind::Agent, "a1")
        .text(config)
        .on(&host)
        .start()?;
    agent.wait_for_log("connected to a proxy")?;
    for round in 1..=3 {
        // The agent is idle, and its last packets are acknowledged.
        std::thread::sleep(Duration::from_millis(2500));
        proxy.signal("KILL")?;
        proxy.wait()?;
        proxy = fleet
            .node(Kind::Proxy, "proxy-1")
            .text(proxy_config)
            .on(&host)
            .start()?;
        let took = until("the agent is connected again", || {
            let metrics = metrics(&host, "127.0.0.1:7481")?;
            Ok(metrics.get("mesh_agent_connects_total{result=\"ok\"}")? == f64::from(1 + round))
        })?;
        eprintln!("connected again {took:?} after the restart");
        // After a slow restart, the agent can replace the silent connection before its reset arrives.
        until("the former connection is reset", || {
            let resets = metrics(&host, "127.0.0.1:7481")?
                .get("mesh_agent_disconnects_total{reason=\"reset\"}")?;
            Ok(resets == f64::from(round))
        })
        .with_context(|| agent.log())?;
    }
    Ok(())
}
