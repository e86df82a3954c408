//! UDP services in each mode of a session, and in the reports.

use std::fs;

use mesh_harness::Result;
use mesh_harness::binary::Process;

use super::container::DOCKER;
use super::host_names::allow_sudo;
use super::support::{DEV, OTHER, Office, ROOT, in_session};

const AGENT: &str = r#"
[agent]
proxies = ["10.99.0.1:7441"]
namespace = "shop"

[[service]]
name = "dns"
address = "10.77.0.1:53"

[[service]]
name = "dns-udp"
address = "10.77.0.1:53"
protocol = "udp"
aliases = ["dns"]

[[service]]
name = "statsd"
address = "127.0.0.1:8125"
protocol = "udp"
aliases = ["metrics.internal"]

[[workload]]
name = "web"
who = ["user:alice"]
env = { STATSD = "localhost:8125" }
"#;

pub(super) const DIG: &str = "dig +short +tries=1 +time=5 pg.test";

/// Sends its arguments as `HOST PACKET`, and exits.
pub(super) const SEND: &str = "python3 /shared/statsd.py send";

/// Starts dnsmasq at 10.77.0.1, and a statsd server that prints its packets.
pub(super) fn servers(office: &Office) -> Result<[Process; 2]> {
    fs::write(
        office.shared.dir().join("statsd.py"),
        include_str!("statsd.py"),
    )?;
    let remote = &office.remote;
    remote.sh(
        ROOT,
        "chmod a+r /shared/statsd.py; ip address add 10.77.0.1 dev lo",
    )?;
    // The laptop has a route to both, and must not get an answer without the agent.
    remote.sh(ROOT, "nft 'add table ip wall; add chain ip wall input { type filter hook input priority 0; }; add rule ip wall input iif lan ip daddr 10.77.0.1 drop'")?;
    let dnsmasq = "dnsmasq -d -C/dev/null -R -h -z -a10.77.0.1 --host-record=pg.test,192.0.2.7";
    Ok([
        remote.start(ROOT, dnsmasq, "started")?,
        remote.start(ROOT, "python3 -u /shared/statsd.py serve", "listening")?,
    ])
}

#[test]
fn udp_services_work_in_a_namespace() -> Result {
    let office = Office::with(AGENT, "")?;
    let [_dns, mut statsd] = servers(&office)?;
    for host in ["statsd", "statsd.shop.svc", "metrics.internal", "localhost"] {
        let only_command = format!("mesh session exec a1/web -- {SEND} {host} {host}:1");
        office.laptop.sh(DEV, &only_command)?;
        statsd.wait_for_log(&format!("8125 {host}:1"))?;
    }
    let queries = format!(
        "for server in dns dns-udp 10.77.0.1; do {DIG} @$server; done; {DIG} +tcp @dns; getent hosts dns | wc -l"
    );
    assert_eq!(office.exec(&queries)?, "192.0.2.7\n".repeat(4) + "1");
    assert_eq!(office.exec("curl -s statsd:8125 || echo $?")?, "7");
    office.laptop.exits(
        DEV,
        "mesh session exec a1/web --intercept statsd=9000 --all -- true",
        125,
        "statsd is a UDP service, and only TCP can be intercepted",
    )
}

#[test]
fn a_udp_client_follows_reloads_without_a_new_socket() -> Result {
    let mut office = Office::with(AGENT, "")?;
    let [_dns, mut statsd] = servers(&office)?;
    let repeat = "mesh session exec a1/web -- python3 /shared/statsd.py repeat statsd again";
    let mut client = office.laptop.start(DEV, repeat, "statsd")?;
    statsd.wait_for_log("8125 again")?;
    office.reconfigure("127.0.0.1:8125\"", "127.0.0.1:8126\"\nport = 8125")?;
    statsd.wait_for_log("8126 again")?;
    office.reconfigure("port = 8125", "port = 9125")?;
    client.wait_for_logs("updated ", 2)?;
    office.reconfigure("8126\"\nport = 9125", "8127\"\nport = 8125")?;
    statsd.wait_for_log("8127 again")
}

