//! Checks for all declared keys that plans and embedding programs have them.

#![allow(deprecated, reason = "the released views are tested")]

mod cases;

use self::cases::{Case, cases};
use crate::config::key::Effect;
use crate::config::testing::Files;
use crate::config::{Extensions, Loaded, ReloadPlan, SessionsConfig, Settings};

/// It only permits the absence of `auth`, and changes no setting.
const ONLY_CHECKED: &str = "ingress.open";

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

/// The keys that a config loses when a program changes it, as in all releases. No new restriction may be among them,
/// except one of an ingress, a site or a session, which is lost together with what it restricts.
const ADDITIONS: [&str; 14] = [
    "ingress",
    "site",
    "workload",
    "kubernetes",
    "sets",
    "service.port",
    "service.aliases",
    "service.listen",
    "service.check",
    "service.check_host",
    "service.check_status",
    "agent.namespace",
    "agent.state_dir",
    "proxy.share_acme_keys",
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
    if shows_key == (case.key != ONLY_CHECKED) {
        return Ok(());
    }
    Err(format!("expected it in {stage}, but got:\n{plan}"))
}

/// Returns an error unless `found` has all settings of `loaded`.
fn check_same(loaded: &Loaded, mut found: Settings) -> Result<(), String> {
    let expected = loaded.clone().into_settings();
    found.0.is_from_view = false;
    // The text has the fields that a reload does not compare, and the plan has the secrets that the text hides.
    let is_same_text = format!("{expected:?}") == format!("{found:?}");
    let plan = ReloadPlan::new(expected, found).to_string();
    if is_same_text && plan == "a reload would change nothing\n" {
        return Ok(());
    }
    Err(format!("the settings differ: {plan}"))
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
fn a_start_and_a_reload_with_a_loaded_config_lose_no_key() {
    check_all(|Case { old, new, .. }| {
        check_same(new, new.config.clone().into())?;
        for (before, after) in [(old, new), (new, old)] {
            let running = Extensions::of(before.config.clone().into());
            let extensions = running.for_reload(&before.config.common().credentials, &after.config);
            check_same(after, extensions.merge(after.config.clone()))?;
        }
        Ok(())
    });
}

#[test]
fn a_changed_config_loses_only_additions_and_those_as_a_whole() {
    check_all(|case| {
        let [old, new] = [&case.old, &case.new].map(|loaded| {
            let mut config = loaded.config.clone();
            config.common_mut().drain_deadline *= 2;
            Settings::from(config)
        });
        let loaded = case.new.clone().into_settings().0.ingresses;
        if !new
            .0
            .ingresses
            .iter()
            .all(|it| loaded.contains(it) && it.is_plain())
            || new.0.sites.iter().count() > 0
            || *new.sessions() != SessionsConfig::default()
            || new.renewal().files.is_some()
        {
            return Err("the node has more than the program saw".into());
        }
        if ADDITIONS.iter().any(|outer| is_within(&case.key, outer)) {
            return Ok(());
        }
        check_plan(case, old, new)
    });
}
