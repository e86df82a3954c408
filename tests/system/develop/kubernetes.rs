//! An agent with `[kubernetes]`, and a fake API server that enforces the Role of the example.

mod aliases;
mod names;
mod pods;
mod running;
mod sites;
mod tap;
mod udp;

use std::fs;

use anyhow::Context as _;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use serde_json::{Value, json};

use super::support::{DEV, Office, ROOT};

const ROLE: &str = include_str!("../../../deploy/kubernetes/develop/role.yaml");

const AGENT: &str = r#"
[agent]
proxies = ["10.99.0.1:7441"]
connection_count = 1
rebalance = false
allow = ["127.0.0.1:*", "headless.shop.svc.cluster.local:*"]

[kubernetes]
namespace = "shop"

[[service]]
name = "web"
address = "127.0.0.1:8001"

[[workload]]
name = "web"
who = ["user:*"]
env = { LOG_LEVEL = "info", POD = "laptop" }
secrets_for = ["user:alice"]
"#;

#[test]
fn kubernetes_access_is_read_only() -> Result {
    let (office, _server) = start()?;
    let env = |user: &str| -> Result<Value> {
        let script = format!(
            "MESH_IDENTITY=/shared/{user}.pem mesh session env a1/web --format json 2>messages"
        );
        Ok(serde_json::from_str(&office.laptop.sh(DEV, &script)?)?)
    };
    let mut expected = json!({
        "LOG_LEVEL": "info", "REGION": "north-1", "LITERAL": "$(REGION) $(EMPTY) $x $( $", "EMPTY": "",
        "NAMESPACE": "shop", "APP": "store", "POD": "laptop",
    });
    assert_eq!(env("bob")?, expected);
    let messages = office.laptop.sh(DEV, "cat messages")?;
    for reason in [
        "URL (needs workload.secrets_for",
        "FORBIDDEN (access to secrets/other in the namespace shop is forbidden",
        "MISSING (configmaps/web has no key none)",
        "DB_BINARY (is not a text)",
        "LISTEN (depends on IP)",
    ] {
        assert!(messages.contains(reason), "{reason}: {messages}");
    }
    assert!(
        !messages.contains("OPTIONAL") && !messages.contains("POD"),
        "{messages}"
    );
    expected["DB_PASSWORD"] = "opensesame".into();
    expected["TOKEN"] = "opensesame".into();
    expected["URL"] = "db://web:opensesame@db".into();
    assert_eq!(env("alice")?, expected);
    assert_eq!(
        office.remote.sh(ROOT, "sort -u /shared/requests")?,
        "get configmaps/web\nget deployments/web\nget secrets/other\nget secrets/web\nlist endpointslices\nlist pods\nlist services\nwatch services"
    );
    for (workload, code, message) in [
        (
            "absent",
            0,
            "deployments/absent in the namespace shop does not exist",
        ),
        ("web", 0, "warning: the session has the workload's template"),
        ("partial", 0, "URL (depends on KEY)"),
        ("partial", 0, "secrets/other (access"),
        ("unreadable", 1, "no variable or file of unreadable remains"),
        ("malformed", 1, "unexpected JSON at line 1"),
    ] {
        office.laptop.exits(
            DEV,
            &format!("mesh session env a1/{workload}"),
            code,
            message,
        )?;
    }
    let log = office.agent.log();
    for secret in ["opensesame", "b3BlbnNlc2FtZQ", "first-token"] {
        assert!(!log.contains(secret), "{log}");
    }
    Ok(())
}

