use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::kubernetes::objects::Pod;
use crate::kubernetes::service_objects::{ContainerPorts, NamespaceObjects};
use crate::kubernetes::watch::Collection;

const ALL: &str = "*.svc.cluster.local:*";

/// Answers of a real API server, trimmed.
fn recorded() -> Value {
    serde_json::from_str(include_str!("names.json")).unwrap()
}

/// Services with the port 80.
fn plain(names: &[impl AsRef<str>]) -> Value {
    let spec = json!({"clusterIP": "10.96.0.9", "ports": [{"protocol": "TCP", "port": 80}]});
    let service = |name: &str| json!({"metadata": {"name": name}, "spec": spec});
    let items: Vec<_> = names.iter().map(|name| service(name.as_ref())).collect();
    json!({"services": {"items": items}})
}

fn collection<T: DeserializeOwned>(list: &Value) -> Collection<T> {
    let items = list["items"].as_array().into_iter().flatten();
    let entry = |item: &Value| {
        let name = item["metadata"]["name"].as_str().unwrap();
        (name.to_owned(), T::deserialize(item).unwrap().into())
    };
    Collection {
        by_name: items.map(entry).collect(),
        listed: Some(Ok(())),
        gap: None,
    }
}

fn selected(
    answers: &[(&str, Value)],
    allow: &str,
    configured: &str,
) -> (Vec<DiscoveredService>, BTreeMap<String, String>) {
    let (mut all, mut namespaces) = (Namespaces::new(), Vec::<NodeName>::new());
    for (name, answers) in answers {
        let pod = serde_json::from_value::<Pod>(answers["pods/db-0"].clone());
        let ports = pod.map(|pod| ContainerPorts {
            pod: "db-0".into(),
            ports: pod.into_ports(),
        });
        let objects = NamespaceObjects {
            services: collection(&answers["services"]),
            slices: collection(&answers["endpointslices"]),
            container_ports: ports
                .into_iter()
                .map(|ports| ("portless".into(), ports))
                .collect(),
        };
        namespaces.push(name.parse().unwrap());
        all.insert(name.parse().unwrap(), objects);
    }
    let allow = AllowList(allow.split(' ').map(|rule| rule.parse().unwrap()).collect());
    let configured = configured
        .split_whitespace()
        .map(|names| match names.strip_prefix("udp:") {
            Some(names) => (
                IpProtocol::Udp,
                names.split(',').map(String::from).collect(),
            ),
            None => (IpProtocol::Tcp, vec![names.into()]),
        });
    select(&all, &namespaces, &allow, configured.collect())
}

fn summary(services: &[DiscoveredService]) -> String {
    let entry =
        |found: &DiscoveredService| format!("{}:{}", found.config.name, found.in_sessions.port);
    services.iter().map(entry).collect::<Vec<_>>().join(" ")
}

#[test]
fn each_right_adds_hosts_or_ports() {
    const FIRST: &str = "alias-port:80 api-8000:8000 api-9000:9000 db:80";
    for (unreadable, expected, expected_skipped) in [
        (
            "",
            "named:80 alias:80 portless:80 db-db-0:80 db-db-1:80",
            "",
        ),
        (
            "pods/db-0",
            "named:80 alias:80 db-db-0:80 db-db-1:80",
            "portless",
        ),
        (
            "pods/db-0 endpointslices",
            "named:8000 alias:8000",
            "portless",
        ),
    ] {
        let mut answers = recorded();
        for key in unreadable.split_whitespace() {
            answers[key].take();
        }
        let (services, skipped) = selected(&[("data", answers)], ALL, "");
        assert_eq!(summary(&services), format!("{FIRST} {expected}"));
        assert_eq!(skipped.into_keys().collect::<String>(), expected_skipped);
    }
}

#[test]
fn agent_allow_decides_for_pods_and_namespaces() {
    let answers = [("shop", plain(&["web"])), ("data", recorded())];
    for (allow, expected) in [
        ("*.shop.svc.cluster.local:*", "web:80"),
        ("db.data.svc.cluster.local:*", "db--data:80"),
        ("*.db.data.svc:80", "db-db-0--data:80 db-db-1--data:80"),
        ("*.db.data.svc:81 10.244.0.0/16:*", ""),
    ] {
        assert_eq!(summary(&selected(&answers, allow, "").0), expected);
    }
    assert_eq!(
        selected(&answers, "10.244.0.0/16:*", "").1["*.db.data:80"],
        "agent.allow does not cover it: add \"*.db.data.svc.cluster.local:80\""
    );
}

#[test]
fn a_name_belongs_to_one_namespace() {
    let answers = [
        ("shop", plain(&["a--b", "db", "pay--data"])),
        ("data", plain(&["db", "pay--eu"])),
        ("eu--data", plain(&["db"])),
    ];
    for (configured, expected) in [
        ("", "a--b:80 db:80 db--data:80 db--eu--data:80"),
        ("db", "a--b:80 db--data:80 db--eu--data:80"),
        ("db.data db--eu--data", "a--b:80 db:80"),
    ] {
        assert_eq!(summary(&selected(&answers, ALL, configured).0), expected);
    }
}

