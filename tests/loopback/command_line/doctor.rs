//! `mesh doctor`: problems of a host, and their remedies.

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_cli::checks::{Examination, Finding, Health};
use mesh_harness::Result;
use mesh_harness::binary;
use mesh_harness::command_line::{agent_config, exits, proxy_config};
use mesh_harness::ports::free_port;
use mesh_harness::processes::{CLUSTER, Fleet};
use mesh_harness::services::Service;

/// Runs `mesh doctor` with this config.
pub(super) fn examine(fleet: &Fleet, config: &str, healthy: bool) -> Result<Examination> {
    std::fs::write(fleet.dir().join("examined.toml"), config)?;
    let args = ["doctor", "--json", "--config", "examined.toml"];
    let (stdout, stderr) = exits(fleet.dir(), &args, if healthy { 0 } else { 1 })?;
    let examination: Examination = serde_json::from_str(&stdout).context(stderr)?;
    ensure!(healthy == (examination.errors == 0), "{examination:?}");
    Ok(examination)
}

/// Returns the findings of one check.
pub(super) fn of<'a>(examination: &'a Examination, check: &str) -> Vec<&'a Finding> {
    let findings = examination.findings.iter();
    findings.filter(|finding| finding.check == check).collect()
}

/// Returns the only error.
fn error(examination: &Examination) -> Result<&Finding> {
    ensure!(examination.errors == 1, "{examination:?}");
    let errors = examination.findings.iter();
    let mut errors = errors.filter(|finding| finding.state == Health::Error);
    errors.next().context("an error")
}

/// The examination does not count as an agent or as a refused connection at the proxy.
#[tokio::test]
async fn good_host_has_no_errors() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "5s", ""))?;
    proxy.wait_for_log("proxy started")?;
    let service = Service::echo().await?;
    let more = format!(
        "[[service]]\nname = \"echo\"\naddress = \"{}\"\n[quic]\nmtu_max = 6500\n",
        service.addr
    );

    // On loopback, the largest packets that a config allows arrive. On a stalled machine, the search for the packet
    // size may end early, so it is repeated.
    let largest = |agent: &Examination| of(agent, "packets")[0].found.contains("6500 bytes");
    let mut agent = examine(&fleet, &agent_config(&fleet, &more), true)?;
    for _ in 0..5 {
        if !largest(&agent) {
            agent = examine(&fleet, &agent_config(&fleet, &more), true)?;
        }
    }
    ensure!(largest(&agent), "{agent:?}");
    for (check, text) in [
        ("certificate", "a1"),
        ("renewal", "due at 20"),
        ("proxy", "proxy-1 answers at 127.0.0.1"),
        ("transport", "answers over UDP and WebSocket"),
        ("clock", "proxy-1"),
        ("packets", "carries"),
        ("balancer", "led to proxy-1 each"),
        ("service", "accepts connections"),
    ] {
        let found = of(&agent, check);
        ensure!(
            found.len() == 1 && found[0].state == Health::Ok && found[0].found.contains(text),
            "{check}: {agent:?}"
        );
    }
    for finding in agent
        .findings
        .iter()
        .filter(|it| it.state == Health::Warning)
    {
        ensure!(
            finding.remedy.is_some() || finding.check == "config",
            "{finding:?}"
        );
    }

    let running = examine(&fleet, &proxy_config(&fleet, "0s", "5s", ""), true)?;
    let listen = of(&running, "listen");
    ensure!(listen[0].found.contains("proxy-1 runs here"), "{running:?}");
    // The file limit is that of the running node, not of the `doctor` process.
    ensure!(
        of(&running, "files")[0].found.contains("the running node"),
        "{running:?}"
    );

    proxy.signal("TERM")?;
    proxy.wait()?;
    let log = proxy.log();
    ensure!(
        log.contains("a node has checked its path to this proxy"),
        "{log}"
    );
    for not in [
        "agent connected",
        "did not become",
        "refused a connection",
        "ERROR",
    ] {
        ensure!(!log.contains(not), "{not}: {log}");
    }
    Ok(())
}