#[test]
fn sessions_follow_the_services_of_a_namespace() -> Result {
    let (mut office, server) = start()?;
    let _session = office.session(DEV)?;
    assert_eq!(
        office.exec("curl -sS users:8001 users.shop.svc:8080 headless:8080 web.shop:8001; ! grep -E 'vault|workloads' /etc/hosts")?,
        "users\norders\norders\nusers"
    );
    office.exec("grep users-8001 /etc/hosts; grep users-8080 /etc/hosts")?;
    let spec = json!({"clusterIP": "127.0.0.1", "ports": [{"protocol": "TCP", "port": 8080}]});
    let added = json!({"type": "ADDED", "object": {"metadata": {"name": "new"}, "spec": spec}});
    let deleted = json!({"type": "DELETED", "object": {"metadata": {"name": "users"}}});
    office.remote.sh(
        ROOT,
        &format!("printf '%s\\n' '{deleted}' '{added}' >>/shared/events"),
    )?;
    office.exec(
        "eventually grep new.shop /etc/hosts; eventually curl -f new:8080; ! grep users /etc/hosts",
    )?;

    // After an expired watch the agent lists again, with the token that has replaced the first.
    office.remote.sh(ROOT, r#"cd /shared; echo second >next; mv next token; echo '{"type":"ERROR","object":{"code":410}}' >>events"#)?;
    office.exec("eventually grep users /etc/hosts; ! grep new.shop /etc/hosts")?;

    drop(server);
    office.agent.wait_for_log("cannot reach the API server")?;
    office.reconfigure("allow = [", "allow = ['127.0.0.2:8200', ")?;
    assert_eq!(
        office.exec("eventually grep vault /etc/hosts; curl -sS users:8001")?,
        "users"
    );
    office.reconfigure("[kubernetes]\nnamespace = \"shop\"", "")?;
    office.exec("eventually ! grep users /etc/hosts").map(drop)
}

#[test]
fn variables_follow_changes_and_outlast_an_outage() -> Result {
    let (office, _server) = start()?;
    let has = |text: &str| format!("mesh session env a1/web | grep {text}");
    office.laptop.sh(DEV, &has("north-1"))?;
    office.remote.sh(ROOT, "cd /shared; mv objects.json away")?;
    let warning = "warning: the variables and files are from";
    office.laptop.exits(DEV, &has("north-1"), 0, warning)?;
    office.remote.sh(
        ROOT,
        "cd /shared; sed -i s/north/south/ away; mv away objects.json",
    )?;
    office.laptop.sh(DEV, &has("south-1")).map(drop)
}

#[test]
fn failures_of_the_api_reach_the_developer() -> Result {
    let (office, _server) = start()?;
    for (change, message) in [
        (
            "sed -i s/deployments/none/ role.json",
            "add it to the agent's Role",
        ),
        (
            "rm $account/token; echo old >$account/token",
            "rejects the token",
        ),
        ("cp ca.pem $account/ca.crt", "invalid peer certificate"),
        ("rm $account/token", "set automountServiceAccountToken"),
    ] {
        office.remote.sh(ROOT, &format!("{IN_POD}; {change}"))?;
        office
            .laptop
            .exits(DEV, "mesh session env a1/web", 1, message)?;
    }
    Ok(())
}

const IN_POD: &str = "cd /shared; account=/var/run/secrets/kubernetes.io/serviceaccount";

/// Starts the API server, and replaces the agent with one that has the environment of a pod.
fn start() -> Result<(Office, Process)> {
    let others = ["absent", "partial", "unreadable", "malformed"]
        .map(|name| format!("[[workload]]\nname = '{name}'\nwho = ['user:*']\n"));
    let mut office = Office::with(&(AGENT.to_owned() + &others.concat()), "")?;
    office
        .laptop
        .exits(DEV, "mesh session env a1/web", 1, "run the agent in a pod")?;
    office.agent.signal("TERM")?;
    office.agent.wait()?;

    let manifests = serde_saphyr::from_multiple::<Value>(ROLE)?;
    let role = manifests
        .iter()
        .find(|object| object["kind"] == "Role")
        .context("no Role")?;
    let objects: Value = serde_saphyr::from_str(include_str!("kubernetes_objects.yaml"))?;
    let tls = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    for (name, content) in [
        ("api.py", include_str!("kubernetes_api.py")),
        ("kubelet.py", include_str!("kubelet.py")),
        ("role.json", &role.to_string()),
        ("objects.json", &objects.to_string()),
        ("server.crt", &tls.cert.pem()),
        ("server.key", &tls.signing_key.serialize_pem()),
        ("token", "first-token"),
        ("events", ""),
        ("epoch", ""),
    ] {
        fs::write(office.shared.dir().join(name), content)?;
    }
    let remote = &office.remote;
    remote.sh(ROOT, &format!(
            r"{IN_POD}; mkdir -p $account; cp server.crt $account/ca.crt; ln -s /shared/token $account
            printf '\n127.0.0.1 headless.shop.svc.cluster.local\n' >>/etc/hosts"))?;
    let server = remote.start(ROOT, "env -C /shared /usr/bin/python3 api.py", "listening")?;
    office.agent = remote.start(ROOT, "env KUBERNETES_SERVICE_HOST=127.0.0.1 KUBERNETES_SERVICE_PORT=6443 mesh --config /shared/a1.toml", "connected to a proxy")?;
    remote.sh(ROOT, "eventually grep watch /shared/requests")?;
    Ok((office, server))
}
