//! Decides which names may be ordered on demand, so that a domain stays within the authority's limit of new names.
//! All times are in Unix seconds.
//!
//! A domain has `proxy.acme_names_per_week` places. A name takes one while it is being ordered, and for a week after
//! its first certificate. Configured names take places too, but never wait for one. Renewals and failed orders take
//! none, because Let's Encrypt does not count them.

use std::collections::{BTreeMap, BTreeSet};

use certs::format_utc;
use mesh_api::admin_api::{Problem, ProblemKind};

use super::schedule::{Demand, NameState};

const WEEK_SECS: i64 = 7 * 86_400;

/// How long the failure of a name is kept, so that an agent does not end its wait by announcing it again.
const FAILURE_KEPT_SECS: u64 = 86_400;

/// The most names that a proxy keeps on demand.
pub(super) const ON_DEMAND_NAMES_MAX: usize = 4096;

/// From this share of the places, in percent, a domain is reported.
const NEAR_PERCENT: usize = 80;

/// The use of the places of all domains.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Quotas {
    /// 0 while the proxy cannot count the names.
    places: usize,
    domains: BTreeMap<String, DomainUse>,
    /// The number of names that the proxy keeps on demand.
    kept: usize,
    /// The announced names that may be ordered or renewed.
    pub(super) admitted: BTreeSet<String>,
    /// The other announced names.
    pub(super) waiting: BTreeSet<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct DomainUse {
    taken: usize,
    /// When the first of these places becomes free, if that is known.
    next_free: Option<i64>,
}

/// Returns the last two labels. An authority counts by the registered domain, which has at least these. Counting by
/// them can therefore join two domains, but never splits one.
fn domain(name: &str) -> &str {
    let dot = name.rmatch_indices('.').nth(1);
    dot.map_or(name, |(at, _)| &name[at + 1..])
}

/// Returns when the place of a name becomes free, if a certificate or an open order has taken one.
fn place_until(known: &NameState, directory: &str, now: i64) -> Option<i64> {
    let ordered = known.resumable_order(directory).map(|it| it.created_at);
    // A time that is far in the future was recorded with a wrong clock.
    let ordered = ordered.filter(|at| *at < now + WEEK_SECS && !known.is_certified(directory, now));
    let issued = known.certificate_from(directory);
    let since = issued.map(|it| it.first_issued_at()).max(ordered)?;
    Some(since.saturating_add(WEEK_SECS)).filter(|until| now < *until)
}

/// Whether a name that no agent announces may be forgotten, with its files. A certificate must also have expired by
/// `last_issue`, a time of the authority, so that a wrong clock deletes none.
pub(super) fn is_obsolete(known: &NameState, directory: &str, now: i64, last_issue: i64) -> bool {
    let (mut certificate, mut wait) = (known.certificate.iter(), known.wait.iter());
    certificate.all(|it| it.not_after < now.min(last_issue))
        && wait.all(|it| now.abs_diff(it.failed_at) > FAILURE_KEPT_SECS)
        && place_until(known, directory, now).is_none()
}

