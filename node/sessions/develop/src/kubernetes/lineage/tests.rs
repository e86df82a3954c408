use mesh_config::testing::Files;
use serde_json::json;

use super::*;

const AGENT: &str = r#"
[agent]
proxies = ["127.0.0.1:1"]
allow = ["127.0.0.1:1"]
[kubernetes]
namespace = "shop"
"#;

/// `owner` is the controller of the pod `p`, as `KIND/NAME`.
fn pod(owner: &str, custom: Option<CustomOwner>) -> Lineage {
    let (kind, name) = owner.split_once('/').unwrap();
    let owners = json!([{"kind": kind, "name": name, "controller": true}]);
    let owners = serde_json::from_value(owners).unwrap();
    Lineage::new(WorkloadKind::Pod, "p", &owners, custom)
}

fn custom(kind: &str, name: &str, is_nearest: bool) -> CustomOwner {
    CustomOwner {
        kind: Some(kind.to_owned()).filter(|kind| !kind.is_empty()),
        name: name.into(),
        is_nearest,
        has_namesake: Some(false),
    }
}

/// Each table is `NAME`, `NAME:KIND`, `NAME=FILE` with a file of variables, or `*+EXTRA_KIND`.
fn with_tables<T>(tables: &str, check: impl FnOnce(Tables<'_>) -> T) -> T {
    let table = |short: &str| {
        let keys = short.replace('=', "'\nenv_files = '");
        let keys = keys.replace(':', "'\nkind = '");
        let keys = keys.replace('+', "'\nextra_kinds = '");
        format!("[[workload]]\nwho = ['user:*']\nname = '{keys}'\n")
    };
    let tables = String::from_iter(tables.split(' ').map(table));
    check(Tables {
        sessions: &Files::new().agent(&format!("{AGENT}{tables}")).sessions,
        namespace: &"shop".parse().unwrap(),
        own_namespace: "mesh",
    })
}

#[test]
fn sessions_and_taps_find_the_same_tables() {
    let member = pod("StatefulSet/db", None);
    let run = pod("Job/report-29384756", None);
    let rollout = pod("ReplicaSet/web-5d8f", Some(custom("Rollout", "web", true)));
    let unread = pod("ReplicaSet/web-5d8f", Some(custom("", "web", true)));
    let revision = pod("ReplicaSet/app-5d8f", Some(custom("Revision", "v1", false)));
    let database = pod("Cluster/pg", Some(custom("Cluster", "pg", true)));
    let beside_deployment = CustomOwner {
        has_namesake: Some(true),
        ..custom("Cluster", "pg", true)
    };
    let unchecked = CustomOwner {
        has_namesake: None,
        ..beside_deployment.clone()
    };
    let unchecked = pod("Cluster/pg", Some(unchecked));
    let kruise = pod("StatefulSet/db", Some(custom("StatefulSet", "db", true)));
    let namesake = pod("Cluster/pg", Some(beside_deployment));
    // The tables of the config, those that decide about intercepts, and the names that start a session.
    for (lineage, config, for_taps, for_sessions) in [
        (&member, "*", "*", "db"),
        (&member, "p", "p", "p"),
        (&member, "p db *", "p db", "p db"),
        (&member, "db:Deployment *", "", ""),
        (
            &run,
            "report-29384756",
            "report-29384756",
            "report-29384756",
        ),
        (&rollout, "*", "", ""),
        (&rollout, "p", "p", "p"),
        (&rollout, "web *", "web", "web"),
        (&rollout, "web:Rollout *", "web", "web"),
        (&rollout, "web:CloneSet *", "", ""),
        (&rollout, "*+Rollout", "*", "web"),
        (&rollout, "*:Rollout", "*", "web"),
        (&rollout, "*+CloneSet", "", ""),
        (&unread, "web:Rollout", "web", "web"),
        (&unread, "*+Rollout", "", ""),
        (&revision, "*", "*", "app"),
        (&revision, "*+Revision", "* *", "app v1"),
        (&revision, "v1 *", "v1", "v1"),
        (&revision, "v1 app", "app", "app"),
        (&database, "*", "", ""),
        (&database, "*+Cluster", "*", "pg"),
        (&database, "p *", "p", "p"),
        (&database, "pg *", "pg", "pg"),
        (&database, "pg=env *", "", ""),
        (&unchecked, "pg *", "", ""),
        (&kruise, "*:StatefulSet", "", ""),
        (&kruise, "db:StatefulSet", "db", "db"),
        (&namesake, "pg *", "", ""),
        (&namesake, "pg:Cluster *", "pg", "pg"),
    ] {
        with_tables(config, |tables| {
            let offers = lineage.offers(tables);
            let found = offers.iter().map(|offer| offer.table.name.to_string());
            assert_eq!(Vec::from_iter(found).join(" "), for_taps, "{config}");
            let names = "p db report report-29384756 web app v1 pg".split(' ');
            let found = names.filter(|name| lineage.check_name(tables, name).is_ok());
            assert_eq!(Vec::from_iter(found).join(" "), for_sessions, "{config}");
        });
    }
}

#[test]
fn a_refusal_leads_to_a_name_or_setting_that_works() {
    let rollout = pod("ReplicaSet/web-5d8f", Some(custom("Rollout", "web", true)));
    let unread = pod("ReplicaSet/web-5d8f", Some(custom("", "web", true)));
    let revision = pod("ReplicaSet/app-5d8f", Some(custom("Revision", "v1", false)));
    let add = "the Rollout web is not offered: add Rollout to workload.extra_kinds, or name web in a [[workload]]";
    for (lineage, config, name, expected) in [
        (&rollout, "*", "web", add),
        (&rollout, "*", "p", add),
        (
            &rollout,
            "*+Rollout",
            "p",
            "p belongs to the Rollout web: use that name",
        ),
        (&unread, "*+Rollout", "web", "needs `get` on replicasets"),
        (
            &revision,
            "v1 *",
            "app",
            "app belongs to the Revision v1: use that name",
        ),
        (&revision, "v1 app", "v1", "belong to the Deployment app"),
    ] {
        let why = with_tables(config, |tables| {
            lineage.check_name(tables, name).unwrap_err()
        });
        assert!(why.contains(expected), "{config} {name}: {why}");
    }
}
