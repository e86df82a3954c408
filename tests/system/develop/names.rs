//! Names, ports and the network of a session.

use std::fs;

use anyhow::Context as _;
use mesh_harness::Result;

use super::support::{DEV, Host, Office, ROOT, in_session};

#[test]
fn command_reaches_services_by_name() -> Result {
    let office = Office::start()?;
    let postgres = "setpriv --reuid=postgres --regid=postgres --clear-groups";
    let bin = office
        .remote
        .sh(ROOT, "ls -d /usr/lib/postgresql/*/bin | tail -1")?;
    office.remote.sh(
        postgres,
        &format!("{bin}/initdb --no-sync -A trust /tmp/db"),
    )?;
    let mut database = office.remote.start(
        postgres,
        &format!("{bin}/postgres -D /tmp/db -k /tmp"),
        "ready to accept",
    )?;
    let session = office.session(DEV)?;
    let application = r#"echo '{"scripts": {"start": "node app.js"}}' >package.json; cat >app.js <<'END'
const row = require("child_process").execSync(`psql -h db -U postgres -Atc "select upper('$REGION')"`);
fetch("http://users/").then((response) => response.text()).then((text) => console.log(row + text));
END"#;
    office.laptop.sh(DEV, application)?;
    assert!(
        session.log().contains("/etc/hosts already has: printer"),
        "{}",
        session.log()
    );
    for (script, expected) in [
        ("npm start --silent --no-update-notifier", "NORTH\nusers"),
        (
            "id -u; grep -E '^Cap(Eff|Prm|Amb)' /proc/self/status | cut -f2 | uniq; pwd",
            "2001\n0000000000000000\n/home/dev",
        ),
        (
            "getent hosts db orders printer | cut -d' ' -f1",
            "127.1.31.1\n127.1.31.2\n10.99.0.9",
        ),
        (
            "curl -sS http://users/ users.shop users.shop.svc users.shop.svc.cluster.local www.internal | grep -c users",
            "5",
        ),
        ("psql -h db.shop -U postgres -Atc 'select 6 * 7'", "42"),
        (
            "ldd /bin/busybox >/dev/null || busybox wget -qO- http://orders:8080/",
            "orders",
        ),
        (
            "chromium --headless --disable-gpu --no-first-run --disable-background-networking --disable-component-update --dump-dom http://users.shop/ | grep -o '<body>users'",
            "<body>users",
        ),
    ] {
        assert_eq!(office.exec(script)?, expected, "{script}");
    }
    office.laptop.exits(DEV, "getent hosts users", 2, "")?;
    database.signal("INT")?;
    database.wait().map(drop)
}

#[test]
fn large_and_parallel_transfers_arrive_whole() -> Result {
    let office = Office::start()?;
    let sum = office.remote.sh(
        ROOT,
        "head -c 50M /dev/urandom | tee /srv/users/large | sha256sum",
    )?;
    let _sink = office.remote.start(
        ROOT,
        r#"python3 -uc 'import socket, subprocess
listener = socket.create_server(("127.0.0.1", 5432)); print("listening")
client, _ = listener.accept(); subprocess.run("sha256sum", stdin=client, stdout=client)'"#,
        "listening",
    )?;
    let script = "curl -sS users/large | tee large | sha256sum; busybox nc db 5432 <large
        curl -sS --parallel --parallel-max 8 'users/?[1-200]' | grep -c users";
    assert_eq!(office.exec(script)?, format!("{sum}\n{sum}\n200"));
    Ok(())
}

#[test]
fn local_port_does_not_conflict_with_remote_service() -> Result {
    let office = Office::start()?;
    let server = in_session("echo mine >index.html; exec python3 -u -m http.server 8080");
    let _server = office.laptop.start(DEV, &server, "Serving HTTP")?;
    assert_eq!(
        office.exec("curl -sS orders:8080 localhost:8080")?,
        "orders\nmine"
    );
    // The service `users` has another port.
    office
        .laptop
        .exits(DEV, &in_session("curl users:8080"), 7, "")?;
    office
        .laptop
        .sh(DEV, "eventually 'curl 127.0.0.1:8080 | grep mine'")
        .map(drop)
}