#[test]
fn udp_services_serve_only_the_developer_without_a_namespace() -> Result {
    for (user, start, mode) in [
        (DEV, "sudo -E mesh session start a1/web --names", "host"),
        (DOCKER, "mesh session start a1/web", "container"),
    ] {
        let office = Office::with(AGENT, "")?;
        let (laptop, [_dns, mut statsd]) = (&office.laptop, servers(&office)?);
        allow_sudo(laptop)?;
        laptop.sh(ROOT, "rm /dev/net/tun /usr/bin/pasta; cp /etc/hosts /run/hosts; mount --bind /run/hosts /etc/hosts")?;
        if user == DOCKER {
            laptop.sh(user, &in_session(&format!("{SEND} statsd only")))?;
            statsd.wait_for_log("8125 only")?;
        }
        let _session = laptop.start(user, start, &format!("isolation: {mode}"))?;
        let queries = format!("{DIG} @dns; {DIG} @dns-udp; {DIG} +tcp @dns");
        assert_eq!(
            laptop.sh(user, &queries)?,
            ["192.0.2.7"; 3].join("\n"),
            "{mode}"
        );
        let of_other = format!("{DIG} +time=1 @dns >/dev/null 2>&1 || echo rejected");
        assert_eq!(laptop.sh(OTHER, &of_other)?, "rejected", "{mode}");
        laptop.sh(user, &format!("{SEND} metrics.internal own"))?;
        statsd.wait_for_log("8125 own")?;
    }
    Ok(())
}

#[test]
fn reports_show_udp_and_send_no_packet() -> Result {
    let grant = "[[grant]]\nwho = ['user:alice']\nmay = ['read']\n\
        [[grant]]\nwho = ['user:alice']\nmay = ['dial']\ntargets = ['udp:service:*', 'udp:10.0.0.0/8:53', '127.0.0.1:8125']\n";
    let office = Office::with(AGENT, grant)?;
    let [_dns, mut statsd] = servers(&office)?;
    for (arguments, code, expected) in [
        (
            "explain a1 udp:service:statsd",
            0,
            "path is open: udp:service:statsd of a1",
        ),
        (
            "explain service:statsd",
            0,
            "udp:service:statsd is allowed; no packet was sent",
        ),
        (
            "explain a1 udp:10.77.0.2:53",
            1,
            "does not allow udp:10.77.0.2:53",
        ),
        ("explain a1 udp:service:dns", 1, "has the protocol tcp"),
        (
            "explain a1/udp:10.0.0.7:53",
            0,
            "may dial udp:10.0.0.7:53 of a1",
        ),
        ("explain a1/10.0.0.7:53", 1, "not allowed: 10.0.0.7:53"),
        (
            "explain a1/udp:127.0.0.1:8125",
            1,
            "not allowed: udp:127.0.0.1:8125",
        ),
        ("agents", 0, "statsd/udp"),
        ("services statsd", 0, " udp "),
    ] {
        office
            .laptop
            .exits(DEV, &format!("mesh {arguments} >&2"), code, expected)?;
    }
    let doctor = office
        .remote
        .sh(ROOT, "mesh doctor --config /shared/a1.toml || true")?;
    assert!(
        doctor.contains("statsd at udp:127.0.0.1:8125 is not tested"),
        "{doctor}"
    );
    office.remote.sh(ROOT, &format!("{SEND} localhost last"))?;
    statsd.wait_for_log("8125 last")?;
    assert_eq!(statsd.log().matches("8125 ").count(), 1);
    Ok(())
}

#[test]
fn settings_for_tcp_are_errors_at_a_udp_service() -> Result {
    let office = Office::with(AGENT, "")?;
    for (line, added, message) in [
        (
            "metrics.internal",
            "listen = \"127.0.0.1:81\"",
            "works only with TCP",
        ),
        ("metrics.internal", "check = \"tcp\"", "works only with TCP"),
        (
            "STATSD",
            "intercept = [\"statsd\"]",
            "only TCP can be intercepted",
        ),
    ] {
        let script = format!(
            "cd /shared; sed '/{line}/a {added}' a1.toml >bad.toml; mesh config check --config bad.toml >&2 || exit 9"
        );
        office.remote.exits(ROOT, &script, 9, message)?;
    }
    Ok(())
}
