use serde_json::{Value, json};

use super::sources::Data;
use super::*;

#[test]
fn variables_match_the_pod_or_its_template() {
    let field = |path: &str| json!({"fieldRef": {"fieldPath": path}});
    let resource = |path: &str, divisor: &str| json!({"resourceFieldRef": {"resource": path, "divisor": divisor}});
    let no_pod = "withheld: exists only in a pod, and no pod is running; workload.env can set it";
    let no_limit = "withheld: is the capacity of a node, because the container has no limits.ephemeral-storage; workload.env can set it";
    for (from, in_pod, in_template) in [
        (field("metadata.name"), "web-0", no_pod),
        (field("status.podIP"), "10.1.0.5", no_pod),
        (field("metadata.labels['app']"), "web", "web"),
        (field("metadata.labels['none']"), "", no_pod),
        (resource("limits.memory", "0"), "67108864", "67108864"),
        (resource("limits.cpu", "1"), "1", "1"),
        (resource("limits.cpu", "1m"), "250", "250"),
        (resource("requests.memory", "1Mi"), "64", "64"),
        (
            resource("limits.ephemeral-storage", "1"),
            no_limit,
            no_limit,
        ),
    ] {
        let spec = json!({"containers": [{
            "env": [{"name": "A", "valueFrom": from}],
            "resources": {"limits": {"memory": "64Mi", "cpu": "250m"}},
        }]});
        assert_eq!(variable(&contents(&spec, true), "A"), in_pod, "{from}");
        assert_eq!(
            variable(&contents(&spec, false), "A"),
            in_template,
            "{from}"
        );
    }
}

#[test]
fn service_links_are_set_and_expanded() {
    let mut spec = json!({"containers": [{"env": [
        {"name": "URL", "value": "$(MY_DB_SERVICE_HOST):$(MY_DB_SERVICE_PORT)"},
        {"name": "API", "value": "$(KUBERNETES_SERVICE_HOST)"},
        {"name": "MY_DB_PORT_81_TCP_PORT", "value": "own"},
    ]}]});
    let found = contents(&spec, true);
    for (name, expected) in [
        ("URL", "10.0.0.1:80"),
        ("API", "withheld: depends on KUBERNETES_SERVICE_HOST"),
        ("MY_DB_SERVICE_PORT_HTTP_ADMIN", "81"),
        ("MY_DB_PORT", "tcp://10.0.0.1:80"),
        ("MY_DB_PORT_81_TCP", "tcp://10.0.0.1:81"),
        ("MY_DB_PORT_81_TCP_PORT", "own"),
        ("KUBERNETES_SERVICE_HOST", "unset"),
    ] {
        assert_eq!(variable(&found, name), expected, "{name}");
    }
    spec["enableServiceLinks"] = false.into();
    assert_eq!(variable(&contents(&spec, true), "MY_DB_PORT"), "unset");
}

#[test]
fn only_a_later_unreadable_source_causes_the_warning() {
    let readable = json!({"configMapRef": {"name": "c"}});
    let forbidden = |prefix: &str| json!({"prefix": prefix, "secretRef": {"name": "forbidden"}});
    for (sources, warns, is_empty) in [
        (json!([readable, forbidden("")]), true, false),
        (json!([readable, forbidden("DB_")]), false, false),
        (json!([forbidden(""), readable]), false, false),
        (json!([forbidden("")]), false, true),
    ] {
        let spec = json!({"containers": [{"envFrom": sources}], "enableServiceLinks": false});
        let found = contents(&spec, true);
        let why = &found.withheld_objects["secrets/forbidden"];
        assert_eq!(why.contains("may be overridden"), warns, "{sources}");
        assert_eq!(found.nothing_readable.is_some(), is_empty, "{sources}");
    }
}

#[test]
fn an_unreadable_source_may_override_a_service_link() {
    let spec = json!({"containers": [{
        "envFrom": [{"secretRef": {"name": "forbidden"}}],
        "env": [{"name": "URL", "value": "pg://db:$(MY_DB_PORT)"}],
    }]});
    let found = contents(&spec, true);
    assert_eq!(variable(&found, "URL"), "withheld: depends on MY_DB_PORT");
    assert!(found.withheld_objects["secrets/forbidden"].contains("may be overridden"));
}

