use mesh_config::testing::Files;
use mesh_proto::actor::Actor;
use mesh_proto::intercept::InterceptRule;
use serde_json::{Value, json};

use super::coverage::{AtPod, summarize};
use super::pod::{Rights, UNKNOWN_OWNER};
use super::*;
use crate::kubernetes::objects::Pod;

const CONFIG: &str = r#"
[agent]
proxies = ["127.0.0.1:1"]
allow = ["127.0.0.1:1"]
[kubernetes]
namespaces = ["shop", "own"]
tap = true
tap_image = "mesh"
[[workload]]
name = "*"
who = ["user:*"]
intercept = ["*"]
[[workload]]
name = "pay"
who = ["user:alice", "group:pay"]
intercept = ["*"]
intercept_all = true
close_earlier = true
[[workload]]
name = "db"
kind = "StatefulSet"
who = ["user:*"]
intercept = ["db"]
"#;

fn target(namespace: &str, port: Value) -> TapTarget {
    TapTarget {
        name: "web-80".parse().unwrap(),
        other_name: None,
        namespace: namespace.parse().unwrap(),
        service: "web".into(),
        selector: BTreeMap::new(),
        port: serde_json::from_value(port).unwrap(),
        is_http: false,
        uses_unready_pods: false,
    }
}

fn pod(json: Value) -> Pod {
    serde_json::from_value(json).unwrap()
}

#[test]
fn the_table_of_a_pods_own_workload_decides() {
    let config = Files::new().agent(CONFIG);
    let permits = |pod: &Pod, namespace, user: &str, all| {
        let target = target(namespace, 80.into());
        let rights = Rights {
            sessions: &config.sessions,
            target: &target,
            own_namespace: "own",
            owners: &pod
                .owner()
                .map(|it| (it.clone(), None))
                .into_iter()
                .collect(),
        };
        let user = Actor::from_list(&format!("user:{user}")).unwrap();
        let mut rule = InterceptRule::new(
            target.name.clone(),
            format!("{}-00000000", user.principal.name())
                .parse()
                .unwrap(),
        );
        rule.all = all;
        pod.permits(&rights, &user, &rule).err().unwrap_or_default()
    };
    let owned = |kind, name| {
        pod(
            json!({"metadata": {"name": "p", "ownerReferences": [{"controller": true, "kind": kind, "name": name}]}}),
        )
    };
    for (kind, owner, namespace, user, all, expected) in [
        ("ReplicaSet", "web-5d8f", "shop", "bob", false, ""),
        (
            "ReplicaSet",
            "web-5d8f",
            "shop",
            "bob",
            true,
            "user:bob needs workload.intercept_all for the Deployment web",
        ),
        (
            "ReplicaSet",
            "web-5d8f",
            "own",
            "bob",
            false,
            "no table covers the Deployment web: name it and its kind in a [[workload]]",
        ),
        ("ReplicaSet", "pay-5d8f", "shop", "alice", true, ""),
        ("ReplicaSet", "pay-5d8f", "shop", "bob,group:pay", true, ""),
        (
            "ReplicaSet",
            "pay-5d8f",
            "shop",
            "bob",
            false,
            "user:bob needs workload.who for the Deployment pay",
        ),
        (
            "Job",
            "pay-29384756",
            "shop",
            "bob",
            false,
            "user:bob needs workload.who for the CronJob pay",
        ),
        (
            "StatefulSet",
            "db",
            "shop",
            "bob",
            false,
            "user:bob needs workload.intercept for the StatefulSet db",
        ),
        (
            "DaemonSet",
            "db",
            "shop",
            "bob",
            false,
            "no table covers the DaemonSet db: name it and its kind in a [[workload]]",
        ),
        ("Cluster", "pay", "shop", "bob", false, ""),
    ] {
        assert_eq!(
            permits(&owned(kind, owner), namespace, user, all),
            expected,
            "{owner}"
        );
    }
    for (service, namespace, expected) in [
        ("pay", "shop", false),
        ("db", "shop", false),
        ("pay", "own", true),
    ] {
        let target = TapTarget {
            service: service.into(),
            ..target(namespace, 80.into())
        };
        let sessions = &config.sessions;
        assert_eq!(
            target.is_listed_in(sessions, &sessions.workloads[0]),
            expected,
            "{service}"
        );
    }
    let proxy =
        pod(json!({"metadata": {"name": "proxy-0", "labels": {"app.kubernetes.io/name": "mesh"}}}));
    assert!(permits(&proxy, "shop", "alice", false).contains("a part of the mesh"));
}

#[test]
fn a_pod_permits_nothing_until_its_owner_is_known() {
    let (config, target) = (Files::new().agent(CONFIG), target("shop", 80.into()));
    let rights = Rights {
        sessions: &config.sessions,
        target: &target,
        own_namespace: "own",
        owners: &BTreeMap::new(),
    };
    let owner = json!({"controller": true, "kind": "ReplicaSet", "name": "web-5d8f"});
    let pod = pod(json!({"metadata": {"name": "p", "ownerReferences": [owner]}}));
    let rule = InterceptRule::new(target.name.clone(), "bob-00000000".parse().unwrap());
    let permitted = pod.permits(&rights, &Actor::from_list("user:bob").unwrap(), &rule);
    assert_eq!(permitted, Err(UNKNOWN_OWNER.into()));
}

