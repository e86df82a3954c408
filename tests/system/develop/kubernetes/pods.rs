//! Sessions of each kind of Kubernetes workload, with the variables and files of its pod.

use std::fs;

use mesh_harness::Result;
use mesh_harness::binary::Process;
use serde_json::{Value, json};

use super::super::container::DOCKER;
use super::super::support::{DEV, OTHER, Office, ROOT, in_session};
use super::IN_POD;

const TABLES: &str = r#"
[[service]]
name = "logs-http"
address = "127.0.0.1:8001"

[[workload]]
name = "logs.shop"
who = ["user:alice"]
intercept = ["logs-http"]

[[workload]]
name = "*"
who = ["user:*"]
secrets_for = ["user:alice"]
intercept = ["*"]
"#;

const BOB: &str = "MESH_IDENTITY=/shared/bob.pem";

#[test]
fn each_kind_of_workload_has_its_variables() -> Result {
    let (mut office, _server) = start()?;
    let env = |office: &Office, name: &str, variable: &str| -> Result<Value> {
        let script = format!("mesh session env a1/{name} --format json");
        Ok(serde_json::from_str::<Value>(&office.laptop.sh(DEV, &script)?)?[variable].take())
    };
    for (name, variable, expected) in [
        ("db", "POD", "db-1"),
        ("db.shop", "USERS_SERVICE_PORT_ADMIN", "8080"),
        ("logs", "LEVEL", "info"),
        ("migrate", "LEVEL", "info"),
        ("nightly", "LEVEL", "info"),
        ("lone", "POD", "lone"),
        ("first", "LEVEL", "deployment"),
    ] {
        assert_eq!(env(&office, name, variable)?, expected, "{name}");
    }
    for (name, message) in [
        ("twice", "a Job and of a Pod: set workload.kind"),
        (
            "none",
            "deployments/none in the namespace shop does not exist",
        ),
        (
            "db.other",
            "if other is a namespace, add it to kubernetes.namespaces",
        ),
    ] {
        let script = format!("mesh session env a1/{name}");
        office.laptop.exits(DEV, &script, 1, message)?;
    }
    office.reconfigure("\"logs.shop\"", "'twice'\nkind = 'Pod'")?;
    assert_eq!(env(&office, "twice", "POD")?, "twice");

    let script = "mesh session env a1/pair";
    office
        .laptop
        .exits(DEV, script, 0, "has sidecar of sidecar, main")?;
    office.reconfigure("'twice'\nkind = 'Pod'", "'pair'\ncontainer = 'main'")?;
    assert_eq!(env(&office, "pair", "LEVEL")?, "main");
    office.reconfigure("'main'", "'mian'")?;
    office
        .laptop
        .exits(DEV, script, 1, "pair has no container mian")
}

#[test]
fn star_does_not_bypass_the_table_of_a_workload() -> Result {
    let (office, _server) = start()?;
    for (name, message) in [
        ("logs", "offers no workload"),
        ("logs.shop", "offers no workload"),
        ("db-1", "belongs to the StatefulSet db"),
        ("db-1", "or name db-1 in a [[workload]]"),
        ("canary", "belongs to any object named canary"),
    ] {
        let script = format!("{BOB} mesh session env a1/{name}");
        office.laptop.exits(DEV, &script, 1, message)?;
    }
    for service in ["web", "logs-http"] {
        let script =
            format!("{BOB} mesh session exec a1/db --intercept {service}=9000 --all -- true");
        let message = format!("does not permit user:bob to intercept {service}");
        office.laptop.exits(DEV, &script, 125, &message)?;
    }
    Ok(())
}

