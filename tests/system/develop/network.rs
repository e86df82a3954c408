//! The workload's real addresses, its DNS and its sidecars in a session.

use std::fs;

use mesh_harness::Result;
use mesh_harness::binary::Process;

use super::support::{DEV, Office, ROOT, in_session};

const AGENT: &str = r#"
[agent]
proxies = ["10.99.0.1:7441"]
allow = ["10.77.0.0/24:7000", "[fd77::1]:7000", "10.77.0.1:7666", "10.99.0.1:7000", "198.51.100.1:7000", "*.corp.test:7000", "10.77.1.1:7000", "127.0.0.1:7001-7003"]

[[service]]
name = "db"
address = "10.77.1.1:7000"

[[service]]
name = "cache"
address = "127.0.0.1:7002"

[[service]]
name = "unused"
address = "127.0.0.1:7003"

[[workload]]
name = "web"
who = ["user:alice"]
sidecar_ports = [7001]
env = { CACHE = "redis://localhost:7002/0", TRACES = "http://127.0.0.1:7004" }
"#;

const GET: &str = "python3 /shared/peers.py get";

const DNSMASQ: &str = "dnsmasq -d -C/dev/null -R -h -z -a127.0.0.53 --local=/#/";

/// The laptop has a route to every remote address, so an answer shows which way a connection took.
fn office() -> Result<(Office, [Process; 3])> {
    let office = Office::with(AGENT, "")?;
    fs::write(
        office.shared.dir().join("peers.py"),
        include_str!("peers.py"),
    )?;
    office.remote.sh(
        ROOT,
        "chmod a+r /shared/peers.py; for ip in 10.77.0.1 10.77.1.1 10.77.1.2 10.77.1.3 198.51.100.1 198.51.100.2; do ip address add $ip dev lo; done",
    )?;
    let serve = "python3 /shared/peers.py serve 7000 7001 7002 7003 7004 7666";
    let remote_names = "--host-record=pg.corp.test,10.77.1.2 --host-record=public.corp.test,198.51.100.2 --host-record=secret.test,10.77.1.3 \
        --srv-host=_pg._tcp.db.corp.test,pg.corp.test,7000 --txt-record=db.corp.test,replicaSet=rs0";
    let local_names =
        "--host-record=www.example.test,198.51.100.1 --host-record=pg.corp.test,10.77.0.1";
    let servers = [
        office.remote.start(ROOT, serve, "listening")?,
        office
            .remote
            .start(ROOT, &format!("{DNSMASQ} {remote_names}"), "started")?,
        office
            .laptop
            .start(ROOT, &format!("{DNSMASQ} {local_names}"), "started")?,
    ];
    Ok((office, servers))
}

#[test]
fn private_addresses_and_allowed_names_lead_to_the_agent() -> Result {
    let (office, _servers) = office()?;
    for (option, address, expected) in [
        ("", "10.77.0.1:7000", "10.77.0.1 from itself"),
        ("", "10.77.1.1:7000", "10.77.1.1 from itself"),
        ("", "pg.corp.test:7000", "10.77.1.2 from itself"),
        ("", "public.corp.test.:7000", "198.51.100.2 from itself"),
        ("", "www.example.test:7000", "198.51.100.1 from 10.99.0.2"),
        ("", "10.77.0.1:7666", "ConnectionResetError"),
        ("", "10.77.1.3:7000", "ConnectionRefusedError"),
        (
            "--remote 198.51.100.0/24",
            "198.51.100.1:7000",
            "198.51.100.1 from itself",
        ),
        (
            "--remote 10.99.0.1",
            "10.99.0.1:7000",
            "10.99.0.1 from itself",
        ),
        (
            "--local 10.77.0.0/16",
            "10.77.0.1:7000",
            "10.77.0.1 from 10.99.0.2",
        ),
        (
            "--local pg.corp.test",
            "pg.corp.test:7000",
            "10.77.0.1 from 10.99.0.2",
        ),
    ] {
        let command = format!("mesh session exec a1/web {option} -- {GET} {address}");
        assert_eq!(office.laptop.sh(DEV, &command)?, expected, "{command}");
    }
    Ok(())
}

