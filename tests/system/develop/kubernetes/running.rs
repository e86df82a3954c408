//! A session has the settings of the running pod, which the agent watches.

use std::fs;

use mesh_harness::Result;
use mesh_harness::binary::Process;
use serde_json::{Value, json};

use super::super::support::{DEV, Office, ROOT};

#[test]
fn injected_secrets_and_other_containers_need_their_rights() -> Result {
    let (mut office, _server) = start()?;
    let env = |office: &Office, user: &str, options: &str| -> Result<Value> {
        let script = format!(
            "MESH_IDENTITY=/shared/{user}.pem mesh session env a1/web --format json {options}"
        );
        let all: Value = serde_json::from_str(&office.laptop.sh(DEV, &script)?)?;
        Ok(json!([all["ZONE"], all["PASSWORD"]]))
    };
    assert_eq!(env(&office, "alice", "")?, json!(["east", "opensesame"]));
    assert_eq!(env(&office, "bob", "")?, json!(["east", null]));
    let script = "mesh session env a1/web --container proxy";
    office
        .laptop
        .exits(DEV, script, 1, "needs workload.other_containers")?;
    office.reconfigure("secrets_for", "other_containers = ['proxy']\nsecrets_for")?;
    assert_eq!(
        env(&office, "bob", "--container proxy")?,
        json!(["sidecar", null])
    );
    Ok(())
}

#[test]
fn watches_resume_without_a_list() -> Result {
    let (office, _server) = start()?;
    let has = |zone: &str| {
        office.laptop.sh(
            DEV,
            &format!("eventually 'mesh session env a1/web | grep {zone}'"),
        )
    };
    let _session = office.session(DEV)?;
    has("east")?;
    let event = json!({"type": "MODIFIED", "object": pod("west")});
    let script = "cd /shared; eventually \"grep 'watch pods' requests\"; : >requests
        eventually \"echo >>epoch; grep 'watch pods' requests && grep 'watch services' requests\"";
    office.remote.sh(ROOT, script)?;
    office
        .remote
        .sh(ROOT, &format!("echo '{event}' >>/shared/events"))?;
    has("west")?;
    let requests = office.remote.sh(ROOT, "cat /shared/requests")?;
    assert!(
        !requests.contains("list pods") && !requests.contains("list services"),
        "{requests}"
    );
    Ok(())
}

#[test]
fn a_watch_resumes_after_its_server_has_vanished() -> Result {
    let (mut office, _server) = start()?;
    let script = "mesh session env a1/web | grep east";
    office.laptop.sh(DEV, script)?;
    // Drops the packets of the open connections, and none of later ones.
    let vanish = r#"cd /shared; eventually "grep 'watch pods' requests"; : >requests
        ports=$(ss -Htn state established dport = :6443 | awk '{ sub(/.*:/, "", $3); print $3 }' | paste -sd,)
        nft "add table ip lost; add chain ip lost in { type filter hook input priority 0; }"
        nft "add rule ip lost in tcp sport { $ports } drop; add rule ip lost in tcp dport { $ports } drop""#;
    office.remote.sh(ROOT, vanish)?;
    // The fake server never ends a watch by itself, and the agent's own time limit is minutes away.
    office
        .agent
        .wait_for_log("watching Kubernetes pods again")?;
    office.laptop.sh(DEV, script)?;
    let requests = office.remote.sh(ROOT, "cat /shared/requests")?;
    assert!(!requests.contains("list pods"), "{requests}");
    Ok(())
}

/// The protocol of the API server cannot pass a half-close on, so a silence after one resets the client.
#[test]
fn a_sidecar_answers_after_a_half_close() -> Result {
    let (mut office, _server) = start()?;
    office.reconfigure("secrets_for", "pod_ports = [6432]\nsecrets_for")?;
    allow_port_forwarding(&office)?;
    let client = "import socket
client = socket.create_connection(('127.0.0.1', 6432))
client.sendall(b'ping')
client.shutdown(socket.SHUT_WR)
print(client.recv(9))
try:
    print(client.recv(9))
except ConnectionResetError:
    print('reset')";
    fs::write(office.shared.dir().join("client.py"), client)?;
    let script = "mesh session exec a1/web -- /usr/bin/python3 /shared/client.py";
    assert_eq!(office.laptop.sh(DEV, script)?, "b'ping'\nreset");
    Ok(())
}