#[test]
fn short_names_belong_to_the_namespace_of_the_workload() {
    let answers = [("shop", plain(&["db", "web"])), ("data", plain(&["db"]))];
    let (services, _) = selected(&answers, ALL, "");
    for (namespace, expected) in [
        ("shop", ["db", "web", "db.data"]),
        ("data", ["db.shop", "web.shop", "db"]),
    ] {
        let seen = seen_from(&services, &namespace.parse().unwrap());
        let shortest: Vec<_> = seen.iter().map(|service| &service.names[0]).collect();
        assert_eq!(shortest, expected);
    }
}

#[test]
fn udp_ports_need_their_own_rule_and_rename_no_tcp_port() {
    let service = |name: &str, ports: &[(&str, u16)]| {
        let port = |(protocol, port): &(&str, u16)| json!({"protocol": protocol, "port": port});
        let ports: Vec<_> = ports.iter().map(port).collect();
        json!({"metadata": {"name": name}, "spec": {"clusterIP": "10.96.0.9", "ports": ports}})
    };
    let items = [
        service("dns", &[("UDP", 53), ("TCP", 53)]),
        service("logs", &[("UDP", 514), ("UDP", 515), ("SCTP", 516)]),
        service("statsd", &[("UDP", 8125)]),
    ];
    let answers = [("shop", json!({"services": {"items": items}}))];
    let (services, skipped) = selected(&answers, ALL, "");
    assert_eq!(summary(&services), "dns:53");
    assert_eq!(
        skipped["udp:statsd:8125"],
        "agent.allow does not cover it: add \"udp:statsd.shop.svc.cluster.local:8125\""
    );
    let (services, _) = selected(&answers, &format!("{ALL} udp:{ALL}"), "");
    assert_eq!(
        summary(&services),
        "dns:53 dns-53-udp:53 logs-514-udp:514 logs-515-udp:515 statsd:8125"
    );
    let [tcp, udp] = [0, 1].map(|index| &services[index].in_sessions);
    assert_eq!(tcp.host(), udp.host());
    // A UDP service of the config has the alias `dns`.
    let (services, _) = selected(&answers, ALL, "udp:resolver,dns");
    assert_eq!(summary(&services), "dns:53");
}

#[test]
fn a_name_leads_to_one_port_or_to_none() {
    for (ports, annotation, allowed, name, expected) in [
        ("http:80", None, "*", "web-80", "80"),
        ("metrics:90", None, "*", "web", "90"),
        ("http-metrics:90 http:80", None, "*", "web", "80"),
        ("metrics:90 http:80", None, "90", "web", ""),
        ("admin:90 http:80", None, "*", "web", ""),
        ("admin:90 http:80", None, "90", "web", ""),
        ("admin:90 http:80", Some("http"), "*", "web", "80"),
        ("metrics:90 http:80", Some("90"), "*", "web", "90"),
        ("admin:90", Some("http"), "*", "web", ""),
        // Another Service has this name.
        ("http:81", None, "*", "web-81", "80"),
        ("http:81", None, "81", "web-81", ""),
    ] {
        let port = |text: &str| {
            let (name, number) = text.split_once(':').unwrap();
            json!({"name": name, "protocol": "TCP", "port": number.parse::<u16>().unwrap()})
        };
        let mut answers = plain(&["web", "web-81"]);
        let web = &mut answers["services"]["items"][0];
        web["spec"]["ports"] = ports.split(' ').map(port).collect();
        web["metadata"]["annotations"] = json!({"mesh/default-port": annotation});
        let (services, _) = selected(&[("shop", answers)], &format!("10.96.0.9:{allowed}"), "");
        let name = name.parse().unwrap();
        let named = services.iter().filter(|found| found.is_named(&name));
        let found = String::from_iter(named.map(|it| it.in_sessions.port.to_string()));
        assert_eq!(found, expected, "{name} of {ports}");
    }
}

#[test]
fn long_names_stay_distinct() {
    let names = ["a", "b"].map(|last| "x".repeat(62) + last);
    let (services, _) = selected(&[("shop", json!({})), ("data", plain(&names))], ALL, "");
    assert_eq!(services.len(), 2);
    for found in services {
        let name = found.config.name.to_string();
        assert!(name.len() == 63 && name.ends_with("--data"), "{name}");
        assert_eq!(found.alias, None);
    }
}

#[test]
fn services_precede_pods_at_the_limit() {
    for (others, expected) in [(953, 960), (1000, 1005), (1100, SERVICES_MAX)] {
        let names: Vec<_> = (0..others).map(|number| format!("s{number}")).collect();
        let (services, skipped) =
            selected(&[("data", recorded()), ("big", plain(&names))], ALL, "");
        assert_eq!(services.len(), expected);
        assert!(skipped["*.db:80"].contains("already has 960 services"));
    }
}

#[test]
fn sessions_look_for_http_only_on_undeclared_ports_of_the_cluster() {
    let (pods, none) = (json!({"app": "web"}), json!({}));
    for (name, selector, expected) in [
        ("", &pods, true),
        ("grpc", &pods, true),
        ("tcp-admin", &pods, false),
        ("https", &pods, false),
        ("", &none, false),
    ] {
        let port = json!({"name": name, "protocol": "TCP", "port": 80});
        let spec = json!({"clusterIP": "10.96.0.9", "selector": selector, "ports": [port]});
        let answers = json!({"services": {"items": [{"metadata": {"name": "web"}, "spec": spec}]}});
        let (services, _) = selected(&[("shop", answers)], ALL, "");
        assert_eq!(services[0].in_sessions.may_be_http, expected, "{spec}");
    }
}
