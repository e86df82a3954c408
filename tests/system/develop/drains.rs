//! Sessions while the only proxy or the only agent drains.

use std::fs;

use mesh_harness::Result;

use super::staging::{A1, INGRESS, Staging};
use super::support::{DEV, ROOT};

/// The idle connections of the intercept and the workload's events would keep the proxy for its ten minutes.
#[test]
fn the_only_proxy_waits_only_for_the_connections_that_a_session_uses() -> Result {
    let mut staging = Staging::start()?;
    let config = staging.office.shared.dir().join("p1.toml");
    let with_notice = fs::read_to_string(&config)?.replace("notice = '0s'", "notice = '100ms'");
    fs::write(config.with_extension("new"), with_notice)?;
    fs::rename(config.with_extension("new"), config)?;
    staging.office.proxy.wait_for_log("changed: ")?;
    let alice = staging.developer("alice", "a1/web --intercept 3001")?;
    let request = format!("{} {A1}", alice.header()?);

    // Its caller uses `service.listen`, so the proxy sees only the session's connection.
    let mut caller = start_caller(&staging, &alice.flag()?)?;
    staging.office.proxy.signal("TERM")?;
    staging.office.proxy.wait_for_log("draining")?;
    staging.sh("sleep 3")?;
    assert_eq!(
        staging.curl(&format!("{INGRESS}/127.0.0.1:3000/"))?,
        "original"
    );
    assert_eq!(staging.curl(&request)?, "alice");

    staging.sh("touch /shared/stop")?;
    assert!(
        caller.wait()?.success() && caller.log().contains("alice"),
        "{}",
        caller.log()
    );
    assert!(staging.office.proxy.wait()?.success());
    Ok(())
}

#[test]
fn a_leaving_agent_serves_sessions_and_listeners_while_it_waits() -> Result {
    let mut staging = Staging::start()?;
    let _idle = staging.office.session(DEV)?;
    let mut caller = start_caller(&staging, "none")?;
    staging.office.agent.signal("TERM")?;
    staging.office.agent.wait_for_log("leaving")?;
    assert_eq!(staging.curl(A1)?, "original");
    let laptop = &staging.office.laptop;
    laptop.sh(DEV, "mesh session env a1/web --identity /shared/bob.pem")?;

    staging.sh("touch /shared/stop")?;
    assert!(
        caller.wait()?.success() && caller.log().contains("original"),
        "{}",
        caller.log()
    );
    assert!(staging.office.agent.wait()?.success());
    Ok(())
}

/// Starts an upload to `web` that lasts until /shared/stop exists.
fn start_caller(staging: &Staging, flag: &str) -> Result<mesh_harness::binary::Process> {
    let body = "(echo x; until [ -e /shared/stop ]; do sleep 0.05; done)";
    let script =
        format!("sh -c \"{body} | curl -vfsS -T - -H 'X-Mesh-Session: {flag}' {A1}/upload\"");
    staging.office.remote.start(ROOT, &script, "100 Continue")
}
