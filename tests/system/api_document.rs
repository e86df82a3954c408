//! Compares the OpenAPI document of the admin API with a node's responses.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::Full;
use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::http::{Answer, Client, get};
use mesh_harness::programs::{command, run_fed};
use serde_json::{Value, json};

use mesh_harness::processes::Fleet;

/// Method, path, query, body and expected status of each request. Some requests depend on earlier ones.
const REQUESTS: &[(&str, &str, &str, Option<&str>, u16)] = &[
    ("get", "/api/v1/status", "", None, 200),
    ("get", "/api/v1/peers", "", None, 200),
    ("get", "/api/v1/peers/without-sso", "", None, 200),
    ("get", "/api/v1/agents", "?name=a*&limit=5", None, 200),
    ("get", "/api/v1/agents", "?name=a**", None, 400),
    ("get", "/api/v1/agents", "?nmae=a", None, 400),
    ("get", "/api/v1/services", "?agent=a*", None, 200),
    ("get", "/api/v1/sites", "?name=udp:53", None, 200),
    ("get", "/api/v1/sites", "?host=a", None, 400),
    ("get", "/api/v1/user-ingresses", "", None, 200),
    ("get", "/api/v1/streams", "?sort=oldest", None, 200),
    ("get", "/api/v1/streams", "?sort=largest", None, 400),
    ("get", "/api/v1/traffic", "?by=ingress", None, 200),
    ("get", "/api/v1/traffic", "?by=colour", None, 400),
    ("get", "/api/v1/routes/{agent}", "", None, 200),
    (
        "post",
        "/api/v1/explain",
        "",
        Some(r#"{"agent":"a1"}"#),
        200,
    ),
    (
        "post",
        "/api/v1/access",
        "",
        Some(r#"{"agent":"a1","target":"service:web"}"#),
        200,
    ),
    ("get", "/api/v1/mesh/status", "", None, 200),
    ("get", "/api/v1/mesh/agents", "?name=a*&limit=5", None, 200),
    ("get", "/api/v1/mesh/agents", "?name=a**", None, 400),
    ("get", "/api/v1/mesh/streams", "?sort=oldest", None, 200),
    ("get", "/api/v1/mesh/traffic", "?by=agent", None, 200),
    ("get", "/api/v1/mesh/sites", "", None, 200),
    ("get", "/api/v1/mesh/access-list", "", None, 200),
    ("get", "/api/v1/mesh/access-list", "?who=bob", None, 400),
    (
        "post",
        "/api/v1/mesh/explain",
        "",
        Some(r#"{"agent":"a1"}"#),
        200,
    ),
    (
        "post",
        "/api/v1/mesh/access",
        "",
        Some(r#"{"agent":"a1","target":"service:web"}"#),
        200,
    ),
    ("get", "/api/v1/openapi.json", "", None, 200),
    ("get", "/api/v1/debug/bundle", "", None, 200),
    ("get", "/api/v1/log-level", "", None, 200),
    (
        "put",
        "/api/v1/log-level",
        "",
        Some(r#"{"level":"debug","for_seconds":60}"#),
        200,
    ),
    (
        "put",
        "/api/v1/log-level",
        "",
        Some(r#"{"level":"chatty"}"#),
        400,
    ),
    ("delete", "/api/v1/log-level", "", None, 200),
    (
        "put",
        "/api/v1/tunnels/{cluster}",
        "",
        Some(r#"{"addresses":["127.0.0.4:7443"],"ttl_seconds":600}"#),
        200,
    ),
    ("get", "/api/v1/tunnels", "", None, 200),
    ("delete", "/api/v1/agents/{agent}", "", None, 404),
    ("delete", "/api/v1/intercepts/{id}", "", None, 404),
    ("delete", "/api/v1/tunnels/{cluster}", "", None, 200),
    ("delete", "/api/v1/tunnels/{cluster}", "", None, 404),
    (
        "post",
        "/api/v1/agents/{agent}/kick",
        "",
        Some(r#"{"reason":"to see it come back"}"#),
        200,
    ),
    ("post", "/api/v1/acme/retry", "", Some("{}"), 200),
    (
        "post",
        "/api/v1/acme/retry",
        "",
        Some(r#"{"sites":["a.test"]}"#),
        409,
    ),
    ("get", "/api/v1/shared-config", "", None, 200),
    (
        "post",
        "/api/v1/shared-config/fetch",
        "",
        Some(r#"{"peer":"p"}"#),
        409,
    ),
    (
        "post",
        "/api/v1/shared-config/keep",
        "",
        Some(r#"{"digest":""}"#),
        409,
    ),
    ("get", "/api/v1/reload", "", None, 200),
    ("get", "/api/v1/deny", "", None, 200),
    ("get", "/api/v1/deny/matches", "?entry=agent:a1", None, 200),
    ("get", "/api/v1/person", "?address=a@example.com", None, 200),
    ("post", "/api/v1/deny", "", Some(r#"{"entry":"a1"}"#), 400),
    (
        "post",
        "/api/v1/deny",
        "",
        Some(r#"{"entry":"agent:lost"}"#),
        204,
    ),
    (
        "post",
        "/api/v1/deny/list",
        "",
        Some(r#"{"signed":["MAA="]}"#),
        400,
    ),
    (
        "post",
        "/api/v1/deny/list",
        "",
        Some(r#"{"entries":["user:left"]}"#),
        204,
    ),
    ("get", "/api/v1/deny/list", "", None, 200),
    ("delete", "/api/v1/drain", "", None, 409),
    ("post", "/api/v1/drain", "", Some("{}"), 202),
    ("delete", "/api/v1/drain", "", None, 204),
];

#[tokio::test]
async fn responses_match_the_openapi_document() -> Result {
    let mut fleet = Fleet::new(2, 1)?;
    let more = "drain_notice = \"20s\"\nexpected_agents_file = \"expected\"\n[store]\nurl = \"redb:store.redb\"\n";
    std::fs::write(fleet.dir().join("expected"), "a1\nabsent\n")?;
    fleet.start_proxy(0, 1, more)?;
    fleet.start_proxy(1, 1, "")?;
    fleet.start_agent(1, &[0], 1)?;
    let path = fleet.dir().join(format!("{}.toml", fleet.proxies[0].name));
    let config = std::fs::read_to_string(&path)?.replace("[tls]", "[tls]\ndeny = \"denied\"");
    std::fs::write(fleet.dir().join("denied"), "agent:old\n")?;
    std::fs::write(path, config)?;
    let process = fleet.proxies[0].process.as_mut().context("no proxy")?;
    process.wait_for_log("changed: tls.deny")?;
    let _signer = start_signer(&fleet)?;
    let admin = fleet.proxies[0].admin;
    let answer = get(admin, "/api/v1/openapi.json").await?;
    let document: Value = serde_json::from_slice(&answer.body)?;
    ensure!(document["openapi"] == "3.1.0", "{}", document["openapi"]);
    ensure!(document["components"]["schemas"]["ProblemKind"].is_object());

    let mut requested = BTreeSet::new();
    let mut cases = Vec::new();
    for (method, path, query, body, status) in REQUESTS {
        let url = path
            .replace("{agent}", "a1")
            .replace("{id}", "1")
            .replace("{cluster}", "b.example.com")
            + query;
        let request = Request::builder()
            .method(Method::from_bytes(method.to_uppercase().as_bytes())?)
            .uri(&url)
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(body.unwrap_or_default())))?;
        let answer = Client::connect(admin).await?.ask(request).await?;
        ensure!(
            answer.status == *status,
            "{method} {url}: {} {}",
            answer.status,
            answer.text()
        );
        let operation = &document["paths"][path][method];
        if let Some(schema) =
            schema(operation, &answer).with_context(|| format!("{method} {url}"))?
        {
            cases.push(json!({
                "what": format!("{method} {url}"),
                // The schema's references are relative to the document.
                "schema": { "allOf": [schema], "components": document["components"] },
                "answer": serde_json::from_slice::<Value>(&answer.body).context(answer.text())?,
            }));
        }
        if *status < 300 {
            requested.insert(format!("{method} {path}"));
        }
    }
    let validator = run_fed(
        command("/usr/bin/python3")?.args(["-c", VALIDATOR]),
        |stdin| serde_json::to_writer(stdin, &cases).map_err(Into::into),
    )?;
    let faults = validator.must()?.text();
    ensure!(faults.is_empty(), "{faults}");

    // Each operation of the document needs a request in `REQUESTS`.
    let paths = document["paths"].as_object().context("no paths")?;
    for (path, operations) in paths {
        for method in operations.as_object().context("no operations")?.keys() {
            let operation = format!("{method} {path}");
            // These operations need a disconnected node, a follower or a developer session, and have their own tests.
            let is_requested = requested.contains(&operation)
                || operation == "delete /api/v1/agents/{agent}"
                || operation == "delete /api/v1/absent-peers/{proxy}"
                || operation.starts_with("post /api/v1/shared-config/")
                || operation == "delete /api/v1/intercepts/{id}";
            ensure!(is_requested, "no request for {operation}");
        }
    }
    Ok(())
}

/// It never contacts its provider, because no one logs in.
fn start_signer(fleet: &Fleet) -> Result<Process> {
    fleet.issue(certs::Kind::Agent, "signer")?;
    let proxy = fleet.proxies[0].quic;
    let config = format!(
        "tls = {{ ca = 'ca.pem', cert = 'signer.pem', key = 'signer.key' }}\nagent.proxies = ['{proxy}']\n\
         [sso]\nissuer = 'https://127.0.0.1:1'\nclient_id = 'mesh'\ndomain = 'example.com'\nproxies = ['{proxy}']\n\
         [[sso.group]]\nname = 'ops'\nclaims = {{ groups = 'ops' }}\n"
    );
    fleet.write("sso.toml", &config)?;
    let mut signer = Process::start(fleet.dir(), &["certs", "serve", "--dir", "."])?;
    signer.wait_for_log("ready: renews")?;
    Ok(signer)
}

/// Prints each response that does not match its schema.
const VALIDATOR: &str = "import json, sys, jsonschema
judge = jsonschema.Draft202012Validator
for case in json.load(sys.stdin):
    judge.check_schema(case['schema'])
    for error in judge(case['schema']).iter_errors(case['answer']):
        print(case['what'], error.json_path, error.message)
";

/// The schema of a response, if it is JSON. The response's content type must be the documented one.
fn schema<'a>(operation: &'a Value, answer: &Answer) -> Result<Option<&'a Value>> {
    ensure!(
        operation.is_object(),
        "the operation is not in the document"
    );
    let responses = &operation["responses"];
    let response = responses
        .get(answer.status.to_string())
        .filter(|_| answer.status < 300)
        .unwrap_or(&responses["default"]);
    let kind = answer.headers.get("content-type");
    let kind = kind.map(|kind| kind.to_str()).transpose()?;
    let kinds = response["content"].as_object();
    let documented: Vec<&str> = kinds
        .into_iter()
        .flatten()
        .map(|(kind, _)| &**kind)
        .collect();
    ensure!(
        Vec::from_iter(kind) == documented,
        "its content is {kind:?}"
    );
    Ok(response.pointer("/content/application~1json/schema"))
}