#[test]
fn a_new_session_has_the_current_pod_without_the_right_to_watch() -> Result {
    let (mut office, _server) = start()?;
    office
        .remote
        .sh(ROOT, "sed -i s/watch/get/g /shared/role.json")?;
    office
        .laptop
        .sh(DEV, "mesh session env a1/web | grep east")?;
    office.agent.wait_for_log("cannot watch Kubernetes pods")?;
    office
        .remote
        .sh(ROOT, "sed -i s/east/west/ /shared/objects.json")?;
    office
        .laptop
        .sh(DEV, "mesh session env a1/web | grep west")
        .map(drop)
}

#[test]
fn no_level_of_the_log_has_a_token_or_a_body() -> Result {
    let (mut office, _server) = start()?;
    office.reconfigure("[kubernetes]", "[log]\nlevel = 'trace'\n[kubernetes]")?;
    office.reconfigure("secrets_for", "pod_ports = [6432]\nsecrets_for")?;
    let laptop = &office.laptop;

    // A Secret, a refused read, and an object that does not parse.
    laptop.sh(DEV, "mesh session env a1/web | grep opensesame")?;
    laptop.exits(DEV, "mesh session env a1/unreadable", 1, "no variable")?;
    laptop.exits(DEV, "mesh session env a1/malformed", 1, "unexpected JSON")?;

    // A refused upgrade, and the messages of a successful one.
    let client = "import socket
client = socket.create_connection(('127.0.0.1', 6432))
client.sendall(b'opensesame')
print(client.recv(99))";
    fs::write(office.shared.dir().join("client.py"), client)?;
    let script = "mesh session exec a1/web -- /usr/bin/python3 /shared/client.py";
    laptop.exits(DEV, script, 1, "pods/portforward")?;
    allow_port_forwarding(&office)?;
    assert_eq!(laptop.sh(DEV, script)?, "b'opensesame'");

    let event = json!({"type": "ADDED", "object": {"spec": "opensesame"}});
    let script = format!("echo '{event}' >>/shared/events");
    office.remote.sh(ROOT, &script)?;
    office.agent.wait_for_log("keeping the known ones, and retrying namespace=shop error=\"the API server sent unexpected JSON")?;

    let log = office.agent.log();
    assert!(log.contains("TRACE"));
    let in_base64 = "b3BlbnNlc2FtZQ";
    let in_hex = "6f70656e736573616d65";
    for secret in ["opensesame", in_base64, in_hex, "first-token"] {
        assert_eq!(log.lines().find(|line| line.contains(secret)), None);
    }
    Ok(())
}

fn allow_port_forwarding(office: &Office) -> Result {
    let path = office.shared.dir().join("role.json");
    let mut role: Value = serde_json::from_slice(&fs::read(&path)?)?;
    let rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]});
    role["rules"].as_array_mut().unwrap().push(rule);
    Ok(fs::write(path, role.to_string())?)
}

/// A pod of `web`, to which admission has added a sidecar, a variable and a Secret.
fn pod(zone: &str) -> Value {
    let container = |name: &str, zone: &str| json!({"name": name, "env": [{"name": "ZONE", "value": zone}], "envFrom": [{"secretRef": {"name": "web"}}]});
    let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-5d8f", "controller": true});
    json!({
        "metadata": {"name": "web-5d8f-a", "resourceVersion": "0", "ownerReferences": [owner]},
        "spec": {"containers": [container("proxy", "sidecar"), container("web", zone)]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

/// The pod is on the second page of the list.
fn start() -> Result<(Office, Process)> {
    let (office, server) = super::start()?;
    let path = office.shared.dir().join("objects.json");
    let mut objects: Value = serde_json::from_slice(&fs::read(&path)?)?;
    let others = ["a", "b", "c", "d"].map(|name| json!({"metadata": {"name": name}}));
    objects["pods"] = json!({"items": Vec::from_iter(others.into_iter().chain([pod("east")]))});
    fs::write(path, objects.to_string())?;
    Ok((office, server))
}
