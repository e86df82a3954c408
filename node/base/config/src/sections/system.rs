//! Refuses the keys that need a feature which this system lacks.

use mesh_os::{Feature, Unsupported};
use serde_json::Value;

use crate::checker::Checker;
use crate::full_key::{FullKey, key};

/// The sections that need a feature.
const SECTIONS: [(FullKey, Feature); 3] = [
    (key!(workload), Feature::Workloads),
    (key!(kubernetes), Feature::Kubernetes),
    (key!(sso), Feature::Signer),
];

/// Reports each such key. Returns `None` if there is one, because other errors would then distract from it.
pub(super) fn check_keys(check: &mut Checker<'_>) -> Option<()> {
    let results: Vec<_> = needed_features(check)
        .into_iter()
        .map(|(key, feature)| require(check, &key, feature))
        .collect();
    results.into_iter().collect()
}

/// Reports an error at `key` if this system lacks `feature`.
pub(super) fn require(check: &mut Checker<'_>, key: &FullKey, feature: Feature) -> Option<()> {
    if (check.is_supported)(feature) {
        return Some(());
    }
    let error = Unsupported(feature);
    check.reject(key, error.problem(), error.remedy())
}

fn needed_features(check: &mut Checker<'_>) -> Vec<(FullKey, Feature)> {
    if check
        .written(&key!(role))
        .is_some_and(|role| role == "proxy")
    {
        return vec![(key!(role), Feature::Proxy)];
    }
    // `mesh config show` writes an empty list for a repeated section that is not used.
    let is_used = |value: &Value| !value.as_array().is_some_and(Vec::is_empty);
    let sections = SECTIONS
        .into_iter()
        .filter(|(key, _)| check.written(key).is_some_and(is_used));
    let mut needed: Vec<_> = sections.collect();
    let rules = (0..check.list_len(&key!(agent.allow))).map(|index| key!(agent.allow[index]));
    let services = (0..check.list_len(&key!(service))).map(|index| key!(service[index].address));
    for key in rules.chain(services).chain([key!(admin.listen)]) {
        let address = check.written(&key).and_then(Value::as_str);
        if address.is_some_and(|address| address.starts_with("unix:/")) {
            needed.push((key, Feature::UnixSockets));
        }
    }
    needed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::errors::Report;
    use crate::origins::Origins;

    #[test]
    fn keys_that_need_a_missing_feature_are_refused() {
        let sockets = json!({
            "agent": { "allow": ["unix:22", "unix:/run/a"] },
            "service": [{ "address": "127.0.0.1:1" }, { "address": "unix:/run/a" }],
            "admin": { "listen": "unix:/run/admin" },
        });
        let sections = json!({ "workload": [{}], "kubernetes": {}, "sso": {} });
        for (written, keys) in [
            (json!({ "role": "agent", "agent": { "allow": "a:22" } }), ""),
            (json!({ "workload": [] }), ""),
            (json!({ "role": "proxy", "sso": {} }), "role"),
            (sections, "workload kubernetes sso"),
            (sockets, "agent.allow[1] service[1].address admin.listen"),
        ] {
            let (origins, mut report) = (Origins::default(), Report::default());
            let mut check = Checker::new(written, &origins, &mut report, 0);
            let needed = needed_features(&mut check);
            let found: Vec<_> = needed.iter().map(|(key, _)| &**key).collect();
            assert_eq!(found.join(" "), keys);
            assert!(check_keys(&mut check).is_some());
            check.is_supported = |_| false;
            assert_eq!(check_keys(&mut check).is_some(), keys.is_empty());
            assert_eq!(report.errors.len(), found.len());
        }
    }
}
