//! The names of several namespaces and of pods, and an API server that postpones requests.

use std::fs;

use mesh_harness::Result;
use mesh_harness::binary::Process;
use serde_json::{Value, json};

use super::super::container::DOCKER;
use super::super::support::{DEV, Office, ROOT, in_session};
use super::start;

const RECORDED: &str =
    include_str!("../../../../node/sessions/develop/src/kubernetes/services/names.json");

/// Each host of `data` answers on port 80 with its address, and `db-0` also on a port that no object declares.
const HOSTS: &str = r"
    printf '\n127.0.1.1 db-0.db.data.svc.cluster.local portless.data.svc.cluster.local
        127.0.1.2 db-1.db.data.svc.cluster.local named.data.svc.cluster.local alias.data.svc.cluster.local
        127.0.1.2 web.unlisted.svc.cluster.local\n' >>/etc/hosts
    echo 'search mesh.svc.cluster.local svc.cluster.local' >>/etc/resolv.conf
    for address in 127.0.1.1:80 127.0.1.2:80 127.0.1.1:81; do
        mkdir /srv/$address; echo $address >/srv/$address/index.html; busybox httpd -p $address -h /srv/$address
    done";

const CURL: &str =
    "curl -sS db-0.db db-1.db.data.svc.cluster.local. named portless alias users.shop:8001";

const ANSWERS: &str = "127.0.1.1:80\n127.0.1.2:80\n127.0.1.2:80\n127.0.1.1:80\n127.0.1.2:80\nusers";

/// Adds the namespaces `data`, as the default, and `closed`. `edit` changes the rules of the Role.
fn with_namespaces(edit: impl FnOnce(&mut Vec<Value>)) -> Result<(Office, Process)> {
    let (mut office, server) = start()?;
    let path = |name: &str| office.shared.dir().join(name);
    let read = |name| -> Result<Value> { Ok(serde_json::from_slice(&fs::read(path(name))?)?) };
    let (mut objects, role) = (read("objects.json")?, read("role.json")?);
    for (key, object) in serde_json::from_str::<serde_json::Map<_, _>>(RECORDED)? {
        objects[format!("data/{key}")] = object;
    }
    let mut rules: Vec<Value> = serde_json::from_value(role["rules"].clone())?;
    edit(&mut rules);
    for (name, content) in [
        ("objects.json", objects),
        ("role.json", json!({"rules": rules})),
    ] {
        fs::write(path("next.json"), content.to_string())?;
        fs::rename(path("next.json"), path(name))?;
    }
    office.remote.sh(ROOT, HOSTS)?;
    office.reconfigure("allow = [", "allow = ['*.svc.cluster.local:*', ")?;
    office.reconfigure(
        "namespace = \"shop\"",
        "namespaces = ['data', 'closed', 'shop']",
    )?;
    Ok((office, server))
}

fn with_pods() -> Result<(Office, Process)> {
    with_namespaces(|rules| {
        rules.push(json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]}));
    })
}

#[test]
fn sessions_reach_pods_and_other_namespaces() -> Result {
    let (mut office, _server) = with_pods()?;
    assert_eq!(office.exec(CURL)?, ANSWERS);
    assert_eq!(
        office.exec("curl -sS db-0.db:81 web.unlisted; grep ^search /etc/resolv.conf | tail -n1 | cut -d' ' -f2")?,
        "127.0.1.1:81\n127.0.1.2:80\ndata.svc.cluster.local"
    );
    // The laptop's name server is down. Only "no such name" sends a client to its search domains at once.
    for (name, error) in [
        ("web.unlisted.", "Errno -2"),
        ("none.unlisted.", "Errno -3"),
    ] {
        let script = format!("python3 -c 'import socket; socket.getaddrinfo(\"{name}\", 80)'");
        office.laptop.exits(DEV, &in_session(&script), 1, error)?;
    }
    office
        .agent
        .wait_for_log("services in the namespace closed is forbidden")?;
    office.reconfigure("'data', 'closed'", "'closed', 'data'")?;
    office.laptop.exits(
        DEV,
        "mesh session env a1/web",
        1,
        "namespace closed is forbidden",
    )
}

#[test]
fn containers_reach_pods_and_services_without_ports() -> Result {
    let (office, _server) = with_pods()?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "rm /dev/net/tun /usr/bin/pasta; cp /etc/hosts /run/hosts; mount --bind /run/hosts /etc/hosts")?;
    let _session = laptop.start(DOCKER, "mesh session start a1/web", "isolation: container")?;
    let script = format!("eventually grep portless /etc/hosts; {CURL}");
    assert_eq!(laptop.sh(DOCKER, &script)?, ANSWERS);

    let mut slice = serde_json::from_str::<Value>(RECORDED)?["endpointslices"]["items"][0].take();
    slice["endpoints"][1]["hostname"] = "db-2".into();
    let event = json!({"type": "MODIFIED", "object": slice});
    office
        .remote
        .sh(ROOT, &format!("echo '{event}' >>/shared/events"))?;
    laptop
        .sh(
            DOCKER,
            "eventually grep db-2.db /etc/hosts; ! grep db-1.db /etc/hosts",
        )
        .map(drop)
}

#[test]
fn a_role_without_endpoint_slices_is_reported_once() -> Result {
    let (office, _server) = with_namespaces(|rules| {
        rules.retain(|rule| rule["resources"][0] != "endpointslices");
    })?;
    assert_eq!(
        office.exec("grep -q named.data /etc/hosts; curl -sS db-0.db users.shop:8001")?,
        "127.0.1.1:80\nusers"
    );
    office.remote.sh(
        ROOT,
        "eventually '[ $(grep -c data/endpointslices /shared/requests) -gt 2 ]'",
    )?;
    let remedy = "endpointslices in the namespace data is forbidden: add it to the agent's Role, with the API group";
    let log = office.agent.log();
    assert_eq!(log.matches(remedy).count(), 1, "{log}");
    Ok(())
}

#[test]
fn each_request_obeys_its_own_retry_after() -> Result {
    let (mut office, _server) = start()?;
    let (laptop, remote) = (&office.laptop, &office.remote);
    remote.sh(ROOT, "echo deployments/web 3 >/shared/postponed")?;
    laptop.sh(DEV, "mesh session env a1/web | grep north-1")?;
    remote.sh(
        ROOT,
        "test ! -e /shared/postponed; echo deployments/partial 3600 >/shared/postponed",
    )?;
    let script = "mesh session env a1/partial";
    laptop.exits(DEV, script, 1, "limits the agent's requests")?;
    assert_eq!(
        remote.sh(ROOT, "grep -c deployments/partial /shared/requests")?,
        "1"
    );
    // Other requests do not wait.
    laptop.sh(
        DEV,
        "mesh session env a1/web >out 2>&1; grep north-1 out && ! grep outdated out",
    )?;

    // Each watch that resumes gets this event again.
    let event = json!({"type": "ERROR", "object": {"code": 429}});
    let script = format!(
        r#"cd /shared; : >requests; echo '{event}' >>events
        eventually "test \$(grep -c 'watch services' requests) -ge 2"; ! grep 'list services' requests"#
    );
    remote.sh(ROOT, &script)?;
    remote.sh(ROOT, "sed -i s/429/500/ /shared/events")?;
    office
        .agent
        .wait_for_log("ended the watch with the status 500")
        .map(drop)
}
