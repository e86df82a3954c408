use super::super::find::Found;
use super::*;

#[test]
fn only_data_volumes_are_offered_and_mounted() {
    let found = contents(&spec(), &[spec()]);
    let volumes = found.volumes.iter().map(|it| {
        let (mount, part) = (it.mount.display(), it.sub_path.display());
        let (storage, write) = (&it.pod.as_ref().unwrap().storage, it.read_only.is_none());
        format!("{} {mount} {storage} [{part}] {write}", it.name)
    });
    assert_eq!(
        Vec::from_iter(volumes),
        [
            "data /a the claim one [x] true",
            "data-3 /b the claim one [logs/v1] false",
            "data-2 /c the export nas:/d [] false",
            "scratch /d the ephemeral volume of the pod web-0 (0) [] true",
        ]
    );
    let withheld = Vec::from_iter(found.withheld_paths.keys().map(|it| it.to_str().unwrap()));
    let token = "/var/run/secrets/kubernetes.io/serviceaccount";
    assert_eq!(withheld, ["/host", "/store", token]);
    let mounts = |may_write| fields(&found, may_write)["volumeMounts"].clone();
    let mut expected = json!([
        {"name": "data", "mountPath": "/volumes/data"},
        {"name": "data-2", "mountPath": "/volumes/data-2", "readOnly": true},
        {"name": "scratch", "mountPath": "/volumes/scratch"},
    ]);
    assert_eq!(mounts(true), expected);
    (expected[0]["readOnly"], expected[2]["readOnly"]) = (true.into(), true.into());
    assert_eq!(mounts(false), expected);
}

#[test]
fn pods_in_the_namespaces_of_their_host_offer_no_volume() {
    for field in ["hostPID", "hostNetwork"] {
        let mut on_host = spec();
        on_host[field] = true.into();
        let found = contents(&on_host, &[on_host.clone()]);
        assert!(found.volumes.is_empty());
        assert!(found.withheld_paths[&PathBuf::from("/a")].contains(field));
        assert!(contents(&spec(), &[on_host]).volumes[0].pod.is_err());
    }
}

#[test]
fn a_pod_with_another_claim_does_not_serve_the_volume() {
    let mut other = spec();
    other["volumes"][0]["persistentVolumeClaim"]["claimName"] = "two".into();
    let pod = |running: &[Value]| {
        let found = contents(&spec(), running).volumes.remove(0);
        found.pod.map_or_else(|why| why, |pod| pod.name)
    };
    assert_eq!(pod(&[other.clone(), spec()]), "web-1");
    assert!(pod(&[other]).starts_with("no running pod has the claim one"));
}

#[test]
fn sub_path_has_the_values_of_the_serving_pod() {
    let mut spec = spec();
    spec["containers"][0]["env"][0] =
        json!({"name": "V", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}});
    let mut ready = spec.clone();
    ready["isReady"] = true.into();
    for second in [&spec, &ready] {
        let volume = contents(&spec, &[spec.clone(), second.clone()])
            .volumes
            .remove(1);
        assert_eq!(volume.sub_path, PathBuf::from("logs/web-0"));
        assert_eq!(volume.pod.unwrap().name, "web-0");
    }
}

#[test]
fn mount_points_of_all_containers_and_pods_are_found() {
    let mount = |name: &str, path: &str| json!({"name": name, "mountPath": path});
    let mut spec = spec();
    let own = spec["containers"][0]["volumeMounts"]
        .as_array_mut()
        .unwrap();
    own.extend([mount("sidecar", "/a/uploads/"), mount("tmp", "/ab")]);
    spec["initContainers"] = json!([{"name": "side", "volumeMounts": [mount("data", "/v"), mount("tmp", "/v/x/cache")]}]);
    let mut older = spec.clone();
    older["volumes"][3]["persistentVolumeClaim"]["claimName"] = "one".into();
    older["ephemeralContainers"] = json!([{"name": "debug", "volumeMounts": [mount("sidecar", "/w"), mount("tmp", "/w/old")]}]);
    let volume = contents(&spec, &[spec.clone(), older]).volumes.remove(0);
    let paths = |all: &[&str]| std::collections::BTreeSet::from_iter(all.iter().map(PathBuf::from));
    assert_eq!(volume.mount_points.covered, paths(&["x/uploads"]));
    assert_eq!(
        volume.mount_points.fixed,
        paths(&["logs/v1", "old", "x", "x/cache", "x/uploads"])
    );
    assert_eq!(volume.read_only, None);

    let side = &mut spec["initContainers"][0];
    side["env"] = json!([{"name": "V", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}]);
    side["volumeMounts"][0]["subPathExpr"] = "$(V)".into();
    let volume = contents(&spec, &[spec.clone()]).volumes.remove(0);
    assert!(volume.read_only.unwrap().contains("subPathExpr"));
}

