//! The output of `mesh kube install`.

use std::fs;

use anyhow::Context as _;
use mesh_harness::{Result, binary};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{Manifests, check_schema};

fn files() -> Result<TempDir> {
    let dir = tempfile::tempdir()?;
    for line in [
        "certs init --cluster example.com",
        "certs bundle agent prod --proxy proxies.mesh --output agent.join",
        "certs bundle enrol web --proxy proxies.mesh --output enrol.join",
        "certs bundle user alice --proxy proxies.mesh --output user.join",
    ] {
        binary::must(dir.path(), &Vec::from_iter(line.split(' ')))?;
    }
    Ok(dir)
}

fn run(dir: &TempDir, options: &str) -> Result<(Option<i32>, String, String)> {
    let line = format!("kube install --image mesh:1#\" --join {options}");
    let output = binary::run(dir.path(), &Vec::from_iter(line.split(' ')))?;
    Ok((
        output.status.code(),
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    ))
}

/// Checks the objects and the config. Returns the objects and the notes.
fn install(dir: &TempDir, options: &str) -> Result<(Manifests, String)> {
    let (code, text, notes) = run(dir, options)?;
    assert_eq!(code, Some(0), "{notes}");
    let manifests = Manifests(serde_saphyr::from_multiple(&text)?);
    manifests.0.iter().try_for_each(check_schema)?;
    for object in &manifests.0 {
        let kind = object["kind"].to_string();
        let is_right = kind.contains("Role") || kind.contains("AdmissionPolicy");
        let instance = &object["metadata"]["labels"]["app.kubernetes.io/instance"];
        assert_eq!(instance.is_string(), is_right, "{object}");
    }
    let secret: k8s_openapi::api::core::v1::Secret = manifests.get("Secret", "mesh-agent")?;
    fs::write(
        dir.path().join("mounted-agent.join"),
        &secret.data.context("no data")?["agent.join"].0,
    )?;
    let map: Value = manifests.get("ConfigMap", "mesh-agent")?;
    let config = map["data"]["agent.toml"].as_str().context("no config")?;
    fs::write(
        dir.path().join("agent.toml"),
        config.replace("/etc/mesh/certs/", "mounted-"),
    )?;
    binary::must(dir.path(), &["config", "check", "--config", "agent.toml"])?;
    Ok((manifests, notes))
}

fn rules(manifests: &Manifests) -> Vec<&Value> {
    manifests
        .0
        .iter()
        .filter_map(|object| object["rules"].as_array())
        .flatten()
        .collect()
}

