//! Lists who can reach what at this proxy: it compares each entrance with the grants. The rows do not depend on
//! the connected agents.

mod aliases;
mod entrances;
mod filter;
mod notes;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use mesh_api::admin_api::{AccessNote, AccessPath, AccessRule, EntranceKind};
use mesh_config::{AgentSelector, ProxySpec, SsoAuth, TokenTable};
use mesh_proto::grant::{
    DialScope, Grant, OfferedAgents, OfferedTargets, Permission, Policy, PrincipalPattern,
};
use mesh_proto::principal::Principal;
use serde::{Deserialize, Serialize};

use self::filter::ANYONE;
pub(super) use self::filter::AccessFilter;
use super::ProxyReporter;
use super::sites::list::Catalog;
use super::sso::as_visitor;

/// The most rows of one proxy. A row counts once for each of its rules.
pub(super) const ROWS_MAX: usize = 30_000;

/// The answer of one proxy.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AccessPart {
    /// Sorted. `None` if the paths equal those of the proxy that has asked.
    pub(super) rows: Option<Vec<(AccessPath, Vec<AccessRule>)>>,
    pub(super) is_truncated: bool,
    pub(super) notes: Vec<AccessNote>,
}

/// The principals that an entrance gives to its clients.
#[derive(Clone, Copy)]
enum Clients<'a> {
    Anonymous(&'a Principal),
    Tokens(&'a Arc<TokenTable>),
    /// The visitors of a site with `auth.sso`, to whom the grants of this ingress apply.
    People(&'a Principal, &'a SsoAuth),
    Users,
    /// Users, agents and other clusters.
    Certificates,
}

impl Clients<'_> {
    fn may_match(self, who: &PrincipalPattern) -> bool {
        match self {
            Self::Anonymous(principal) | Self::People(principal, _) => who.matches(principal),
            Self::Tokens(_) => who.kind() == "token",
            Self::Users => who.kind() == "user",
            Self::Certificates => matches!(who.kind(), "user" | "agent" | "cluster"),
        }
    }
}

/// What the rows of one entrance and one of its offers have in common.
#[derive(Clone, Copy)]
struct RowHead<'a> {
    kind: EntranceKind,
    via: &'a str,
    /// `None` if the client chooses any agent or cluster.
    agents: Option<&'a AgentSelector>,
    targets: OfferedTargets<'a>,
    /// Whether anonymous clients need no grant here.
    has_default: bool,
}

impl RowHead<'_> {
    fn path(&self, who: &str, agent: &str, target: &str, needs: &[&str]) -> AccessPath {
        AccessPath {
            kind: self.kind,
            via: self.via.to_owned(),
            who: who.to_owned(),
            agent: agent.to_owned(),
            target: target.to_owned(),
            needs: needs.iter().map(|it| (*it).to_owned()).collect(),
        }
    }
}

/// There are more than [`ROWS_MAX`] rows.
struct Truncated;

/// Collects the rows of one version of the config.
struct Listing<'a> {
    proxy: &'a ProxyReporter,
    config: &'a ProxySpec,
    policy: &'a Policy,
    /// The default of ingresses, in the form of a grant.
    defaults: &'a Grant,
    filter: &'a AccessFilter,
    rows: BTreeMap<AccessPath, Vec<AccessRule>>,
    rule_count: usize,
    /// The principals that a grant names in vain.
    denied: BTreeSet<String>,
    /// Whether an entrance with rows has a `deny_from`.
    denies_networks: bool,
    /// The selected principals of each table by its address, because thousands of sites can share one.
    tokens: HashMap<usize, Vec<Principal>>,
}

impl ProxyReporter {
    pub(super) async fn access_part(&self, filter: &AccessFilter) -> AccessPart {
        let config = self.settings.config();
        let catalog = Catalog::new(self, &config);
        let ingresses = "ingress:*".parse().ok();
        let defaults = Grant {
            who: ingresses.into_iter().collect(),
            may: [Permission::Dial].into(),
            agents: None,
            targets: None,
        };
        let mut listing = Listing {
            proxy: self,
            config: &config,
            policy: &catalog.policy,
            defaults: &defaults,
            filter,
            rows: BTreeMap::new(),
            rule_count: 0,
            denied: BTreeSet::new(),
            denies_networks: false,
            tokens: HashMap::new(),
        };
        let is_accepted = filter
            .actor()
            .is_none_or(|it| listing.accepts(&it.principal));
        let is_truncated = is_accepted && listing.add_entrances(&catalog).await.is_err();
        let mut notes = listing.notes();
        notes.extend(listing.alias_notes().await);
        AccessPart {
            notes,
            is_truncated,
            rows: Some(listing.rows.into_iter().collect()),
        }
    }
}

