//! The aliases of discovered Services in audits, and after reloads. The agent is connected only to p1.

use std::fs;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::access::EVERYONE;
use mesh_harness::processes::Fleet;
use serde_json::json;

use super::{Office, ROOT, start};

const GRANTS: &str = r#"
[[grant]]
who = ["user:alice"]
may = ["admin", "read", "dial"]

[[grant]]
who = ["user:bob"]
may = ["dial"]
agents = ["a*"]
targets = ["service:db-5432"]

[[grant]]
who = ["user:carol"]
may = ["dial"]
agents = ["b*"]
targets = ["service:db-*"]

[[grant]]
who = ["user:dave"]
may = ["dial"]
targets = ["service:db-*"]
"#;

/// Begins each response at once, and completes it when the file `finish` exists.
const SLOW_SERVER: &str = r#"
import http.server, os, time

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 12\r\n\r\nbegun\n")
        while not os.path.exists("/shared/finish"):
            time.sleep(0.1)
        self.wfile.write(b"ended\n")

server = http.server.ThreadingHTTPServer(("127.0.0.1", 8002), Handler)
print("listening")
server.serve_forever()
"#;

/// Adds or replaces a Service.
fn set_service(office: &Office, name: &str, ports: &[u16]) -> Result {
    let ports: Vec<_> = ports
        .iter()
        .map(|port| json!({"protocol": "TCP", "name": format!("http-{port}"), "port": port}))
        .collect();
    set_ports(office, name, &ports.into())
}

fn set_ports(office: &Office, name: &str, ports: &serde_json::Value) -> Result {
    let spec = json!({"clusterIP": "127.0.0.1", "ports": ports});
    let event = json!({"type": "ADDED", "object": {"metadata": {"name": name}, "spec": spec}});
    let script = format!("echo '{event}' >>/shared/events");
    office.remote.sh(ROOT, &script).map(drop)
}

fn append(shared: &Fleet, file: &str, text: &str) -> Result {
    let mut config = fs::read_to_string(shared.dir().join(file))?;
    if text == GRANTS {
        config = config.replace(EVERYONE, "");
    }
    shared.write(file, &(config + text))
}

#[test]
fn explain_and_access_name_the_alias_that_a_grant_covers() -> Result {
    let (office, _server) = start()?;
    set_service(&office, "db-test", &[5433])?;
    set_service(&office, "db", &[5432])?;
    let shared = &office.shared;
    office
        .proxy
        .reloads_after(|| append(shared, "p1.toml", GRANTS))?;
    append(shared, "p2.toml", GRANTS)?;
    let remote = &office.remote;
    let _peer = remote.start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;

    let warning = "user:bob can reach service:db of a1 under its alias, service:db-5432";
    let note = "note: service:db-5432 covers service:db of a1 by its alias, service:db-5432";
    for proxy in ["--proxy 10.99.0.1:7441", "--proxy 10.99.0.1:7442"] {
        let access = format!("mesh access {proxy}");
        remote.sh(ROOT, &format!("eventually '{access} | grep db-5432'"))?;
        let notes = remote.sh(ROOT, &format!("{access} | grep alias"))?;
        assert_eq!(notes, note);
        for what in ["a1/service:db", "a1 service:db"] {
            let explain = format!("mesh explain {what} --as user:bob {proxy} >&2");
            remote.exits(ROOT, &explain, 1, warning)?;
        }
    }
    let allowed = remote.sh(ROOT, "mesh explain a1/service:db-5432")?;
    ensure!(allowed.contains("its main name, service:db"), "{allowed}");
    // Her grant is for other agents.
    for command in ["access user:carol", "explain a1/service:db --as user:carol"] {
        let output = remote.sh(ROOT, &format!("mesh {command} || true"))?;
        ensure!(
            output.contains("user:carol") && !output.contains("alias"),
            "{output}"
        );
    }
    Ok(())
}