#[test]
fn each_option_adds_only_its_rights() -> Result {
    let dir = files()?;
    let own = json!({ "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["mesh-agent"], "verbs": ["get", "patch"] });
    let (plain, _) = install(&dir, "agent.join --namespace 123")?;
    assert_eq!(rules(&plain), [&own]);
    let deployment: Value = plain.get("Deployment", "mesh-agent")?;
    assert_eq!(
        deployment["spec"]["template"]["spec"]["containers"][0]["image"],
        "mesh:1#\""
    );

    let (access, notes) = install(&dir, "agent.join --access --who user:dev-*")?;
    let names = |manifests| {
        Value::from_iter(
            rules(manifests)[1..]
                .iter()
                .map(|rule| rule["resourceNames"].clone()),
        )
    };
    assert_eq!(names(&access), json!([null, ["mesh:devs"]]));
    assert!(notes.contains("ANY user"), "{notes}");
    let (listed, notes) = install(
        &dir,
        "agent.join --access ops --who user:alice --who user:bob",
    )?;
    assert_eq!(
        names(&listed),
        json!([["mesh:alice", "mesh:bob"], ["mesh:ops"]])
    );
    assert!(!notes.contains("ANY user"), "{notes}");

    for (options, secrets) in [("", 0), (" --secrets-for user:alice", 2)] {
        let (develop, _) = install(
            &dir,
            &format!("agent.join --who user:a --develop shop --develop data{options}"),
        )?;
        let rules = &rules(&develop)[1..];
        let mut verbs = rules
            .iter()
            .filter_map(|rule| rule["verbs"].as_array())
            .flatten();
        assert!(verbs.all(|verb| ["get", "list", "watch"].iter().any(|read| verb == read)));
        let of_secrets = rules
            .iter()
            .filter(|rule| rule["resources"] == json!(["secrets"]));
        assert_eq!(
            Vec::from_iter(of_secrets.map(|rule| &rule["verbs"])),
            vec![&json!(["get"]); secrets]
        );
        assert_eq!(develop.of("ClusterRole").count(), 0);
    }

    let (enrolling, _) = install(
        &dir,
        "enrol.join --replicas 3 --allow *.svc.cluster.local:80",
    )?;
    assert_eq!(rules(&enrolling).len(), 0);
    Ok(())
}

#[test]
fn commas_separate_allow_rules_except_in_a_path() -> Result {
    let dir = files()?;
    let (_, notes) = install(&dir, "agent.join --allow unix:/run/a,db:5432")?;
    assert!(
        notes.contains(r#"warning: --allow: "unix:/run/a,db:5432" is one path"#),
        "{notes}"
    );
    let (_, notes) = install(&dir, "agent.join --allow db:5432,unix:/run/a,b")?;
    assert!(!notes.contains("warning"), "{notes}");
    let config = fs::read_to_string(dir.path().join("agent.toml"))?;
    assert!(
        config.contains(r#"allow = ["db:5432", "unix:/run/a,b"]"#),
        "{config}"
    );
    let (code, _, error) = run(&dir, "agent.join --allow db:5432,db")?;
    assert_eq!(code, Some(2));
    assert!(error.contains(r#"allow rule "db" is not valid"#), "{error}");
    Ok(())
}

/// `tests/kubernetes/test_tap_policy.py` has an API server evaluate the policy.
#[test]
fn rights_of_the_tap_follow_their_policy() -> Result {
    let dir = files()?;
    let options = "agent.join --namespace 123 --who user:a --develop shop";
    let (plain, _) = install(&dir, options)?;
    assert_eq!(plain.of("ValidatingAdmissionPolicy").count(), 0);
    let (tap, notes) = install(&dir, &format!("{options} --tap"))?;
    assert!(notes.contains("Pod Security"), "{notes}");
    let rule = |resource: &str, verbs: &[&str]| json!({ "apiGroups": [""], "resources": [resource], "verbs": verbs });
    let added = [
        rule("pods/ephemeralcontainers", &["patch"]),
        rule("pods/exec", &["get", "create"]),
    ];
    assert_eq!(
        rules(&tap),
        [rules(&plain), Vec::from_iter(&added)].concat()
    );

    let kinds = tap.0.iter().filter_map(|object| object["kind"].as_str());
    let before_rights = Vec::from_iter(kinds.take_while(|kind| !kind.contains("Role")));
    assert!(before_rights.ends_with(&[
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionPolicyBinding"
    ]));
    let binding: Value = tap.get("ValidatingAdmissionPolicyBinding", "123-tap")?;
    assert_eq!(
        binding["spec"],
        json!({ "policyName": "123-tap", "validationActions": ["Deny"] })
    );
    let policy: Value = tap.get("ValidatingAdmissionPolicy", "123-tap")?;
    assert_eq!(policy["spec"]["failurePolicy"], "Fail");
    assert_eq!(
        policy["spec"]["matchConstraints"]["resourceRules"][0]["resources"],
        json!(["pods/ephemeralcontainers", "pods/exec"])
    );
    let binding: Value = tap.get("RoleBinding", "123-develop")?;
    assert_eq!(
        binding["subjects"],
        json!([{ "kind": "ServiceAccount", "namespace": "123", "name": "mesh-agent" }])
    );
    assert_eq!(
        policy["spec"]["matchConditions"],
        json!([{ "name": "agent", "expression": r#"request.userInfo.username == "system:serviceaccount:123:mesh-agent""# }])
    );
    let validations = policy["spec"]["validations"]
        .as_array()
        .context("no validations")?;
    let of_image = r#"variables.added.all(c, c.image == "mesh:1#\"")"#;
    assert!(validations.iter().any(|it| it["expression"] == of_image));
    Ok(())
}

#[test]
fn writing_and_unflagged_requests_need_their_options() -> Result {
    let dir = files()?;
    for (option, volumes, takes_all) in [
        ("", "none", false),
        (" --volumes read", "read", false),
        (" --volumes write", "write", false),
        (" --intercept-all", "none", true),
        (" --close-earlier", "none", false),
    ] {
        let (manifests, notes) = install(
            &dir,
            &format!("agent.join --who user:a --develop shop --tap{option}"),
        )?;
        let config = fs::read_to_string(dir.path().join("agent.toml"))?;
        let has = |line: &str| config.lines().any(|it| it == line);
        assert!(has("tap = true") && has(r#"intercept = ["*"]"#), "{config}");
        assert!(has(&format!(r#"pod_volumes = "{volumes}""#)), "{config}");
        assert_eq!(has("intercept_all = true"), takes_all, "{config}");
        assert_eq!(has("close_earlier = true"), option == " --close-earlier");
        let (reads, writes) = (volumes != "none", volumes == "write");
        assert_eq!(notes.contains("users of --who can read"), reads, "{notes}");
        let policy: Value = manifests.get("ValidatingAdmissionPolicy", "mesh-agent-tap")?;
        for (is_permitted, kind) in [(reads, "files"), (writes, "write")] {
            let rule = format!(
                r#""{is_permitted} || !variables.names.exists(name, name.matches(\"^mesh-{kind}-"#
            );
            assert!(policy.to_string().contains(&rule), "{policy}");
        }
    }
    Ok(())
}

#[test]
fn an_existing_secret_keeps_the_key_out_of_the_output() -> Result {
    let dir = files()?;
    let line = ["kube", "install", "--image", "mesh:1#\""];
    assert_eq!(binary::run(dir.path(), &line)?.status.code(), Some(2));
    let line = [&line[..], &["--secret", "1.5"]].concat();
    let text = String::from_utf8(binary::run(dir.path(), &line)?.stdout)?;
    assert_eq!(run(&dir, "agent.join --secret 1.5")?.1, text);
    assert!(text.contains(r#"secret = "1.5""#), "{text}");
    let named = Manifests(serde_saphyr::from_multiple(&text)?);
    assert_eq!(rules(&named)[0]["resourceNames"], json!(["1.5"]));

    let (_, text, _) = run(&dir, "enrol.join --secret 1.5 --replicas 3")?;
    let enrolling = Manifests(serde_saphyr::from_multiple(&text)?);
    assert_eq!(rules(&enrolling).len(), 0);
    for manifests in [named, enrolling] {
        manifests.0.iter().try_for_each(check_schema)?;
        assert_eq!(manifests.of("Secret").count(), 0);
        let deployment: Value = manifests.get("Deployment", "mesh-agent")?;
        let volume = &deployment["spec"]["template"]["spec"]["volumes"][1];
        assert_eq!(volume["secret"]["secretName"], "1.5");
    }
    Ok(())
}

#[test]
fn unsafe_combinations_print_nothing() -> Result {
    let dir = files()?;
    for (options, remedy) in [
        (
            "agent.join --develop mesh-agent",
            "choose another --namespace",
        ),
        ("agent.join --namespace default", "for the agent alone"),
        ("agent.join --replicas 2", "mesh certs bundle enrol"),
        ("enrol.join --access", "mesh certs bundle agent"),
        ("agent.join --access", "--who user:alice"),
        ("agent.join --develop shop", "--who user:alice"),
        ("user.join", "mesh certs bundle agent"),
        ("agent.join --access system:masters", "--access"),
        ("agent.join --secret shop/prod", "name of a Secret"),
        ("agent.join --tap", "--develop"),
        ("agent.join --develop shop --volumes write", "--tap"),
        ("agent.join --develop shop --intercept-all", "--tap"),
        ("agent.join --who agent:*", "write user:NAME"),
    ] {
        let (code, text, error) = run(&dir, options)?;
        assert!(
            code == Some(2) && text.is_empty() && error.contains(remedy),
            "{options}: {error}"
        );
    }
    Ok(())
}