#[test]
fn new_names_share_a_connection_to_a_restarted_agent() -> Result {
    const NAMES: usize = 60;
    let (mut office, _servers) = office()?;
    let mut session = office.session(DEV)?;
    office.agent.signal("KILL")?;
    office.agent.wait()?;
    let agent = "mesh --config /shared/a1.toml";
    office.agent = office.remote.start(ROOT, agent, "connected to a proxy")?;
    // The agent logs this when the session has opened a new stream of events.
    office.reconfigure("TRACES", "SPANS")?;
    office.agent.wait_for_log("workload-env")?;

    let look_up = format!(
        "for n in $(seq {NAMES}); do getent ahostsv4 n$n.corp.test. || true; done; {GET} pg.corp.test:7000"
    );
    assert_eq!(office.exec(&look_up)?, "10.77.1.2 from itself");
    session.signal("TERM")?;
    session.wait()?;
    office.agent.wait_for_log("service:workloads")?;
    // The session replaces its connection every 20 s.
    let log = office.agent.log();
    assert!(
        log.matches("service:workloads").count() < NAMES / 2,
        "{log}"
    );
    Ok(())
}

#[test]
fn connect_returns_the_result_of_the_dial() -> Result {
    let (office, [mut peers, _remote_dns, _dns]) = office()?;
    let _session = office.session(DEV)?;
    let check = "for target in db/7000 10.77.0.1/7000 pg.corp.test/7000 public.corp.test/7000 127.0.0.1/7001 ::1/7001; do
        bash -c \": >/dev/tcp/$target && echo open\" 2>&1 | grep -om1 -e open -e refused; done";
    assert_eq!(office.exec(check)?, ["open"; 6].join("\n"));
    peers.signal("KILL")?;
    peers.wait()?;
    assert_eq!(office.exec(check)?, ["refused"; 6].join("\n"));
    Ok(())
}

#[test]
fn connect_waits_for_the_dial_and_an_abandoned_one_is_closed() -> Result {
    let (office, _servers) = office()?;
    let _session = office.session(DEV)?;
    let mut server = office.remote.start(
        ROOT,
        r#"python3 -uc 'import select, signal, socket
server = socket.create_server(("127.0.0.1", 7005))
print("listening")
select.select([server.accept()[0]], [], [])
print("client left")
signal.pause()'"#,
        "listening",
    )?;
    office.remote.sh(
        ROOT,
        "nft 'add table ip slow; add chain ip slow out { type nat hook output priority -100; }; add rule ip slow out tcp dport 7000 redirect to :7005
        add chain ip slow late { type filter hook input priority 0; }; add rule ip slow late tcp dport 7005 drop'",
    )?;
    let impatient = "timeout 1.5 bash -c ': >/dev/tcp/10.77.0.1/7000' || echo $?";
    assert_eq!(office.exec(impatient)?, "124");
    office.remote.sh(ROOT, "nft flush chain ip slow late")?;
    server.wait_for_log("client left")?;
    Ok(())
}

#[test]
fn session_warns_and_works_if_the_kernel_cannot_hold_syns() -> Result {
    let (office, _servers) = office()?;
    office.laptop.sh(
        ROOT,
        r#"cd /usr/sbin; mv nft nft.real
        printf '#!/bin/sh\n/bin/sed "s/log group/unknown/" | /usr/sbin/nft.real "$@"\n' >nft; chmod 755 nft"#,
    )?;
    let mut session = office.session(DEV)?;
    session.wait_for_log("connect succeeds even if a remote port is closed")?;
    assert_eq!(
        office.exec(&format!("{GET} 10.77.0.1:7000 10.77.1.3:7000"))?,
        "10.77.0.1 from itself\nConnectionResetError"
    );
    Ok(())
}

#[test]
fn session_shows_its_routes_and_follows_a_vpn() -> Result {
    let (office, _servers) = office()?;
    let mut session = office.session(DEV)?;
    session.wait_for_log(
        "through a1: services, private addresses, localhost:7001, localhost:7002, *.corp.test",
    )?;
    session.wait_for_log("from this host: public addresses, other names, 10.99.0.0/24")?;
    office.exec(&format!(
        "{GET} 10.77.1.3:7000 10.77.1.3:7000 10.77.0.1:7666"
    ))?;
    session.wait_for_log("a connection to 10.77.0.1:7666 was cut")?;
    let log = session.log();
    assert_eq!(
        log.matches("to a1/10.77.1.3:7000: not_allowed").count(),
        1,
        "{log}"
    );
    office.laptop.exits(
        DEV,
        "mesh session exec a1/web --local 10.77.0.1 -- true",
        125,
        "runs without --local 10.77.0.1/32",
    )?;
    office
        .laptop
        .sh(ROOT, "ip route add 10.77.0.0/24 via 10.99.0.1")?;
    office.exec(&format!(
        "eventually '{GET} 10.77.0.1:7000 | grep 10.99.0.2'"
    ))?;
    assert_eq!(
        office.exec(&format!("{GET} 10.77.1.1:7000"))?,
        "10.77.1.1 from itself"
    );
    Ok(())
}