#[test]
fn tokens_and_the_meshs_own_objects_are_withheld() -> Result {
    let (office, _server) = start()?;
    let script = "test -z \"$TOKEN$IDENTITY\"; test ! -e /etc/token; test ! -e /etc/identity";
    for message in [
        "/etc/token (secrets/token: a service account's token is never delivered)",
        "/etc/identity (secrets/identity has an identity of the mesh",
        "/etc/enrolment (secrets/enrolment has an identity of the mesh",
        "/etc/authority (secrets/authority has an identity of the mesh",
    ] {
        office.laptop.exits(DEV, &in_db(script), 0, message)?;
    }
    let laptop = &office.laptop;
    // The agent marks the secrets, which get the first line for themselves.
    let first = laptop.sh(
        DEV,
        "mesh session env a1/db 2>&1 >/dev/null | grep 'withheld: ' | sed -n 1p",
    )?;
    assert!(
        first.contains("/etc/token") && !first.contains("/srv/data"),
        "{first}"
    );
    laptop.exits(DEV, "mesh session env a1/agent", 1, "is a part of the mesh")?;
    let script = format!("{IN_POD}; echo shop >$account/namespace");
    office.remote.sh(ROOT, &script)?;
    laptop.exits(
        DEV,
        "mesh session env a1/db",
        1,
        "the agent's own namespace",
    )
}

#[test]
fn files_of_a_pod_appear_and_follow_changes() -> Result {
    let (office, _server) = start()?;
    let laptop = &office.laptop;
    for message in [
        "/keys/app/KEY (needs workload.secrets_for",
        "/etc/ssh/ssh_config.d/zz.conf (configures the tools of this machine",
        "/srv/data (a volume of the pod needs kubernetes.tap",
    ] {
        let script = in_db("test -e /etc/app/LEVEL; test -e /usr/src/app/level; test ! -e /keys");
        laptop.exits(DEV, &format!("{BOB} {script}"), 0, message)?;
    }
    let _session = laptop.start(DEV, "mesh session start a1/db", "isolation: ")?;
    let script =
        "stat -L -c %a /etc/app/LEVEL /keys/app/KEY; base64 /etc/app/BIN; cat /keys/app/KEY";
    assert_eq!(
        laptop.sh(DEV, &in_db(script))?,
        "644\n440\n/wA=\nopensesame"
    );
    let script = "sed -i 's/\"info\"/\"debug\"/; s/\"OLD\"/\"NEW\"/' /shared/objects.json";
    office.remote.sh(ROOT, script)?;
    let script = "eventually grep debug /etc/app/LEVEL; eventually test -e /etc/app/NEW; eventually ! touch /etc/app/LEVEL; ls /etc/app";
    assert_eq!(laptop.sh(DEV, &in_db(script))?, "BIN\nLEVEL\nNEW");
    assert_eq!(
        laptop.sh(DEV, &in_db("readlink /etc/app/NEW"))?,
        "..data/NEW"
    );
    assert!(!office.agent.log().contains("opensesame"));
    Ok(())
}

#[test]
fn containers_keep_secrets_private_and_remove_updated_files() -> Result {
    let (office, _server) = start()?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "rm /dev/net/tun /usr/bin/pasta; cp /etc/hosts /run/hosts; mount --bind /run/hosts /etc/hosts")?;
    laptop.sh(ROOT, "mkdir -p /run/project/.git")?;
    let mut session = laptop.start(DOCKER, "mesh session start a1/db", "isolation: container")?;
    session.wait_for_log("/run/project/KEY (is in the Git repository /run/project")?;
    let legacy = "mesh session exec a1/legacy -- true";
    laptop.exits(DOCKER, legacy, 0, "the pod's dnsConfig needs a session")?;
    let script = "stat -c %a /etc/app/LEVEL /keys/app/KEY";
    assert_eq!(laptop.sh(DOCKER, script)?, "644\n400");
    office
        .remote
        .sh(ROOT, "sed -i s/info/debug/ /shared/objects.json")?;
    laptop.sh(DOCKER, "eventually grep debug /etc/app/LEVEL")?;
    let script = "mkdir /scratch/all/sub; touch /scratch/all/sub/file; stat -c %a /scratch/all";
    assert_eq!(laptop.sh(DOCKER, script)?, "700");
    session.signal("TERM")?;
    session.wait()?;
    laptop
        .sh(
            ROOT,
            "test ! -e /etc/app; test ! -e /keys; test ! -e /scratch",
        )
        .map(drop)
}