/// Each error has a remedy, and the exit code is 1.
#[tokio::test]
async fn problems_are_found() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let agent = agent_config(&fleet, "");
    let closed = examine(&fleet, &agent, false)?;
    let closed = error(&closed)?;
    ensure!(
        closed.check == "proxy"
            && closed.found.contains("nothing listens on UDP port")
            && closed
                .remedy
                .as_ref()
                .is_some_and(|remedy| remedy.to_string().contains("quic.listen")),
        "{closed:?}"
    );

    let quic = fleet.proxies[0].quic.to_string();
    let nowhere = examine(
        &fleet,
        &agent.replace(&quic, "proxy.nowhere.invalid:7443"),
        false,
    )?;
    let nowhere = error(&nowhere)?;
    ensure!(
        nowhere.check == "name" && nowhere.found.contains("proxy.nowhere.invalid:7443"),
        "{nowhere:?}"
    );

    // An agent with the same cluster name but another authority.
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "5s", ""))?;
    proxy.wait_for_log("proxy started")?;
    for args in [
        &["certs", "init", "--cluster", CLUSTER, "--dir", "other"][..],
        &["certs", "issue", "agent", "a1", "--dir", "other"],
    ] {
        binary::must(fleet.dir(), args)?;
    }
    let other = agent
        .replace("\"a1.", "\"other/a1.")
        .replace("\"ca.pem\"", "\"other/ca.pem\"");
    let stranger = examine(&fleet, &other, false)?;
    let stranger = error(&stranger)?;
    ensure!(
        stranger.found.contains("does not trust the proxy")
            && stranger
                .remedy
                .as_ref()
                .is_some_and(|remedy| remedy.to_string().contains("sha256")),
        "{stranger:?}"
    );

    let down = format!(
        "[[service]]\nname = \"web\"\naddress = \"{}\"\n",
        free_port()?
    );
    let down = examine(&fleet, &agent_config(&fleet, &down), false)?;
    let down = error(&down)?;
    ensure!(
        down.check == "service" && down.found.contains("web at "),
        "{down:?}"
    );

    let wrong = examine(&fleet, &agent.replace("a1.key", "proxy-1.key"), false)?;
    let wrong = error(&wrong)?;
    ensure!(
        wrong.check == "config" && wrong.found.contains("tls.key") && wrong.remedy.is_some(),
        "{wrong:?}"
    );

    // Without a config, `doctor` checks only the host, and prints text.
    let (text, _) = exits(fleet.dir(), &["doctor"], 0)?;
    ensure!(
        text.contains("buffers") && text.contains("--config FILE"),
        "{text}"
    );
    Ok(())
}

/// The ports in the config belong to the running node, are free, or are in use by another program. The proxy is one of
/// its own peers, as in a config that all proxies share.
#[tokio::test]
async fn ports_in_use_by_other_programs_are_found() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let admin = free_port()?;
    let more = format!("[admin]\nlisten = \"{admin}\"\n",);
    let config = proxy_config(&fleet, "0s", "5s", &more).replace(
        "[proxy]\n",
        &format!("[proxy]\npeers = [\"{}\"]\n", fleet.proxies[0].quic),
    );
    let stopped = examine(&fleet, &config, true)?;
    let ports = of(&stopped, "port");
    ensure!(
        ports.len() == 4 && ports.iter().all(|port| port.found.ends_with("is free")),
        "{stopped:?}"
    );

    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("proxy started")?;
    let running = examine(&fleet, &config, true)?;
    ensure!(running.warnings == 0, "{running:?}");
    let ports = of(&running, "port");
    let is_own = |port: &&Finding| port.found.starts_with("the running node has TCP");
    ensure!(ports.len() == 4 && ports.iter().all(is_own), "{running:?}");

    // A new ingress in the config uses a port of this test process.
    let other = std::net::TcpListener::bind("127.0.0.1:0")?;
    let address = other.local_addr()?;
    let wanted = format!("{config}[[ingress]]\nkind = \"http\"\nlisten = \"{address}\"\n");
    for is_running in [true, false] {
        if !is_running {
            proxy.signal("KILL")?;
            proxy.wait()?;
        }
        let taken = examine(&fleet, &wanted, false)?;
        let taken = error(&taken)?;
        let process = format!("(process {})", std::process::id());
        ensure!(
            taken.check == "port"
                && taken
                    .found
                    .contains(&format!("has TCP {address} (ingress[1].listen)"))
                && taken.found.contains(&process),
            "{taken:?}"
        );
    }
    Ok(())
}

#[test]
fn an_ipv6_address_needs_listeners_with_ipv6() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let [quic, port] = [free_port()?.port(), free_port()?.port()];
    for (advertise, host, expected) in [
        ("[2001:db8::1]", "0.0.0.0", 2),
        ("[2001:db8::1]", "[::]", 0),
        ("192.0.2.1", "0.0.0.0", 0),
    ] {
        let config = fleet
            .node(Kind::Proxy, &fleet.proxies[0].name)
            .table(
                "quic",
                &format!("listen = '{host}:{quic}'\nadvertise = '{advertise}:{quic}'"),
            )
            .text(&format!(
                "[[ingress]]\nkind = 'tcp'\nlisten = '{host}:{port}'\nopen = true"
            ))
            .text("agent = 'a1'\ntarget = 'service:db'")
            .config();
        let examination = examine(&fleet, &config, true)?;
        let findings = of(&examination, "ipv6");
        assert_eq!(findings.len(), expected, "{examination:?}");
        for (finding, port) in findings.iter().zip([quic, port]) {
            let remedy = finding.remedy.clone().unwrap_or_default().to_string();
            assert_eq!(finding.state, Health::Warning);
            assert!(remedy.contains(&format!("[::]:{port}")), "{finding:?}");
        }
    }
    Ok(())
}
