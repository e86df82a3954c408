//! Warns of users who may dial the target of a site with `auth.sso`. They need no login there, and can send the identity
//! headers of any person.

use std::collections::BTreeMap;

use mesh_io::message::list_first;
use mesh_proto::grant::{Grant, Permission, Policy};
use mesh_proto::remedy::Remedy;
use serde_json::json;

use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::rights::texts;
use crate::{Coverage, KnownClusters, Site, Via, WarningKind};

/// Bounds the time of a load. A site is compared only with the distinct grants for its agent, so this needs about a
/// thousand of each on one agent.
const COMPARISONS_MAX: usize = 1_000_000;

const WARNINGS_MAX: usize = 16;

/// The most sites, and the most users, that a warning names.
const NAMES_MAX: usize = 3;

pub(super) fn warn(
    check: &mut Checker<'_>,
    clusters: KnownClusters<'_>,
    grants: &[Grant],
    sites: &[&Site],
) {
    if sites.is_empty() {
        return;
    }
    let mut warn = |key: &FullKey, text: Remedy| check.warn_of(WarningKind::SsoBypass, key, text);
    let scopes = distinct_scopes(grants);
    let policy = Policy::new(
        clusters.own.clone(),
        scopes.iter().map(|it| grants[it[0]].clone()).collect(),
    );
    let mut covered = BTreeMap::<usize, Vec<&str>>::new();
    let mut comparisons = 0;
    for site in sites {
        if comparisons > COMPARISONS_MAX {
            warn(
                &key!(grant),
                Remedy::from(
                    "there are too many to compare with all sites that have auth.sso: check with ",
                )
                .command("access --agent NAME")
                .then(" that no user may dial their targets"),
            );
            break;
        }
        for scope in covering(&policy, clusters, site, &mut comparisons) {
            let labels = covered.entry(scope).or_default();
            // The agent and the standby can have the same grant.
            if labels.last() != Some(&site.label.as_str()) {
                labels.push(&site.label);
            }
        }
    }
    let mut found = covered
        .iter()
        .flat_map(|(scope, labels)| scopes[*scope].iter().map(move |at| (*at, labels)));
    for (position, labels) in found.by_ref().take(WARNINGS_MAX) {
        let users = Vec::from_iter(grants[position].who.iter().filter(|it| it.kind() == "user"));
        let risk = risk(&list_first(&users, NAMES_MAX), labels);
        warn(
            &key!(grant[position]),
            Remedy::from(format!("{risk}: visitors need no grant, so limit this one to other agents or services, as in ")).entry("targets", json!(["service:ssh"])),
        );
    }
    if let further @ 1.. = found.count() {
        warn(
            &key!(grant),
            Remedy::from(format!("{further} more grants let users bypass auth.sso: "))
                .command("access --agent NAME")
                .then(" lists them"),
        );
    }
}

fn risk(who: &str, sites: &[&str]) -> String {
    let sites = list_first(sites, NAMES_MAX);
    format!(
        "{who} can bypass the login of {sites} with `mesh forward`, and pose as any person there"
    )
}

fn lets_users_dial(grant: &Grant) -> bool {
    grant.may.contains(&Permission::Dial) && grant.who.iter().any(|it| it.kind() == "user")
}

/// Groups the positions of the users' grants by their agents and targets. Administrators are trusted: every cluster
/// starts with one who may dial everything.
fn distinct_scopes(grants: &[Grant]) -> Vec<Vec<usize>> {
    let mut scopes = BTreeMap::<_, Vec<usize>>::new();
    for (position, grant) in grants.iter().enumerate() {
        if lets_users_dial(grant) && !grant.may.contains(&Permission::Admin) {
            let scope = [
                grant.agents.as_deref().map(texts),
                grant.targets.as_deref().map(texts),
            ];
            scopes.entry(scope).or_default().push(position);
        }
    }
    scopes.into_values().collect()
}

/// Returns the positions of the grants of `policy` that cover a destination of `site`.
fn covering(
    policy: &Policy,
    clusters: KnownClusters<'_>,
    site: &Site,
    comparisons: &mut usize,
) -> Vec<usize> {
    let mut found = Vec::new();
    for offer in Via::Site(site).offers(clusters, None) {
        for (position, grant) in policy.dial_grants_for(None, offer.agents()) {
            *comparisons += 1;
            if offer.coverage(grant) != Coverage::Nothing {
                found.push(position);
            }
        }
    }
    found
}