#[test]
fn other_accounts_of_a_container_cannot_reach_the_api() -> Result {
    let (mut office, _server) = start()?;
    let access = "[[kubernetes.access]]\nwho = ['user:alice']\ngroups = ['devs']\n[[service]]";
    office.reconfigure(
        "[[service]]\nname = \"web\"",
        &format!("{access}\nname = 'web'"),
    )?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "rm /dev/net/tun /usr/bin/pasta; cp /etc/hosts /run/hosts; mount --bind /run/hosts /etc/hosts")?;
    let command = "mesh session start a1/db --kube-api";
    let mut session = laptop.start(DOCKER, command, "isolation: container")?;
    let status = "curl -sk -o /dev/null -w '%{http_code}' https://kubernetes.default/api || :";
    assert_eq!(laptop.sh(DOCKER, status)?, "401");
    assert_eq!(laptop.sh(OTHER, status)?, "000");
    session.wait_for_log("rejected a connection of another user")?;
    let token = "cat /var/run/secrets/kubernetes.io/serviceaccount/token";
    laptop.exits(OTHER, token, 1, "Permission denied")
}

#[test]
fn an_empty_dir_is_private_and_hides_nothing() -> Result {
    let (office, _server) = start()?;
    let script = in_db(
        "test ! -e /scratch/logs/a; touch /scratch/logs/a; test -e /scratch/all/logs/a; test -e /tmp/pod-cache/a; touch /tmp/own; grep -q info /scratch/all/level; test -e /shared/objects.json",
    );
    for message in [
        "/shared (exists on this machine",
        "variables of the image (",
    ] {
        office.laptop.exits(DEV, &script, 0, message)?;
    }
    office
        .laptop
        .sh(
            DEV,
            "test ! -e /scratch; test ! -e /tmp/pod-cache; rm /tmp/own",
        )
        .map(drop)
}

#[test]
fn sessions_share_a_mount_point_and_delete_no_local_file() -> Result {
    let (office, _server) = start()?;
    let laptop = &office.laptop;
    let _first = laptop.start(DEV, "mesh session start a1/db", "isolation: ")?;
    let _second = laptop.start(
        DEV,
        &format!("env {BOB} mesh session start a1/db"),
        "isolation: ",
    )?;
    let as_bob = |script: &str| laptop.sh(DEV, &format!("{BOB} {}", in_db(script)));
    as_bob("touch /tmp/pod-cache/of-bob")?;
    laptop.sh(DEV, &in_db("test ! -e /tmp/pod-cache/of-bob"))?;
    laptop.sh(
        DEV,
        "mesh session close a1/db; test ! -e /tmp/pod-cache/of-bob",
    )?;
    as_bob("test -e /tmp/pod-cache/of-bob")?;
    laptop.sh(DEV, "mesh session close --all; test ! -e /tmp/pod-cache")?;

    let _third = laptop.start(DEV, "mesh session start a1/db", "isolation: ")?;
    let script =
        "echo mine >/tmp/pod-cache/local; mesh session close --all >&2; cat /tmp/pod-cache/local";
    assert_eq!(laptop.sh(DEV, script)?, "mine");
    Ok(())
}

#[test]
fn the_namespace_file_hides_no_socket_of_a_restarted_daemon() -> Result {
    let (office, _server) = start()?;
    let laptop = &office.laptop;
    laptop.sh(ROOT, "echo old >/run/daemon")?;
    let _session = laptop.start(DEV, "mesh session start a1/bare", "isolation: ")?;
    laptop.sh(
        ROOT,
        "rm /run/daemon; echo new | tee /run/daemon /run/later",
    )?;
    let script =
        "cat /var/run/daemon /run/later /var/run/secrets/kubernetes.io/serviceaccount/namespace";
    let script = format!("mesh session exec a1/bare -- {script}");
    assert_eq!(laptop.sh(DEV, &script)?, "new\nnew\nshop");
    let script = "mesh session exec a1/sidecar -- ls /var/run/secrets";
    assert_eq!(laptop.sh(DEV, script)?, "kubernetes.io\nother");
    Ok(())
}