impl Quotas {
    pub(super) fn new(
        names: &BTreeMap<String, NameState>,
        announced: &BTreeSet<String>,
        places: usize,
        directory: &str,
        now: i64,
    ) -> Self {
        let mut quotas = Self {
            places,
            ..Self::default()
        };
        // The order of such a name is about to be opened.
        let is_untried = |known: &NameState| known.wait.is_none() && known.deferred_until == 0;
        let (mut admitted, mut ordered, mut others) = (Vec::new(), Vec::new(), Vec::new());
        for (name, known) in names {
            let until = place_until(known, directory, now);
            let is_configured = known.demand == Demand::Configured;
            let is_certified = known.is_certified(directory, now);
            quotas.kept += usize::from(!is_configured);
            if is_configured || is_certified {
                admitted.extend((!is_configured && announced.contains(name)).then_some(name));
                if until.is_some() || (!is_certified && is_untried(known)) {
                    quotas.take(name, until);
                }
            } else if until.is_some() {
                ordered.push((name, until));
            } else if announced.contains(name) {
                others.push(name);
            }
        }
        // Peers may have filled the domain since these orders.
        for (name, until) in ordered {
            admitted.extend((quotas.has_room(name) && announced.contains(name)).then_some(name));
            quotas.take(name, until);
        }
        others.extend(announced.iter().filter(|it| !names.contains_key(*it)));
        for name in others {
            let known = names.get(name);
            if (known.is_some() || quotas.kept < ON_DEMAND_NAMES_MAX) && quotas.has_room(name) {
                quotas.kept += usize::from(known.is_none());
                admitted.push(name);
                // Failed names cannot overfill the domain, because the places are counted before each order.
                if known.is_none_or(is_untried) {
                    quotas.take(name, Some(now + WEEK_SECS));
                }
            }
        }
        quotas.admitted = admitted.into_iter().cloned().collect();
        quotas.waiting = announced.difference(&quotas.admitted).cloned().collect();
        quotas
    }

    fn has_room(&self, name: &str) -> bool {
        let used = self.domains.get(domain(name));
        used.map_or(0, |it| it.taken) < self.places
    }

    fn take(&mut self, name: &str, until: Option<i64>) {
        let used = self.domains.entry(domain(name).to_owned()).or_default();
        used.taken += 1;
        used.next_free = used.next_free.into_iter().chain(until).min();
    }

    /// Returns when a place in the domain of `name` becomes free, if that is known.
    pub(super) fn next_free(&self, name: &str) -> Option<i64> {
        self.domains.get(domain(name))?.next_free
    }

    /// Returns a problem for each limit that is near. `wildcards` are the names of the sites with `acme_on_demand`.
    pub(super) fn problems<'a>(&self, wildcards: impl Iterator<Item = &'a str>) -> Vec<Problem> {
        const WILDCARD: &str = "or give the ingress a wildcard certificate from a file";
        let is_near = |used: usize, limit: usize| used * 100 >= limit * NEAR_PERCENT;
        if self.places == 0 && !self.waiting.is_empty() {
            let what = "new names get no certificate on demand, because the proxy cannot count them in its state directory";
            let remedy = "make proxy.state_dir readable and writable; the log has the error";
            return vec![Problem::new(ProblemKind::AcmeLimit, what.into(), remedy)];
        }
        let mut problems = Vec::new();
        for name in wildcards.map(domain).collect::<BTreeSet<_>>() {
            let used = self.domains.get(name);
            let Some(used) = used.filter(|it| self.places > 0 && is_near(it.taken, self.places))
            else {
                continue;
            };
            let mut what = format!(
                "{} of the {} new names that ACME may order in a week are used in {name}",
                used.taken, self.places
            );
            let mut waiting = self.waiting.iter().filter(|it| domain(it) == name);
            if let Some(first) = waiting.next() {
                what += &match waiting.count() {
                    0 => format!(", so {first} waits for its certificate"),
                    more => format!(", so {first} and {more} more wait for their certificates"),
                };
            }
            let wait = used.next_free.map(format_utc);
            let wait = wait.map_or_else(String::new, |time| format!("wait until {time}, "));
            let remedy = format!(
                "{wait}raise proxy.acme_names_per_week if the authority allows more, {WILDCARD}"
            );
            problems.push(Problem::new(ProblemKind::AcmeLimit, what, remedy));
        }
        if is_near(self.kept, ON_DEMAND_NAMES_MAX) {
            let what = format!(
                "the proxy has {} of at most {ON_DEMAND_NAMES_MAX} names with acme_on_demand",
                self.kept
            );
            let remedy = format!("wait until the certificates of unused names expire, {WILDCARD}");
            problems.push(Problem::new(ProblemKind::AcmeLimit, what, remedy));
        }
        problems
    }
}

#[cfg(test)]
mod tests;
