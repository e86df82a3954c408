//! Names the settings of an earlier run that a run with `--replace` gives up, because it lacks their options.

use std::collections::BTreeSet;

use mesh_proto::name::Cluster;
use serde_json::Value;

use super::SsoArgs;

/// Compares the table `[sso]` before and after the run. `cluster` is the default of `--domain`.
pub(super) fn at_signer(
    args: &SsoArgs,
    cluster: &Cluster,
    old: &Value,
    new: &Value,
) -> Vec<String> {
    let has_domain = args.domain.is_some() || old["domain"] == cluster.as_str();
    let options = [
        (
            "client_secret_file",
            "--client-secret-file",
            args.client_secret_file.is_some(),
        ),
        ("ca", "--provider-ca", args.provider_ca.is_some()),
        ("domain", "--domain", has_domain),
        (
            "other_domains",
            "--other-domain",
            !args.other_domain.is_empty(),
        ),
        ("proxies", "--proxy", !args.proxy.is_empty()),
        ("scopes", "--scope", !args.scope.is_empty()),
        ("name_claim", "--name-claim", args.name_claim.is_some()),
        ("trust_email", "--trust-email", args.trust_email),
        ("redirect", "--redirect", args.redirect.is_some()),
        ("device", "--device", args.device),
        ("contact", "--contact", args.contact.is_some()),
    ];
    let mut warnings = Vec::new();
    for (key, option, is_given) in options {
        if !is_given && !old[key].is_null() && old[key] != new[key] {
            warnings.push(warning(&format!("sso.{key} = {}", old[key]), option));
        }
    }
    for group in group_names(old).difference(&group_names(new)) {
        warnings.push(warning(
            &format!("the rule for group:{group}"),
            "its --group",
        ));
    }
    warnings
}

/// Compares the name of the site for logins before and after the run.
pub(super) fn at_proxy(args: &SsoArgs, old: Option<&str>, new: &str) -> Option<String> {
    let old = old.filter(|old| args.site.is_none() && *old != new)?;
    Some(warning(&format!("the login at {old}"), "--site"))
}

fn group_names(sso: &Value) -> BTreeSet<&str> {
    let rules = sso["group"].as_array().into_iter().flatten();
    rules.filter_map(|rule| rule["name"].as_str()).collect()
}

fn warning(setting: &str, option: &str) -> String {
    format!("this run drops {setting}: to keep that, repeat the command with {option}")
}
