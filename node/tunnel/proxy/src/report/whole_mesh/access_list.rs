//! `/api/v1/mesh/access-list`: the rows of all proxies, and the proxies that lack each.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use mesh_api::admin_api::{
    AccessList, AccessListQuery, AccessNote, AccessPath, AccessRow, AccessRule, Coverage,
    MissingProxy, ProblemKind,
};
use mesh_proto::actor::Actor;
use mesh_proto::name::NodeName;

use super::{Query, Reader, add_name};
use crate::peers::reads::ReadError;
use crate::report::ProxyReporter;
use crate::report::access_list::{AccessFilter, AccessPart, ROWS_MAX};
use crate::router::Destination;

/// The most rows of all proxies together.
const MERGED_ROWS_MAX: usize = 2 * ROWS_MAX;

impl ProxyReporter {
    /// Who can reach what, at all proxies.
    ///
    /// # Errors
    /// Returns the message for an invalid parameter.
    pub async fn mesh_access_list(
        &self,
        reader: Reader<'_>,
        mut query: AccessListQuery,
    ) -> Result<AccessList, String> {
        if let Some(Ok(mut actor)) = query.who.as_deref().map(Actor::from_list) {
            self.add_connected_groups(reader.caller, &mut actor).await;
            query.who = Some(actor.to_list());
        }
        let filter = AccessFilter::parse(&query)?;
        let own = self.access_part(&filter).await;
        let known = digest(&own);
        let mut merged = MergedAccess::default();
        merged.add(self.settings.name.as_str(), own);
        let add = |proxy: &str, part: AccessPart| merged.add(proxy, part);
        let coverage = self
            .gather(reader, Query::AccessList { query, known }, add)
            .await;
        // Equal rows can hide a difference, such as two passwords with one name.
        for problem in self.problems() {
            if problem.is(ProblemKind::AccessDiffers) || problem.is(ProblemKind::DenyListsDiffer) {
                merged.notes.insert(AccessNote {
                    kind: problem.kind_name().to_owned(),
                    text: problem.what,
                });
            }
        }
        let mut list = merged.finish(coverage);
        list.unknown_agent = self.unknown_agent(&filter).map(|name| name.to_string());
        Ok(list)
    }

    /// Returns the agent that `filter` selects, if it is one of this cluster that is neither connected, offline nor
    /// expected.
    fn unknown_agent(&self, filter: &AccessFilter) -> Option<NodeName> {
        let Destination::Agent(name) = self.router.access.resolve(filter.agent.as_ref()?)? else {
            return None;
        };
        let is_expected = self.directory.absent.expected().contains(&name);
        self.agent(&name, is_expected).is_none().then_some(name)
    }

    /// Leaves out the rows if their digest is `known`, so that equal proxies send little.
    pub(super) async fn access_part_for_peer(
        &self,
        query: &AccessListQuery,
        known: u64,
    ) -> Result<AccessPart, String> {
        let filter = AccessFilter::parse(query)?;
        let mut part = self.access_part(&filter).await;
        if digest(&part) == known {
            part.rows = None;
        }
        Ok(part)
    }
}

/// Another build may compute another value, and then sends its rows.
fn digest(part: &AccessPart) -> u64 {
    let mut hasher = DefaultHasher::new();
    for (path, _) in part.rows.iter().flatten() {
        path.hash(&mut hasher);
    }
    hasher.finish()
}

#[derive(Default)]
struct MergedAccess {
    /// Each proxy with the number of the part that has its rows. That of the queried proxy is 0.
    proxies: BTreeMap<String, usize>,
    /// The rules, and the numbers of the parts with the row.
    rows: BTreeMap<AccessPath, (Vec<AccessRule>, Vec<usize>)>,
    truncated: Vec<String>,
    notes: BTreeSet<AccessNote>,
}

impl MergedAccess {
    /// The first call must be that of the queried proxy.
    fn add(&mut self, proxy: &str, mut part: AccessPart) {
        let number = part.rows.as_ref().map_or(0, |_| self.proxies.len());
        self.proxies.insert(proxy.to_owned(), number);
        self.notes.extend(part.notes);
        for (path, rules) in part.rows.into_iter().flatten() {
            if self.rows.len() < MERGED_ROWS_MAX || self.rows.contains_key(&path) {
                let row = self.rows.entry(path).or_insert((rules, Vec::new()));
                row.1.push(number);
            } else {
                part.is_truncated = true;
            }
        }
        if part.is_truncated {
            add_name(&mut self.truncated, proxy);
        }
    }

    fn finish(self, mut coverage: Coverage) -> AccessList {
        let mut rows = Vec::new();
        for (path, (rules, parts)) in self.rows {
            let (mut only_at, mut not_at) = (Vec::new(), Vec::new());
            if !self.proxies.values().all(|part| parts.contains(part)) {
                for (proxy, part) in &self.proxies {
                    if parts.contains(part) {
                        only_at.push(proxy.clone());
                    } else if !self.truncated.contains(proxy) {
                        not_at.push(proxy.clone());
                    }
                }
            }
            rows.push(AccessRow {
                path,
                rules,
                only_at,
                not_at,
            });
        }
        rows.sort_by_key(|row| row.not_at.is_empty());
        for proxy in &self.truncated {
            coverage.add_missing(MissingProxy {
                why:
                    "it has too many rows to list them all: select a principal, an agent or a site"
                        .to_owned(),
                ..ReadError::TooLarge.at(proxy)
            });
        }
        let notes = self.notes.into_iter().collect();
        AccessList {
            rows,
            notes,
            unknown_agent: None,
            coverage,
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    peer_access,
    [
        r#"{"is_truncated":false,"notes":[{"kind":"groups","text":""}],"rows":[[{"kind":"site","via":"a.test/",
        "who":"anyone","agent":"a1","target":"service:web","needs":["sso"]},[{"kind":"default"}]]]}"#
    ],
    |json: &[u8]| {
        let mut merged = MergedAccess::default();
        for proxy in ["p3", "p2"] {
            let Ok(part) = serde_json::from_slice::<AccessPart>(json) else {
                return;
            };
            merged.add(proxy, part);
        }
        for row in merged.finish(Coverage::default()).rows {
            assert!(row.only_at.is_empty() && row.not_at.is_empty());
        }
    }
);