#[test]
fn a_forbidden_volume_alone_fails_no_session() {
    let spec = json!({
        "volumes": [{"name": "v", "secret": {"secretName": "forbidden"}}],
        "containers": [{"volumeMounts": [{"name": "v", "mountPath": "/m"}]}],
    });
    let found = contents(&spec, true);
    assert_eq!(found.withheld_paths.len(), 1);
    assert_eq!(found.nothing_readable, None);
}

#[test]
fn empty_dirs_keep_their_source_and_name_other_writers() {
    let spec = json!({
        "volumes": [{"name": "own", "emptyDir": {}}, {"name": "filled", "emptyDir": {}}],
        "initContainers": [{"name": "fetch", "volumeMounts": [{"name": "filled", "mountPath": "/out"}]}],
        "containers": [{"volumeMounts": [
            {"name": "own", "mountPath": "/a/"},
            {"name": "own", "mountPath": "/b", "subPath": "logs"},
            {"name": "filled", "mountPath": "/c"},
        ]}],
    });
    let found = contents(&spec, true);
    assert_eq!(
        json!(found.empty_dirs),
        json!({"/a": "/own", "/b": "/own/logs", "/c": "/filled"})
    );
    assert_eq!(found.withheld_objects.len(), 1);
    assert!(found.withheld_objects["content of /c"].contains("fetch"));
}

#[test]
fn selectors_have_labels_and_expressions() {
    let selector = json!({"matchLabels": {"app": "web"}, "matchExpressions": [
        {"key": "a", "operator": "In", "values": ["1", "2"]},
        {"key": "b", "operator": "NotIn", "values": ["3"]},
        {"key": "c", "operator": "Exists"},
        {"key": "d", "operator": "DoesNotExist"},
    ]});
    let terms = find::selector_terms(&serde_json::from_value(selector).unwrap());
    assert_eq!(terms.join(","), "app=web,a in (1,2),b notin (3),c,!d");
}

