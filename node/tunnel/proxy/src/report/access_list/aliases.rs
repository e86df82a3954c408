//! Finds the services that a row covers only by their alias, which its target does not show.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mesh_api::admin_api::AccessNote;
use mesh_proto::grant::{AgentPattern, DialScope, glob_intersection};
use mesh_proto::name::NodeName;
use tokio::task::yield_now;

use super::Listing;

/// The most aliases that one proxy names.
const NOTES_MAX: usize = 100;

/// The number of agents or targets after which other tasks of the thread can run.
const ITEMS_PER_TURN: usize = 16;

/// Joins the patterns of a row's agent or target that must all match.
const BOTH: &str = " & ";

/// The offers of each alias. The alias is written as a target.
type Aliases = BTreeMap<String, BTreeSet<AliasOffer>>;

/// An agent that has an alias.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct AliasOffer {
    agent: NodeName,
    /// The main name at that agent, written as a target.
    name: String,
    alias_has_port: bool,
}

/// The agents of the rows that have one target.
#[derive(Default)]
struct RowAgents<'a> {
    names: BTreeSet<&'a str>,
    patterns: BTreeSet<&'a str>,
}

impl Listing<'_> {
    /// Only the agents that are connected here have announced their aliases. Each peer adds the notes for its own.
    pub(super) async fn alias_notes(&self) -> Vec<AccessNote> {
        let targets = self.service_targets();
        let mut notes = Vec::new();
        if targets.is_empty() {
            return notes;
        }
        let aliases = self.aliases().await;
        for (index, (target, agents)) in targets.iter().enumerate() {
            if index.is_multiple_of(ITEMS_PER_TURN) {
                yield_now().await;
            }
            for (alias, offers) in covered_aliases(&aliases, target) {
                for offer in offers {
                    let AliasOffer { agent, name, .. } = offer;
                    // The agent refuses `NAME-PORT` to a client whose grant only has a pattern for it.
                    let is_refused = target.contains('*') && offer.alias_has_port;
                    if is_refused || covers(target, name) || !self.has_agent(agents, agent) {
                        continue;
                    }
                    if notes.len() == NOTES_MAX {
                        notes.push(note(
                            "the rows cover further services by an alias: select a principal, an agent or a site".to_owned(),
                        ));
                        return notes;
                    }
                    notes.push(note(format!(
                        "{target} covers {name} of {agent} by its alias, {alias}"
                    )));
                }
            }
        }
        notes
    }

    fn service_targets(&self) -> BTreeMap<&str, RowAgents<'_>> {
        let mut targets = BTreeMap::<&str, RowAgents<'_>>::new();
        for path in self.rows.keys() {
            if path.target.contains("service:") {
                let agents = targets.entry(&path.target).or_default();
                if path.agent.parse::<NodeName>().is_ok() {
                    agents.names.insert(&path.agent);
                } else if !path.agent.is_empty() {
                    agents.patterns.insert(&path.agent);
                }
            }
        }
        targets
    }

    async fn aliases(&self) -> Aliases {
        let connections = &self.proxy.directory.connections;
        let mut aliases = Aliases::new();
        for turn in connections.names().chunks(ITEMS_PER_TURN) {
            for agent in turn {
                for service in connections.aliased_services(agent).into_iter().flatten() {
                    let offers = aliases.entry(service.alias.to_string()).or_default();
                    offers.insert(AliasOffer {
                        agent: agent.clone(),
                        name: service.name.to_string(),
                        alias_has_port: service.alias_has_port(),
                    });
                }
            }
            yield_now().await;
        }
        aliases
    }

    fn has_agent(&self, agents: &RowAgents<'_>, agent: &NodeName) -> bool {
        let own = &self.proxy.settings.cluster;
        // The only text that is no pattern is that for any agent.
        let matches = |text: &str| {
            let pattern = text.parse::<AgentPattern>().ok();
            pattern.is_none_or(|pattern| pattern.covers(DialScope::Agent(agent), own))
        };
        agents.names.contains(agent.as_str())
            || agents
                .patterns
                .iter()
                .any(|patterns| patterns.split(BOTH).all(matches))
    }
}

/// Compares only the aliases that begin as `target` does, because there can be thousands of each.
fn covered_aliases<'a>(
    aliases: &'a Aliases,
    target: &'a str,
) -> impl Iterator<Item = (&'a String, &'a BTreeSet<AliasOffer>)> {
    let prefix = target.split('*').next().unwrap_or_default();
    aliases
        .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
        .take_while(move |(alias, _)| alias.starts_with(prefix))
        .filter(move |(alias, _)| covers(target, alias))
}

fn covers(target: &str, service: &str) -> bool {
    target
        .split(BOTH)
        .all(|pattern| glob_intersection(pattern, service).is_some())
}

fn note(text: String) -> AccessNote {
    AccessNote {
        kind: "alias".to_owned(),
        text,
    }
}