#[test]
fn pods_that_share_the_node_or_have_a_service_mesh_get_no_tap() {
    for (json, reason) in [
        (
            json!({"spec": {"hostNetwork": true, "containers": [{}]}}),
            "hostNetwork",
        ),
        (
            json!({"spec": {"hostPID": true, "containers": [{}]}}),
            "hostPID",
        ),
        (
            json!({"spec": {"initContainers": [{"name": "istio-proxy"}]}}),
            "service mesh",
        ),
        (
            json!({"metadata": {"annotations": {"ambient.istio.io/redirection": "enabled"}}}),
            "service mesh",
        ),
    ] {
        let why = pod(json).plan(&target("shop", 80.into())).unwrap_err();
        assert!(
            why.contains(reason) && why.contains("service.listen"),
            "{why}"
        );
    }
}

#[test]
fn a_plan_has_the_pods_port_and_its_probes() {
    let disguised = json!([{"name": "User-Agent", "value": "check"}]);
    for (probe, is_http, sources, paths) in [
        (Value::Null, false, 0, vec![]),
        (
            json!({"httpGet": {"port": 9000, "path": "/"}}),
            false,
            0,
            vec![],
        ),
        (json!({"tcpSocket": {"port": "web"}}), false, 1, vec![]),
        (json!({"grpc": {"port": 8080}}), true, 1, vec![]),
        (
            json!({"httpGet": {"port": 8080, "scheme": "HTTPS"}}),
            false,
            1,
            vec![],
        ),
        (
            json!({"httpGet": {"port": "web", "path": "/ok"}}),
            true,
            1,
            vec![],
        ),
        (
            json!({"httpGet": {"port": 8080, "path": "ok?a", "httpHeaders": disguised}}),
            true,
            1,
            vec!["/ok"],
        ),
    ] {
        let container =
            json!({"ports": [{"name": "web", "containerPort": 8080}], "livenessProbe": probe});
        let pod =
            pod(json!({"spec": {"containers": [{}, container]}, "status": {"hostIP": "10.0.0.1"}}));
        let plan = pod.plan(&target("shop", "web".into())).unwrap();
        assert_eq!(
            (plan.port, plan.is_http, plan.probes.sources.len()),
            (8080, is_http, sources),
            "{probe}"
        );
        assert_eq!(plan.probes.paths, paths);
        assert!(
            pod.plan(&target("shop", "other".into()))
                .unwrap_err()
                .contains("targetPort")
        );
    }
}

#[test]
fn a_pod_has_a_memory_limit_if_all_its_containers_do() {
    let limited = |memory| json!({"resources": {"limits": {"memory": memory}}});
    for (containers, expected) in [
        (json!([limited("1Mi"), limited("1k")]), Some(1_049_576)),
        (json!([limited("1Mi"), {}]), None),
    ] {
        let plan =
            pod(json!({"spec": {"containers": containers}})).plan(&target("shop", 80.into()));
        assert_eq!(plan.unwrap().memory_bytes, expected);
    }
}

#[test]
fn a_session_learns_of_each_pod_that_its_intercept_misses() {
    let active = || AtPod::Active { earlier: 2 };
    let failed = || AtPod::Failed("no".into());
    let starting = || AtPod::Starting("soon".into());
    for (pods, is_new, expected) in [
        (vec![active(), active()], true, Ok((4, ""))),
        (
            vec![active(), failed()],
            true,
            Ok((2, "misses 1 of 2 pods, such as 1: no")),
        ),
        (
            vec![failed(), failed()],
            true,
            Err(TapRefusal::Impossible("no".into())),
        ),
        (
            vec![failed()],
            false,
            Ok((0, "misses 1 of 1 pods, such as 0: no")),
        ),
        (
            vec![starting()],
            true,
            Ok((0, "misses 1 of 1 pods, such as 0: soon")),
        ),
        (
            vec![starting()],
            false,
            Ok((0, "misses 1 of 1 pods, such as 0: soon")),
        ),
    ] {
        let pods = Vec::from_iter(
            pods.into_iter()
                .enumerate()
                .map(|(index, at)| (index.to_string(), at)),
        );
        let summary =
            summarize(&pods, is_new, true).map(|it| (it.earlier, it.warning.unwrap_or_default()));
        assert_eq!(
            summary,
            expected.map(|(earlier, warning)| (earlier, warning.to_owned()))
        );
    }
}

#[test]
fn a_session_learns_that_no_pod_is_ready() {
    for (ready, uses_unready_pods, expected) in [
        ("True", false, true),
        ("False", false, false),
        ("False", true, true),
    ] {
        let status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
        let target = TapTarget {
            uses_unready_pods,
            ..target("shop", 80.into())
        };
        assert_eq!(
            pod(json!({"status": status})).is_endpoint(&target),
            expected
        );
    }
    for pods in [
        vec![],
        vec![("web-1".to_owned(), AtPod::Active { earlier: 0 })],
    ] {
        let warning = summarize(&pods, true, false).unwrap().warning.unwrap();
        assert!(warning.contains("until a pod is ready"), "{warning}");
        assert_eq!(mesh_proto::wire::clean_message(&warning), warning);
    }
}

#[test]
fn closing_connections_needs_the_right_of_the_pods_own_workload() {
    let (config, target) = (Files::new().agent(CONFIG), target("shop", 80.into()));
    let rights = Rights {
        sessions: &config.sessions,
        target: &target,
        own_namespace: "own",
        owners: &BTreeMap::new(),
    };
    for (name, flag, expected) in [
        ("pay", "alice-00000000", true),
        ("pay", "bob-00000000", false),
        ("web", "alice-00000000", false),
    ] {
        let rule = InterceptRule::new(target.name.clone(), flag.parse().unwrap());
        let user = Actor::from_list(&format!("user:{}", rule.flag.user())).unwrap();
        let permitted =
            pod(json!({"metadata": {"name": name}})).permits_closing(&rights, &user, &rule);
        assert_eq!(permitted.is_ok(), expected, "{name} {flag}");
    }
}