#[test]
fn the_container_runs_as_the_application() {
    let all = json!(["CHOWN", "DAC_OVERRIDE", "FOWNER"]);
    let (none, not_root) = (json!({}), json!({"runAsNonRoot": true}));
    let ids = json!({"runAsUser": 5, "runAsGroup": 6});
    let user = |id: u32| json!({"runAsUser": id});
    let reported = json!({"linux": {"uid": 8, "gid": 9}});
    for (of_pod, own, status, expected) in [
        (&none, &none, &none, json!([0, null, false, all, true])),
        (&ids, &none, &reported, json!([5, 6, true, null, true])),
        (&ids, &user(7), &none, json!([7, 6, true, null, true])),
        (&ids, &user(0), &none, json!([0, 6, false, all, true])),
        (&not_root, &none, &reported, json!([8, 9, true, null, true])),
        (
            &not_root,
            &none,
            &none,
            json!([65534, null, true, null, false]),
        ),
    ] {
        let mut spec = spec();
        spec["securityContext"] = of_pod.clone();
        spec["containers"][0]["securityContext"] = own.clone();
        spec["reportedUser"] = status.clone();
        let found = contents(&spec, &[spec.clone()]);
        let context = &fields(&found, true)["securityContext"];
        let actual = json!([
            context["runAsUser"],
            context["runAsGroup"],
            context["runAsNonRoot"],
            context["capabilities"]["add"],
            found.volumes[0].read_only.is_none(),
        ]);
        assert_eq!(actual, expected, "{of_pod} {own} {status}");
    }
}

fn spec() -> Value {
    json!({
        "volumes": [
            {"name": "data", "persistentVolumeClaim": {"claimName": "one"}},
            {"name": "data-2", "nfs": {"server": "nas", "path": "/d", "readOnly": true}},
            {"name": "scratch", "ephemeral": {}},
            {"name": "sidecar", "persistentVolumeClaim": {"claimName": "other"}},
            {"name": "host", "hostPath": {"path": "/"}},
            {"name": "store", "csi": {}},
            {"name": "tmp", "emptyDir": {}},
            {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}},
        ],
        "containers": [{"env": [{"name": "V", "value": "v1"}], "volumeMounts": [
            {"name": "data", "mountPath": "/b", "subPathExpr": "logs/$(V)", "readOnly": true},
            {"name": "data", "mountPath": "/a/", "subPath": "x"},
            {"name": "data-2", "mountPath": "/c"},
            {"name": "scratch", "mountPath": "/d"},
            {"name": "host", "mountPath": "/host"},
            {"name": "store", "mountPath": "/store"},
            {"name": "tmp", "mountPath": "/tmp"},
            {"name": "token", "mountPath": "/var/run/secrets/kubernetes.io/serviceaccount"},
        ]}],
    })
}

/// Only a pod with `isReady` is ready.
fn contents(template: &Value, running: &[Value]) -> PodContents {
    let pod = |(index, spec): (usize, &Value)| -> Pod {
        let user = spec.get("reportedUser").cloned().unwrap_or(json!({}));
        serde_json::from_value(json!({
            "metadata": {"name": format!("web-{index}"), "uid": index.to_string()},
            "spec": spec,
            "status": {"containerStatuses": [{"user": user}]},
        }))
        .unwrap()
    };
    let ready = (running.iter().enumerate()).find(|(_, spec)| spec["isReady"] == true);
    let found = Found {
        pod: pod(ready.unwrap_or((0, template))),
        no_pod: ready.is_none().then_some(NoPod::NotRunning),
        running: running
            .iter()
            .enumerate()
            .map(|it| pod(it).into())
            .collect(),
    };
    let view = PodView::new(&found, "shop", &found.pod.spec.containers[0]);
    super::super::build(view, &Sources([].into()), Variables::new()).unwrap()
}

fn fields(contents: &PodContents, may_write: bool) -> Value {
    let pod = contents.volumes[0].pod.as_ref().unwrap();
    pod.container_fields(may_write)
}