#[test]
fn a_pattern_covers_an_alias_only_with_its_main_name() -> Result {
    let (office, _server) = start()?;
    for name in ["db", "db-2", "db-test"] {
        set_service(&office, name, &[8080])?;
    }
    // Its plain name is an alias, and looks like that of a port.
    let ports = json!([{"protocol": "TCP", "name": "http", "port": 8080}, {"protocol": "TCP", "name": "metrics", "port": 9090}]);
    set_ports(&office, "db-1", &ports)?;
    let config = "[[ingress]]\nkind = 'http'\nlisten = '127.0.0.1:8442'\n\
        [[grant]]\nwho = ['ingress:*']\nmay = ['dial']\ntargets = ['service:db-*']\n";
    let shared = &office.shared;
    // The agent is at p1, which allows everything and is the only one to know the aliases.
    append(shared, "p2.toml", GRANTS)?;
    append(shared, "p2.toml", config)?;
    let remote = &office.remote;
    let _peer = remote.start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;
    let get = |name: &str| format!("curl -fsS 127.0.0.1:8442/client/a1/http/service:{name}/");
    for name in ["db-test-8080", "db-test", "db-2", "db-1"] {
        remote.sh(ROOT, &format!("eventually {}", get(name)))?;
    }
    remote.exits(ROOT, &get("db-8080"), 22, "403")?;

    office
        .proxy
        .reloads_after(|| append(shared, "p1.toml", GRANTS))?;
    let explain = "mesh explain a1/service:db-8080 --as user:dave --proxy 10.99.0.1:7441 >&2";
    remote.exits(
        ROOT,
        explain,
        1,
        "service:db-8080 is an alias of service:db",
    )
}

#[test]
fn a_reload_ends_requests_to_an_alias_that_a_wildcard_site_now_refuses() -> Result {
    let (mut office, _server) = start()?;
    for name in ["admin", "admin-2", "wiki"] {
        set_service(&office, name, &[8002])?;
    }
    set_service(&office, "admin-api", &[8002, 8080])?;
    let site = |name: &str, service: &str| {
        format!(
            "[[site]]\nname = '{name}.apps.localhost'\nagent = 'a1'\ntarget = 'service:{service}'\n"
        )
    };
    let shared = &office.shared;
    let publish = |file: &str, port: u16| {
        let ingress = format!("[[ingress]]\nkind = 'sites'\nlisten = '127.0.0.1:{port}'\n");
        let wildcard = site("*", "{}");
        append(shared, file, &format!("\n{ingress}{wildcard}"))
    };
    office.proxy.reloads_after(|| publish("p1.toml", 8441))?;
    publish("p2.toml", 8442)?;
    shared.write("slow.py", SLOW_SERVER)?;
    let remote = &office.remote;
    let _target = remote.start(ROOT, "python3 -u /shared/slow.py", "listening")?;
    let mut peer = remote.start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;
    // The server has no HEAD.
    let until_status = |status: u16| {
        let request = "curl -I admin-api-8002.apps.localhost:8442";
        remote.sh(
            ROOT,
            &format!("eventually '{request} | grep \"^HTTP.* {status}\"'"),
        )
    };
    until_status(501)?;
    remote.sh(ROOT, "eventually 'mesh services | grep admin-api-8080'")?;
    let download = |name: &str, port: u16| {
        let curl = format!("curl -fsSN {name}.apps.localhost:{port}");
        remote.start(ROOT, &curl, "begun")
    };
    let mut revoked = vec![download("admin-8002", 8441)?, download("admin-8002", 8442)?];
    let mut kept = vec![download("admin-2", 8441)?, download("wiki-8002", 8442)?];

    let admin = site("admin", "admin");
    office
        .proxy
        .reloads_after(|| append(shared, "p1.toml", &admin))?;
    peer.reloads_after(|| append(shared, "p2.toml", &admin))?;
    office
        .proxy
        .wait_for_log("service:admin-8002 is an alias of service:admin")?;
    peer.wait_for_log("service:admin-8002 may be an alias")?;

    // The agent has checked these names, so a further reload of p2 does not end them.
    kept.push(download("admin-2", 8442)?);
    revoked.push(download("admin-api-8002", 8442)?);
    peer.reloads_after(|| append(shared, "p2.toml", &site("blog", "wiki")))?;

    // With one port, the Service has its plain name, and the other one becomes an alias.
    set_service(&office, "admin-api", &[8002])?;
    until_status(403)?;
    let config = fs::read_to_string(shared.dir().join("a1.toml"))?;
    let config = config.replace("[agent]", "[agent]\nend_revoked = true");
    office
        .agent
        .reloads_after(|| shared.write("a1.toml", &config))?;
    office
        .agent
        .wait_for_log("ended a stream that is no longer allowed")?;

    for curl in &mut revoked {
        ensure!(!curl.wait()?.success(), "{}", curl.log());
    }
    shared.write("finish", "")?;
    for curl in &mut kept {
        ensure!(curl.wait()?.success(), "{}", curl.log());
    }
    Ok(())
}