#[test]
fn dns_answers_for_services_and_allowed_names_only() -> Result {
    let (office, [_peers, mut remote_dns, _dns]) = office()?;
    let queries = r#"const dns = require("dns").promises;
        (async () => { for (const [name, type] of [["db", "A"], ["pg.corp.test.", "A"], ["_pg._tcp.db.corp.test", "SRV"], ["db.corp.test", "TXT"],
            ["none.corp.test", "A"], ["secret.test", "A"], ["www.example.test", "A"]])
            console.log(await dns.resolve(name, type).then((all) => all.map((one) => one.name ?? one).join(), (error) => error.code)) })()"#;
    assert_eq!(
        office.exec(&format!("nodejs -e '{queries}'"))?,
        "127.1.31.2\n10.77.1.2\npg.corp.test\nreplicaSet=rs0\nENOTFOUND\nENOTFOUND\n198.51.100.1"
    );
    let over_tcp =
        "RES_OPTIONS=use-vc getent ahostsv4 pg.corp.test www.example.test | cut -d' ' -f1 | uniq";
    assert_eq!(office.exec(over_tcp)?, "10.77.1.2\n198.51.100.1");
    office
        .remote
        .sh(ROOT, "echo search test other.example >>/etc/resolv.conf")?;
    let short = format!("grep search /etc/resolv.conf; {GET} pg.corp:7000");
    assert_eq!(office.exec(&short)?, "search test\n10.77.1.2 from itself");
    remote_dns.signal("KILL")?;
    remote_dns.wait()?;
    let failing =
        r#"nodejs -e 'require("dns").resolve("pg.corp.test", (error) => console.log(error.code))'"#;
    assert_eq!(office.exec(failing)?, "ESERVFAIL");
    Ok(())
}

#[test]
fn sidecars_replace_ports_of_localhost() -> Result {
    let (office, _servers) = office()?;
    let _own = office.laptop.start(
        DEV,
        "python3 -uc 'import socket, selectors
ready = selectors.DefaultSelector()
for port in range(7001, 7005): ready.register(socket.create_server((\"127.0.0.1\", port)), 1)
print(\"listening\")
while True:
    for key, _ in ready.select():
        with key.fileobj.accept()[0] as client: client.send(b\"laptop\")'",
        "listening",
    )?;
    let get =
        format!("{GET} localhost:7001 [::1]:7001 localhost:7002 localhost:7003 localhost:7004");
    assert_eq!(
        office.exec(&get)?,
        format!("{}laptop\nlaptop", "127.0.0.1 from itself\n".repeat(3))
    );
    office.laptop.exits(
        DEV,
        &in_session("true"),
        0,
        "localhost:7004 in TRACES is this host",
    )?;
    let local = format!("mesh session exec a1/web --local localhost:7001 -- {GET} localhost:7001");
    assert_eq!(office.laptop.sh(DEV, &local)?, "laptop");
    Ok(())
}

#[test]
fn names_work_in_any_family_of_the_laptop() -> Result {
    let (office, _servers) = office()?;
    let (laptop, by_name) = (
        &office.laptop,
        format!("{GET} pg.corp.test:7000 localhost:7001"),
    );
    let expected = "10.77.1.2 from itself\n127.0.0.1 from itself";
    laptop.sh(ROOT, "sysctl -q net.ipv6.conf.all.disable_ipv6=1")?;
    assert_eq!(office.exec(&by_name)?, expected);
    office.remote.sh(
        ROOT,
        "ip address add fd77::1 dev lo; ip address add fd99::1/64 dev lan nodad",
    )?;
    laptop.sh(ROOT, "sysctl -q net.ipv6.conf.all.disable_ipv6=0; ip address add fd99::2/64 dev lan nodad; ip -6 route add default via fd99::1")?;
    assert_eq!(
        office.exec(&format!("{GET} [fd77::1]:7000"))?,
        "fd77::1 from itself"
    );
    laptop.sh(ROOT, "ip -4 route delete default")?;
    assert_eq!(office.exec(&by_name)?, expected);
    Ok(())
}