#[test]
fn names_of_a_pod_apply_within_the_allow_list() -> Result {
    let (mut office, _server) = start()?;
    office
        .remote
        .sh(ROOT, "ip address add 10.77.0.1/32 dev lo")?;
    let dnsmasq = "dnsmasq -d -C/dev/null -R -h -z -a127.0.0.1 -a10.77.0.1 --host-record=pg.corp.test,10.77.0.7";
    let dns = office.remote.start(ROOT, dnsmasq, "started")?;
    office.reconfigure("allow = [", "allow = ['*.corp.test:*', ")?;
    let laptop = &office.laptop;
    let in_legacy = |script: &str| in_session(script).replace("a1/web", "a1/legacy");
    let script =
        in_legacy("getent ahostsv4 pg | grep 10.77.0.7; getent hosts ledger.test | grep 10.77.0.1");
    laptop.exits(DEV, &script, 0, "dnsConfig (agent.allow does not cover the search domain other.test or the name server 10.77.0.1:53)")?;
    let script = in_legacy(
        "dig +tcp +short +tries=1 @ledger.test pg.corp.test | grep -x 10.77.0.7 || echo refused",
    );
    assert_eq!(laptop.sh(DEV, &script)?, "refused");
    office.reconfigure("allow = [", "allow = ['10.77.0.1:53', ")?;
    assert_eq!(office.laptop.sh(DEV, &script)?, "10.77.0.7");
    // Without a usable server of the pod, the agent resolves.
    drop(dns);
    office
        .remote
        .sh(ROOT, "echo 10.77.0.8 other.corp.test >>/etc/hosts")?;
    office
        .laptop
        .sh(DEV, &in_legacy("getent ahostsv4 other.corp.test"))?;
    Ok(())
}

fn in_db(script: &str) -> String {
    in_session(script).replace("a1/web", "a1/db")
}

/// Starts an agent that may read all workloads of `shop`, and runs in another namespace.
fn start() -> Result<(Office, Process)> {
    let (mut office, server) = super::start()?;
    let path = |name: &str| office.shared.dir().join(name);
    let mut objects: Value = serde_json::from_slice(&fs::read(path("objects.json"))?)?;
    let added: serde_json::Map<_, _> = serde_saphyr::from_str(include_str!("pods.yaml"))?;
    for (name, object) in added {
        objects[name] = object;
    }
    let script =
        "mesh certs bundle enrol web --dir /shared/authority --proxy p --output /shared/web.join";
    office.remote.sh(ROOT, script)?;
    for (secret, file) in [
        ("secrets/identity", "a1.pem"),
        ("secrets/enrolment", "web.join"),
        ("secrets/authority", "authority/ca.key"),
    ] {
        let script = format!("base64 -w0 /shared/{file}");
        objects[secret]["data"]["file"] = office.remote.sh(ROOT, &script)?.into();
    }
    let resources = "services endpointslices deployments statefulsets daemonsets jobs cronjobs pods configmaps secrets";
    let role = json!({"rules": [{
        "apiGroups": ["", "apps", "batch", "discovery.k8s.io"],
        "resources": Vec::from_iter(resources.split(' ')),
        "verbs": ["get", "list", "watch"],
    }]});
    for (name, content) in [("objects.json", objects), ("role.json", role)] {
        fs::write(path("next"), content.to_string())?;
        fs::rename(path("next"), path(name))?;
    }
    let script = format!("{IN_POD}; echo mesh >$account/namespace");
    office.remote.sh(ROOT, &script)?;
    office.reconfigure("[kubernetes]", &format!("{TABLES}\n[kubernetes]"))?;
    Ok((office, server))
}
