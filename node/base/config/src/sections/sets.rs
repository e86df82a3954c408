//! `[sets]`, and the entries of lists that can name a set.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use mesh_proto::actor::GROUP_PREFIX;
use mesh_proto::grant::{AgentPattern, InvalidPattern, PrincipalPattern};
use mesh_proto::name::NodeName;

use crate::checker::Checker;
use crate::declare::section;
use crate::errors::{nearest, quoted};
use crate::full_key::{key, name};
use crate::rights::texts;
use crate::setting::Setting;
use crate::values::string;

/// The most sets of one kind.
const SETS_MAX: usize = 4096;

/// The most members of a set.
const MEMBERS_MAX: usize = 65_536;

/// The members of each set of one kind; `None` after an error.
type Members<T> = BTreeMap<String, Option<Vec<T>>>;

section! {
    SetsSection {
        /// Sets of users.
        ///
        /// A member such as `group:ops` means the users in that group.
        user: Members<PrincipalPattern> => principals("user").example(r#"{ developers = ["alice", "dev-*"] }"#),
        /// Sets of agents.
        agent: Members<AgentPattern> => sets_of("agent", str::parse::<AgentPattern>).example(r#"{ staging = ["staging-*", "db-7"] }"#),
        /// Sets of tokens.
        token: Members<PrincipalPattern> => principals("token").example(r#"{ pipelines = ["ci", "deploy-*"] }"#),
        /// Sets of ingresses.
        ingress: Members<PrincipalPattern> => principals("ingress").example(r#"{ local = ["127.0.0.1:*"] }"#),
        /// Sets of other clusters.
        cluster: Members<PrincipalPattern> => principals("cluster").example(r#"{ partners = ["b.example.com"] }"#),
    }
}

/// The sets of a config, by name. One is `None` after an error, which the keys that name it do not repeat.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Sets(BTreeMap<String, Option<Set>>);

/// A set in the form of each use. An error is the remedy for that use.
#[derive(Debug, PartialEq, Eq)]
struct Set {
    /// Each with its kind, as in `user:alice`.
    members: BTreeSet<String>,
    principals: Result<PrincipalPattern, String>,
    agents: Result<AgentPattern, String>,
    exact_agents: Result<Vec<NodeName>, String>,
}

impl SetsSection {
    /// The result is valid only if no error was reported.
    pub(super) fn validate(self, check: &mut Checker<'_>) -> Sets {
        let mut all = Vec::new();
        for (kind, sets) in [
            (name!(sets, user), self.user),
            (name!(sets, token), self.token),
            (name!(sets, ingress), self.ingress),
            (name!(sets, cluster), self.cluster),
        ] {
            for (name, members) in sets.unwrap_or_default() {
                let set = members.map(|members| Set::of_principals(kind, &name, &members));
                all.push((kind, name, set));
            }
        }
        for (name, members) in self.agent.unwrap_or_default() {
            let set = members.map(|members| Set::of_agents(&name, &members));
            all.push((name!(sets, agent), name, set));
        }
        let mut sets = BTreeMap::new();
        let mut kinds = BTreeMap::new();
        for (kind, name, mut set) in all {
            if let Some(other) = kinds.insert(name.clone(), kind) {
                let [key, other] = [kind, other].map(|kind| key!(sets).entry(kind).entry(&name));
                let what = format!("has the same name as {other} ({})", check.origin(&other));
                set = check.reject(&key, what, "rename one of them");
            }
            sets.insert(name, set);
        }
        Sets(sets)
    }
}

impl Set {
    fn of_principals(kind: &'static str, name: &str, members: &[PrincipalPattern]) -> Self {
        let remedy = format!("it is in [sets.{kind}]; name a set of [sets.agent]");
        Self {
            members: texts(members),
            principals: Ok(PrincipalPattern::set(kind, name, members)),
            agents: Err(remedy.clone()),
            exact_agents: Err(remedy),
        }
    }

    fn of_agents(name: &str, members: &[AgentPattern]) -> Self {
        let principals = members.iter().map(|member| {
            format!("agent:{member}").parse().map_err(|_| {
                format!("its member \"{member}\" has a cluster, and a principal has none; write only the name, or use a separate set")
            })
        });
        let principals: Result<Vec<PrincipalPattern>, String> = principals.collect();
        let exact_agents = members.iter().map(|member| {
            member.to_string().parse().map_err(|_| {
                format!(
                    "its member \"{member}\" is not one; use a set of names without stars and dots"
                )
            })
        });
        Self {
            members: texts(members.iter().map(|member| format!("agent:{member}"))),
            principals: principals.map(|members| PrincipalPattern::set("agent", name, &members)),
            agents: Ok(AgentPattern::set(name, members)),
            exact_agents: exact_agents.collect(),
        }
    }
}

impl Sets {
    /// Returns the members of each set, by `@name`.
    pub fn members(&self) -> BTreeMap<String, &BTreeSet<String>> {
        let sets = self.0.iter();
        sets.filter_map(|(name, set)| Some((format!("@{name}"), &set.as_ref()?.members)))
            .collect()
    }

    /// Returns the sets of `[sets.agent]`, sorted by name.
    pub fn of_agents(&self) -> Vec<(&str, &AgentPattern)> {
        let sets = self.0.iter();
        sets.filter_map(|(name, set)| Some((name.as_str(), set.as_ref()?.agents.as_ref().ok()?)))
            .collect()
    }

    /// Returns the members of a set that lists agents of this cluster by name. An error is the remedy.
    pub(super) fn exact_agents(&self, name: &str) -> Result<&[NodeName], String> {
        match self.0.get(name) {
            Some(Some(set)) => set.exact_agents.as_deref().map_err(String::clone),
            Some(None) => Ok(&[]),
            None => Err(format!("the set is unknown; {}", self.suggest(name))),
        }
    }

    /// Returns the remedy for an unknown set.
    fn suggest(&self, name: &str) -> String {
        match nearest(name, self.0.keys().map(String::as_str)) {
            Some(meant) => format!("did you mean {}?", quoted(&format!("@{meant}"))),
            None => "define it in a table such as [sets.user] or [sets.agent]".to_owned(),
        }
    }
}

/// A pattern of principals, or `@name`. `noun` starts with its article.
pub(super) fn principal(noun: &'static str) -> Setting<PrincipalPattern> {
    entry(noun, str::parse, |set| &set.principals)
}

/// A pattern of agents, or `@name`.
pub(super) fn agent() -> Setting<AgentPattern> {
    entry("an agent pattern", str::parse, |set| &set.agents)
}

fn entry<T: Clone + Display + 'static>(
    noun: &'static str,
    parse: fn(&str) -> Result<T, InvalidPattern>,
    of_set: fn(&Set) -> &Result<T, String>,
) -> Setting<T> {
    let accepts = noun.split_once(' ').map_or(noun, |(_, rest)| rest);
    string(&format!("{accepts} or `@set`"), move |check, key, text| {
        let Some(name) = text.strip_prefix('@') else {
            let remedy = match (parse(text), text.split_once(":@")) {
                (Ok(pattern), _) => return Some(pattern),
                (Err(_), Some(_)) => "write a set without a kind, as in \"@developers\"".to_owned(),
                (Err(error), None) => error.rule,
            };
            return check.reject(key, format!("{} is not {noun}", quoted(text)), remedy);
        };
        let (what, remedy) = match check.sets.0.get(name) {
            Some(set) => match of_set(set.as_ref()?) {
                Ok(pattern) => return Some(pattern.clone()),
                Err(remedy) => ("cannot be used here", remedy.clone()),
            },
            // Each suggestion is a comparison with all sets.
            None if check.has_many_errors() => ("is an unknown set", "define it".to_owned()),
            None => ("is an unknown set", check.sets.suggest(name)),
        };
        check.reject(key, format!("{} {what}", quoted(text)), remedy)
    })
    .shown(T::to_string)
}

fn principals(kind: &'static str) -> Setting<Members<PrincipalPattern>> {
    sets_of(kind, move |member| {
        if kind == "user" && member.starts_with(GROUP_PREFIX) {
            return member.parse();
        }
        format!("{kind}:{member}").parse()
    })
}

fn sets_of<T: Clone + 'static>(
    kind: &'static str,
    parse: impl Fn(&str) -> Result<T, InvalidPattern> + 'static,
) -> Setting<Members<T>> {
    let member = string("name or pattern", move |check, key, text| {
        let remedy = match (text.strip_prefix(kind), parse(text)) {
            _ if text.starts_with('@') => {
                "sets cannot contain sets: repeat the members, or name both sets where this one is used".to_owned()
            }
            (Some(rest), _) if rest.starts_with(':') => format!("write it without \"{kind}:\""),
            (_, Ok(member)) => return Some(member),
            (_, Err(error)) => error.rule,
        };
        let what = format!("{} cannot be a member of [sets.{kind}]", quoted(text));
        check.reject(key, what, remedy)
    });
    member
        .list()
        .at_most(MEMBERS_MAX, "use patterns with a star, or several sets")
        .shown_if_empty()
        // An error would keep the last removed member in force.
        .and_then(|check, key, members| {
            if members.is_empty() {
                check.warn(key, "is empty, so it matches nothing");
            }
            Some(members)
        })
        .by_name(SETS_MAX)
        .or(BTreeMap::new())
        .live()
}
