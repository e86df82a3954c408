//! What a new config would do to a node that runs with the installed one. After a reload, `audit.rs` logs the same
//! changes of access.

mod access;
mod admissions;
mod audit;
mod changes;
mod grants;
mod site_grants;
mod sites;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use self::access::AccessChange;
use self::changes::KeyChange;
use super::{ProxySpec, RoleSpec, Settings};

/// The effects of a new config. It contains no secrets.
#[derive(Debug, Default, Serialize)]
pub struct ReloadPlan {
    at_once: PlanStage,
    needs_restart: PlanStage,
}

/// The effects of the reload, or of the restart after it.
#[derive(Debug, Default, Serialize)]
struct PlanStage {
    changes: Vec<KeyChange>,
    access: Vec<AccessChange>,
}

impl ReloadPlan {
    /// Compares two configs as a reload does.
    pub fn new(installed: Settings, staged: Settings) -> Self {
        let is_same_node = installed.credentials().identity() == staged.credentials().identity();
        let mut plan = Self::default();
        match (installed.0.into_role(), staged.0.into_role()) {
            (RoleSpec::Proxy(old), RoleSpec::Proxy(new)) => {
                let (applied, report, ingresses) = old.reload_in_detail((*new).clone());
                plan.at_once = PlanStage {
                    changes: changes::of_proxy(
                        &report.changed,
                        &old,
                        &applied,
                        &ingresses,
                        &new.ingresses,
                    ),
                    access: access::of_proxy(&report.changed, &old, &applied),
                };
                let keys = &report.needs_restart;
                plan.needs_restart = PlanStage {
                    changes: changes::of_proxy(keys, &applied, &new, &ingresses, &new.ingresses),
                    access: access::of_proxy(keys, &applied, &new),
                };
            }
            (RoleSpec::Agent(old), RoleSpec::Agent(new)) => {
                let (applied, report) = old.apply_reload((*new).clone());
                plan.at_once = PlanStage {
                    changes: changes::of_agent(&report.changed, &old, &applied),
                    access: access::of_agent(&report.changed, &old, &applied),
                };
                plan.needs_restart = PlanStage {
                    changes: changes::of_agent(&report.needs_restart, &applied, &new),
                    access: access::of_agent(&report.needs_restart, &applied, &new),
                };
            }
            (RoleSpec::Proxy(_), RoleSpec::Agent(_)) | (RoleSpec::Agent(_), RoleSpec::Proxy(_)) => {
                return plan.rejected_for("role");
            }
        }
        if is_same_node {
            plan
        } else {
            plan.rejected_for("identity")
        }
    }

    /// Lists the access that clients gain or lose if `new` replaces `old`, whether or not that needs a restart. The text
    /// is empty if access stays the same.
    pub fn access_between(old: &ProxySpec, new: &ProxySpec) -> String {
        let changes = access::of_proxy(&[], old, new);
        if changes.is_empty() {
            return String::new();
        }
        let lines: String = changes
            .iter()
            .map(|change| format!("  {change}\n"))
            .collect();
        format!("access:\n{lines}")
    }

    /// A running node rejects the whole config if its role or identity differs.
    fn rejected_for(mut self, key: &str) -> Self {
        let later = &mut self.needs_restart;
        later.changes.insert(0, KeyChange::of(key));
        later.changes.append(&mut self.at_once.changes);
        self.at_once.access.append(&mut later.access);
        later.access.push(AccessChange::unknown(key));
        later.access.append(&mut self.at_once.access);
        self
    }
}

impl fmt::Display for ReloadPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.at_once.changes.is_empty() && self.needs_restart.changes.is_empty() {
            writeln!(f, "a reload would change nothing")?;
        }
        write_list(f, "applies at once", &self.at_once.changes)?;
        write_list(f, "access", &self.at_once.access)?;
        write_list(f, "needs a restart", &self.needs_restart.changes)?;
        write_list(f, "access after the restart", &self.needs_restart.access)
    }
}

fn write_list(f: &mut fmt::Formatter<'_>, title: &str, lines: &[impl fmt::Display]) -> fmt::Result {
    if !lines.is_empty() {
        writeln!(f, "{title}:")?;
    }
    lines.iter().try_for_each(|line| writeln!(f, "  {line}"))
}

/// The most ingresses or clients that a line about a site lists, because thousands of sites can share them.
const LISTED_MAX: usize = 8;

#[cfg(test)]
thread_local! {
    /// How often a site has been compared with an ingress or a grant.
    pub(super) static STEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

fn count_step() {
    #[cfg(test)]
    STEPS.set(STEPS.get() + 1);
}

/// Returns each name whose values differ, with its old and its new value.
fn differences<'a, T: PartialEq>(
    old: &'a BTreeMap<String, T>,
    new: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = (&'a String, Option<&'a T>, Option<&'a T>)> {
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    names
        .into_iter()
        .map(move |name| (name, old.get(name), new.get(name)))
        .filter(|(_, old, new)| old != new)
}
