//! The files of real nodes and users, after they have renewed with a clock that was ahead.

use std::fs;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::binary::Process;
use mesh_harness::probe::until;
use mesh_harness::wall_clock::MovableClock;
use mesh_harness::{Result, programs};

use super::{DAY, RENEWED, Renewals, now};

const CONNECTED: &str = "connected to a proxy";
const RETURNED: &str = "a former one is in use";

fn restart(cluster: &Renewals, process: &mut Process, line: &str) -> Result {
    process.signal("KILL")?;
    process.wait()?;
    *process = cluster.start(line, RETURNED)?;
    Ok(())
}

#[tokio::test]
async fn each_kind_of_file_keeps_a_certificate_for_the_corrected_clock() -> Result {
    const SIGNER: &str = "certs serve --dir . --days 90 --join signer.join";
    let clock = MovableClock::new()?;
    let cluster = Renewals::new()?;
    let dir = cluster.fleet.dir();
    let mut proxy = cluster.proxy()?;
    cluster.bundle(Kind::Agent, "signer", 89 * DAY)?;
    let signer = cluster.start(SIGNER, CONNECTED)?;
    cluster.issue(Kind::Agent, "a1", 89 * DAY)?.save(dir)?;
    cluster.fleet.agent("a1", &[cluster.quic]).write()?;
    cluster.bundle(Kind::Agent, "a2", 89 * DAY)?;
    let content = data_encoding::BASE64.encode(&fs::read(cluster.path("a2.join"))?);
    let with_state = format!("--set join='{content}' --state-dir state");
    let mut agents = vec![(SIGNER, signer)];
    for line in ["--config a1.toml", &with_state] {
        agents.push((line, cluster.start(line, CONNECTED)?));
    }
    cluster.bundle_as("alice.join", "user alice")?;
    cluster.issue(Kind::User, "bob", 89 * DAY)?.save(dir)?;
    let renew_users = || -> Result {
        for file in ["alice.join", "bob.pem"] {
            cluster.must(&format!("certs renew {file} --proxy {}", cluster.quic))?;
        }
        Ok(())
    };

    clock.set_ahead(45 * DAY)?;
    proxy.wait_for_log(RENEWED)?;
    for (_, agent) in &mut agents {
        agent.wait_for_log(RENEWED)?;
    }
    renew_users()?;
    clock.set_ahead(0)?;
    proxy.wait_for_log(RETURNED)?;
    restart(&cluster, &mut proxy, "--config p1.toml --join p1.join")?;
    for (line, agent) in &mut agents {
        restart(&cluster, agent, line)?;
        agent.wait_for_log(CONNECTED)?;
    }
    until("the status has the problems", || {
        cluster.report("status").is_ok_and(|text| {
            text.contains(RETURNED) && text.contains("not valid yet: a1, a2, signer")
        })
    })
    .await?;
    let mut openssl = programs::command("openssl")?;
    openssl.args(["pkey", "-check", "-noout", "-in", "a1.key"]);
    programs::run(openssl.current_dir(dir))?.must()?;

    // A renewal from a former certificate replaces the one in the files.
    renew_users()?;
    for file in ["alice.join", "bob.pem"] {
        ensure!(certs::inspect_file(&cluster.path(file))?[0].not_before <= now());
    }

    // The return evades no denial.
    let serial = cluster.field("a2.join", "serial")?;
    fs::write(cluster.path("denied"), format!("serial {serial}\n"))?;
    restart(
        &cluster,
        &mut proxy,
        "--config p1.toml --join p1.join --set tls.deny=denied",
    )?;
    cluster.start(&with_state, "denied").map(drop)
}