#[test]
fn network_and_resolver_of_the_host_stay_usable() -> Result {
    let office = Office::start()?;
    office
        .remote
        .sh(ROOT, "busybox httpd -p 10.99.0.1:81 -h /srv/orders")?;
    office.laptop.sh(
        ROOT,
        "sed -i /options/d /etc/resolv.conf; echo local >index.html; busybox httpd -p 127.0.0.1:5433",
    )?;
    let _resolver = office
        .laptop
        .start(ROOT, "dnsmasq -d --no-resolv --bind-interfaces --listen-address=127.0.0.53 --address=/wiki.test/10.99.0.1", "started")?;
    let _session = office.session(DEV)?;
    let script = "curl -4 -sS wiki.test:81 localhost:5433 users";
    assert_eq!(office.exec(script)?, "orders\nlocal\nusers");
    // Network managers replace these files.
    office
        .laptop
        .sh(ROOT, "sed -i '1i# replaced' /etc/hosts /etc/resolv.conf")?;
    office
        .exec(&format!(
            "eventually grep replaced /etc/resolv.conf; {script} --fail-early"
        ))
        .map(drop)
}

#[test]
fn new_service_resolves_in_running_session() -> Result {
    let mut office = Office::start()?;
    // Without files, /etc is the host's own directory.
    office.reconfigure("\nfiles =", "\n# files =")?;
    let script = r#"echo waiting; eventually getent hosts cart; curl -sS cart:8080
        getent hosts users; getent hosts orders || echo removed
        eventually "grep replaced /etc/hosts && curl users""#;
    let mut shell = office.laptop.start(DEV, &in_session(script), "waiting")?;
    office.reconfigure("\"orders\"", "\"cart\"")?;
    shell.wait_for_log("removed")?;
    office.laptop.sh(ROOT, "sed -i '1i# replaced' /etc/hosts")?;
    assert!(shell.wait()?.success(), "{}", shell.log());
    assert!(
        shell.log().contains("\norders\n") && shell.log().contains("\n127.1.31.3 "),
        "{}",
        shell.log()
    );
    Ok(())
}

#[test]
fn a_thousand_services_get_names() -> Result {
    let mut office = Office::start()?;
    let services: String = (0..1020)
        .map(|number| format!("[[service]]\nname = 'x{number:04}'\naddress = '127.0.0.1:8080'\n"))
        .collect();
    office.reconfigure("[[workload]]\n", &(services + "[[workload]]\n"))?;
    let script = in_session("getent hosts x0250 | cut -d' ' -f1; curl -sS x1019.shop:8080");
    assert_eq!(
        office
            .laptop
            .sh(DEV, &format!("ulimit -Sn 1024; {script}"))?,
        "127.1.32.1\norders"
    );
    Ok(())
}

#[test]
fn replaced_proxies_fail_no_request() -> Result {
    let mut office = Office::start()?;
    let script =
        in_session("until [ -e /shared/stop ]; do curl -fsS orders:8080; sleep 0.02; done");
    let mut requests = office.laptop.start(DEV, &script, "\norders")?;
    for (round, next) in ["p2.toml", "p1.toml --set proxy.peers=10.99.0.1:7442"]
        .into_iter()
        .enumerate()
    {
        let new = office.remote.start(
            ROOT,
            &format!("mesh --config /shared/{next}"),
            "proxy started",
        )?;
        office
            .agent
            .wait_for_logs("connected to a proxy", round + 2)?;
        let mut old = std::mem::replace(&mut office.proxy, new);
        old.signal("TERM")?;
        assert!(old.wait()?.success());
        requests.wait_for_logs("\norders", requests.log().matches("\norders").count() + 3)?;
    }
    fs::write(office.shared.dir().join("stop"), "")?;
    assert!(
        requests.wait()?.success() && !requests.log().contains("cannot update"),
        "{}",
        requests.log()
    );
    Ok(())
}

/// The host has no network but loopback.
#[test]
fn command_of_the_demo_opens_a_shell() -> Result {
    let shared = tempfile::tempdir()?;
    let host = Host::boot("demo", shared.path())?;
    let demo = host.start(DEV, "mesh demo", "Ctrl-C ends it.")?;
    let log = demo.log();
    let command = log
        .lines()
        .find(|line| line.contains("session exec"))
        .context("no command")?;
    let inside = "curl http://web/hello.txt; echo $GREETING";
    assert!(log.contains(inside) && include_str!("../../../docs/start/demo.md").contains(inside));
    let output = host.sh(DEV, &format!("echo '{inside}' | {command}"))?;
    assert_eq!(
        output,
        "Hello from behind the agent.\nHello from the workload."
    );
    Ok(())
}
