//! Sites that publish discovered Services.

use std::fs;

use mesh_harness::Result;
use serde_json::json;

use super::{ROOT, start};

const WILDCARDS: &str = r#"
[admin]
listen = "127.0.0.1:9000"

[[ingress]]
kind = "sites"
listen = "127.0.0.1:8443"

[[site]]
name = "*.apps.localhost"
agent = "a1"
target = "service:{}"

[[site]]
name = "*.wikis.localhost"
agent = "a1"
target = "service:wiki-{}"

[[site]]
name = "*.tls.localhost"
agent = "a1"
target = "service:{}"
scheme = "passthrough"
"#;

#[test]
fn a_wildcard_site_does_not_bypass_another_by_an_alias() -> Result {
    let (office, _server) = start()?;
    let remote = &office.remote;
    // Unlike that of BusyBox, this server keeps connections open.
    let server = "python3 -u -m http.server -p HTTP/1.1 -b 127.0.0.1 -d /srv/users 8002";
    let _target = remote.start(ROOT, server, "Serving HTTP")?;
    let port = |name, port| json!({"protocol": "TCP", "name": name, "port": port});
    for (name, ports) in [
        ("admin", vec![port("http", 8002)]),
        ("admin-2", vec![port("http", 8080)]),
        ("api", vec![port("http", 8002), port("metrics", 8080)]),
        ("secure", vec![port("https", 6443)]),
        ("wiki", vec![port("http", 8080)]),
    ] {
        let spec = json!({"clusterIP": "127.0.0.1", "ports": ports});
        let added = json!({"type": "ADDED", "object": {"metadata": {"name": name}, "spec": spec}});
        remote.sh(ROOT, &format!("echo '{added}' >>/shared/events"))?;
    }
    // The agent stays at p1, so that each dial passes a peer.
    let path = office.shared.dir().join("p2.toml");
    let mut config = fs::read_to_string(&path)? + WILDCARDS;
    fs::write(&path, &config)?;
    let mut proxy = remote.start(ROOT, "mesh --config /shared/p2.toml", "proxy started")?;
    let get = |name: &str| format!("curl -fsS {name}.localhost:8443");
    let handshake =
        "openssl s_client -connect 127.0.0.1:8443 -servername secure-6443.tls.localhost </dev/null";
    remote.sh(
        ROOT,
        &format!("eventually {}; {handshake}", get("wiki.apps")),
    )?;
    // These leave idle connections, which must not outlast the reload.
    for alias in ["admin-8002.apps", "api.apps"] {
        assert_eq!(remote.sh(ROOT, &get(alias))?, "users");
    }

    for (name, service) in [
        ("admin.apps", "admin"),
        ("api-8002.apps", "api-8002"),
        ("secure.tls", "secure"),
        ("admin-old.apps", "admin-8002"),
    ] {
        let site = format!(
            "[[site]]\nname = '{name}.localhost'\nagent = 'a1'\ntarget = 'service:{service}'\n"
        );
        config.push_str(&site);
    }
    fs::write(&path, &config)?;
    proxy.signal("HUP")?;
    proxy.wait_for_log("reloaded the config: changed")?;
    for (name, body) in [
        ("admin.apps", "users"),
        ("admin-old.apps", "users"),
        ("admin-2.apps", "orders"),
        ("wiki-8080.apps", "orders"),
    ] {
        assert_eq!(remote.sh(ROOT, &get(name))?, body, "{name}");
    }
    for alias in ["admin-8002.apps", "api.apps", "8080.wikis"] {
        remote.exits(ROOT, &get(alias), 22, "403")?;
    }
    remote.exits(ROOT, handshake, 1, "")?;
    let explain = "mesh explain --admin http://127.0.0.1:9000 http://api.apps.localhost:8443 >&2";
    remote.exits(ROOT, explain, 1, "`api` is an alias of `api-8002`")?;

    // A site for the plain name of a Service protects all its ports.
    assert_eq!(remote.sh(ROOT, &get("api-8080.apps"))?, "orders");
    config += "[[site]]\nname = 'api.apps.localhost'\nagent = 'a1'\ntarget = 'service:api'\nallow_from = ['10.0.0.0/8']\n";
    proxy.reloads_after(|| Ok(fs::write(&path, &config)?))?;
    remote.exits(ROOT, &get("api-8080.apps"), 22, "404")?;
    assert_eq!(remote.sh(ROOT, &get("admin-2.apps"))?, "orders");
    Ok(())
}