impl Listing<'_> {
    /// Adds what the grants and the default permit to these clients of an entrance.
    fn add_grants(
        &mut self,
        head: RowHead<'_>,
        clients: Clients<'_>,
        needs: &[&str],
    ) -> Result<(), Truncated> {
        let (proxy, filter) = (self.proxy, self.filter);
        let own = &proxy.settings.cluster;
        let one = match (&filter.agent, head.agents) {
            _ if !filter.may_select(clients) => return Ok(()),
            (Some(agent), Some(offered)) if !offered.matches(agent, own) => return Ok(()),
            (Some(agent), _) | (None, Some(AgentSelector::One(agent))) => Some(agent),
            (None, Some(AgentSelector::Pattern(_)) | None) => None,
        };
        let destination = one.and_then(|agent| proxy.router.access.resolve(agent));
        let pattern = head.agents.map(ToString::to_string);
        let offered = match (one, &destination, &pattern) {
            (Some(agent), Some(destination), _) => OfferedAgents::One(destination.scope(agent)),
            (Some(_), None, _) => return Ok(()),
            (None, _, Some(pattern)) => OfferedAgents::Matching(pattern),
            (None, _, None) => OfferedAgents::Any,
        };
        let policy = self.policy;
        let principals = match clients {
            Clients::Anonymous(principal) | Clients::People(principal, _) => {
                Some(std::slice::from_ref(principal))
            }
            Clients::Tokens(table) => Some(self.selected_tokens(table)),
            Clients::Users | Clients::Certificates => None,
        };
        let grants = policy.dial_grants_for(principals, offered).into_iter();
        let grants = grants.map(|(position, grant)| (Some(position), grant));
        let default = head.has_default.then_some((None, self.defaults));
        for (position, grant) in grants.chain(default) {
            for who in grant.who.iter().filter(|who| clients.may_match(who)) {
                // Grants give another cluster only the agents of this one.
                let offered = match (who.kind(), offered) {
                    ("cluster", OfferedAgents::One(DialScope::Cluster(_))) => continue,
                    ("cluster", OfferedAgents::Any) => OfferedAgents::Matching("*"),
                    _ => offered,
                };
                let targets = grant.targets_among(head.targets);
                if targets.is_empty() {
                    break;
                }
                let holders = self.holders(who, clients);
                if holders.is_empty() {
                    continue;
                }
                let rule = if matches!(clients, Clients::People(..)) {
                    rule_of_kind("sso")
                } else {
                    self.rule(position, grant, who)
                };
                for agent in grant.agents_among(offered, own) {
                    for holder in &holders {
                        for target in &targets {
                            self.add(head.path(holder, &agent, target, needs), &rule)?;
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the selected clients that `who` names.
    fn holders(&mut self, who: &PrincipalPattern, clients: Clients<'_>) -> Vec<String> {
        let filter = self.filter;
        match clients {
            Clients::Anonymous(_) => vec![ANYONE.to_owned()],
            Clients::Tokens(table) => {
                let tokens = self.selected_tokens(table);
                let named = tokens.iter().filter(|token| who.matches(token));
                named.map(ToString::to_string).collect()
            }
            Clients::People(_, sso) => {
                let is_admitted =
                    |actor| as_visitor(actor).is_some_and(|it| sso.entry_for(&it).is_some());
                if !filter.actor().is_none_or(is_admitted) {
                    return Vec::new();
                }
                self.selected(
                    &mut sso
                        .people
                        .iter()
                        .filter_map(|it| it.to_string().parse().ok()),
                )
            }
            Clients::Users | Clients::Certificates => self.selected(&mut who.members()),
        }
    }

    fn selected(&mut self, patterns: &mut dyn Iterator<Item = PrincipalPattern>) -> Vec<String> {
        let patterns = patterns.filter(|it| self.filter.selects(it));
        let mut names = Vec::from_iter(patterns.map(|it| it.to_string()));
        names.retain(|name| name.parse().ok().is_none_or(|it| self.accepts(&it)));
        names
    }

    fn selected_tokens(&mut self, table: &Arc<TokenTable>) -> &[Principal] {
        let filter = self.filter;
        self.tokens
            .entry(Arc::as_ptr(table).addr())
            .or_insert_with(|| {
                let all = table.names().cloned().map(Principal::Token);
                Vec::from_iter(all.filter(|it| filter.selects(&PrincipalPattern::exactly(it))))
            })
            .as_slice()
    }

    /// Applies the router's checks before the grants, and records a principal that fails them.
    fn accepts(&mut self, principal: &Principal) -> bool {
        let is_accepted = self.proxy.router.access.check_principal(principal).is_ok();
        if !is_accepted {
            self.denied.insert(principal.to_string());
        }
        is_accepted
    }

    fn rule(&self, position: Option<usize>, grant: &Grant, who: &PrincipalPattern) -> AccessRule {
        let Some(position) = position else {
            return rule_of_kind("default");
        };
        let origin = self.config.grant_origins.of(position, grant);
        AccessRule {
            place: Some(origin.map_or_else(|| format!("grant[{position}]"), ToString::to_string)),
            set: Some(who.to_string()).filter(|it| it.starts_with('@')),
            ..rule_of_kind("grant")
        }
    }

    fn add(&mut self, path: AccessPath, rule: &AccessRule) -> Result<(), Truncated> {
        if self.rule_count == ROWS_MAX {
            return Err(Truncated);
        }
        let rules = self.rows.entry(path).or_default();
        if !rules.contains(rule) {
            rules.push(rule.clone());
            self.rule_count += 1;
        }
        Ok(())
    }
}

fn rule_of_kind(kind: &str) -> AccessRule {
    AccessRule {
        kind: kind.to_owned(),
        place: None,
        set: None,
    }
}
