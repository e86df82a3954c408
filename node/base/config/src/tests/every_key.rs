//! Checks for all declared keys that plans and digests have them.

mod cases;

use self::cases::{Case, cases, sources_of};
use super::config_digest::load_as_binary;
use crate::key::Effect;
use crate::testing::Files;
use crate::{ReloadPlan, Settings};

/// The keys that a plan shows under the name of their effect.
const SHOWN_AS: [(&str, &str); 8] = [
    ("name", "identity"),
    ("cluster", "identity"),
    ("join", "tls.cert"),
    ("include", "log.level"),
    ("tls.key", "tls.cert"),
    ("site.open", "site.auth"),
    ("kubernetes.namespaces", "kubernetes.namespace"),
    ("kubernetes.tap_image", "kubernetes.tap"),
];

/// The keys whose cases leave the digest of a config as it is: the identity, the node's own addresses and files, the
/// sources of other keys, and secrets.
const NOT_IN_DIGEST: [&str; 21] = [
    "name",
    "join",
    "tls.ca",
    "tls.cert",
    "tls.key",
    "tls.deny",
    "kubernetes.secret",
    "quic.listen",
    "quic.advertise",
    "quic.peer_advertise",
    "quic.websocket_listen",
    "admin.listen",
    "proxy.peers",
    "proxy.state_dir",
    "agent.state_dir",
    "proxy.serve_config",
    "proxy.follow",
    "store.url",
    "ingress.tls.cert",
    "ingress.tls.key",
    "sso.web_client_secret_file",
];

/// Whether `key` is `outer`, or a key of that table.
fn is_within(key: &str, outer: &str) -> bool {
    key == outer || key.starts_with(&format!("{outer}."))
}

/// Returns an error unless the plan shows the key of `case`, in the stage that its declaration names.
fn check_plan(case: &Case, old: Settings, new: Settings) -> Result<(), String> {
    let plan = ReloadPlan::new(old, new);
    let stage = match case.declared.effect {
        Effect::AtOnce | Effect::NewConnections => "at_once",
        Effect::Restart => "needs_restart",
    };
    let other_name = SHOWN_AS.iter().find(|(key, _)| *key == case.key);
    let key = other_name.map_or(case.key.as_str(), |(_, name)| name);
    let json = serde_json::to_value(&plan).unwrap();
    let shows_key = json[stage]["changes"]
        .as_array()
        .unwrap()
        .iter()
        .any(|change| {
            // As in `trust (of a.example.com)`.
            let name = change["key"].as_str().unwrap().split(' ').next().unwrap();
            match change["fields"].as_array() {
                Some(fields) => fields
                    .iter()
                    .any(|field| is_within(key, &format!("{name}.{}", field.as_str().unwrap()))),
                None => is_within(key, name) && (name != "site" || change["action"] != "changed"),
            }
        });
    if shows_key {
        return Ok(());
    }
    Err(format!("expected it in {stage}, but got:\n{plan}"))
}

fn check_all(check: fn(&Case) -> Result<(), String>) {
    let files = Files::new();
    let mut failures = Vec::new();
    for case in cases(&files) {
        if let Err(error) = check(&case) {
            failures.push(format!("{}: {error}", case.key));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_plan_shows_each_key_with_its_declared_effect() {
    check_all(|case| {
        check_plan(
            case,
            case.old.clone().into_settings(),
            case.new.clone().into_settings(),
        )
    });
}

#[test]
fn each_key_changes_the_digest_unless_a_host_has_its_own() {
    let files = Files::new();
    let digest =
        |values: &serde_json::Value| load_as_binary(&sources_of(&files, values)).config_digest();
    let mut unexpected = cases(&files);
    unexpected.retain(|case| {
        (digest(&case.old_values) == digest(&case.new_values))
            != NOT_IN_DIGEST.contains(&&*case.key)
    });
    let keys: Vec<&str> = unexpected.iter().map(|case| &*case.key).collect();
    assert_eq!(keys, [""; 0]);
}