#[test]
fn null_is_an_empty_list_map_or_value() {
    use crate::kubernetes::client::parse;

    let json = br#"{"metadata": {"labels": null, "ownerReferences": null},
        "spec": {"containers": [{"env": null}], "volumes": [{"projected": {"sources": null}}]}}"#;
    let pod: Pod = parse(json).unwrap();
    assert!(pod.spec.volumes[0].projected.is_some());
    let secret: objects::DataObject =
        parse(br#"{"data": {"EMPTY": null}, "binaryData": null}"#).unwrap();
    assert!(secret.data.contains_key("EMPTY"));
    assert!(parse::<Pod>(br#"{"spec": {"containers": 1}}"#).is_err());
}

#[test]
fn volumes_become_files_or_are_named() {
    let name = json!({"path": "name", "fieldRef": {"fieldPath": "metadata.name"}});
    let labels = json!({"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}});
    let item = |key: &str| json!({"key": key, "path": "./sub/x", "mode": 0o755});
    let projected = json!({"projected": {"defaultMode": 0o440, "sources": [
        {"secret": {"name": "s"}}, {"serviceAccountToken": {"path": "token"}},
    ]}});
    for (mut volume, mut mount, expected) in [
        (
            json!({"configMap": {"name": "c"}}),
            json!({}),
            "/m/BIN 644 \\xff, /m/LEVEL 644 info",
        ),
        (
            json!({"configMap": {"name": "c"}}),
            json!({"subPath": "LEVEL"}),
            "/m 644 info",
        ),
        (
            json!({"configMap": {"name": "c", "items": [item("LEVEL")]}}),
            json!({}),
            "/m/sub/x 755 info",
        ),
        (
            json!({"configMap": {"name": "c", "items": [item("LEVEL")]}}),
            json!({"subPathExpr": "$(DIR)"}),
            "/m/x 755 info",
        ),
        (
            json!({"configMap": {"name": "c", "items": [item("none")]}}),
            json!({}),
            "/m/sub/x: configmaps/c has no key none",
        ),
        (
            json!({"configMap": {"name": "absent", "optional": true}}),
            json!({}),
            "/m: has no files",
        ),
        (
            json!({"secret": {"secretName": "s", "defaultMode": 0o400}}),
            json!({}),
            "/m/KEY 400 secret key",
        ),
        (
            json!({"secret": {"secretName": "forbidden"}}),
            json!({}),
            "/m: access to it is forbidden: add it to the agent's Role",
        ),
        (
            json!({"downwardAPI": {"items": [name, labels]}}),
            json!({}),
            "/m/labels 644 app=\\\"web\\\", /m/name 644 web-0",
        ),
        (
            projected,
            json!({}),
            "/m/KEY 440 secret key, /m/token: a service account's token is never delivered",
        ),
        (
            json!({"hostPath": {}}),
            json!({}),
            "/m: sessions get no volume of the type hostPath: use a persistent volume, or mount it at the agent and add it to workload.volumes",
        ),
    ] {
        (volume["name"], mount["name"], mount["mountPath"]) =
            ("v".into(), "v".into(), "/m/".into());
        let container = json!({"env": [{"name": "DIR", "value": "sub"}], "volumeMounts": [mount]});
        let found = contents(
            &json!({"volumes": [volume], "containers": [container]}),
            true,
        );
        assert_eq!(listing(&found), expected, "{volume}");
    }
}

#[test]
fn inner_mounts_cover_files_and_the_count_is_limited() {
    let found = contents(
        &json!({
            "volumes": [
                {"name": "c", "configMap": {"name": "c"}},
                {"name": "s", "secret": {"secretName": "s"}},
                {"name": "many", "configMap": {"name": "many"}},
            ],
            "containers": [{"volumeMounts": [
                {"name": "s", "mountPath": "/a/LEVEL", "subPath": "KEY"},
                {"name": "c", "mountPath": "/a"},
                {"name": "many", "mountPath": "/b"},
            ]}],
        }),
        true,
    );
    let listing = listing(&found);
    assert!(listing.contains("/a/LEVEL 644 secret key, "), "{listing}");
    assert!(listing.contains("/b: 46 of its files exceed"), "{listing}");
    assert_eq!(found.files.len(), 256);
}

fn contents(spec: &Value, is_running: bool) -> PodContents {
    let pod: Pod = serde_json::from_value(json!({
        "metadata": {"name": "web-0", "labels": {"app": "web"}},
        "spec": spec,
        "status": {"podIPs": [{"ip": "10.1.0.5"}]},
    }))
    .unwrap();
    let found = Found {
        pod,
        no_pod: (!is_running).then_some(NoPod::NotRunning),
        running: Vec::new(),
    };
    let data = |object, is_secret| {
        Ok(Data::decode(
            serde_json::from_value(object).unwrap(),
            is_secret,
        ))
    };
    let many: BTreeMap<_, _> = (0..300).map(|key| (key.to_string(), "")).collect();
    let sources = [
        (
            "configmaps/c",
            data(
                json!({"data": {"LEVEL": "info"}, "binaryData": {"BIN": "/w=="}}),
                false,
            ),
        ),
        ("configmaps/many", data(json!({"data": many}), false)),
        (
            "configmaps/absent",
            Err(KubernetesError::NotFound("it".into())),
        ),
        ("secrets/s", data(json!({"data": {"KEY": "a2V5"}}), true)),
        (
            "secrets/forbidden",
            Err(KubernetesError::Forbidden("it".into())),
        ),
    ];
    let sources = Sources(sources.map(|(name, data)| (name.into(), data)).into());
    let mut links = Variables::new();
    for (service, port_name, address) in [
        ("my-db", "", "10.0.0.1:80"),
        ("my-db", "http-admin", "10.0.0.1:81"),
        ("kubernetes", "https", "10.0.0.2:443"),
    ] {
        links::add_port(
            &mut links,
            service,
            port_name,
            mesh_proto::IpProtocol::Tcp,
            address.parse().unwrap(),
        );
    }
    let view = PodView::new(&found, "shop", &found.pod.spec.containers[0]);
    build(view, &sources, links).unwrap()
}

fn variable(contents: &PodContents, name: &str) -> String {
    match contents.variables.get(name) {
        Some(Variable::Plain(value) | Variable::Secret(value)) => value.clone(),
        Some(Variable::Unknown(why)) => format!("withheld: {why}"),
        None => "unset".into(),
    }
}

fn listing(contents: &PodContents) -> String {
    let files = contents
        .files
        .iter()
        .map(|(path, PodFile { content, version })| {
            let secret = if version.is_secret { "secret " } else { "" };
            format!(
                "{} {:o} {secret}{}",
                path.display(),
                version.mode,
                content.escape_ascii()
            )
        });
    let withheld = contents.withheld_paths.iter();
    let withheld = withheld.map(|(path, why)| format!("{}: {why}", path.display()));
    Vec::from_iter(files.chain(withheld)).join(", ")
}
