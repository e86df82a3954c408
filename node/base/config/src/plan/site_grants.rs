//! The effect of changed grants on the clients of sites. Clients with the same rights are examined together. Each array
//! of two has the old value, and then the new one.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use mesh_io::message::list_first;
use mesh_proto::actor::{GROUP_PREFIX, UserAttributes};
use mesh_proto::grant::{Grant, Permission, Policy};
use mesh_proto::principal::Principal;

use super::access::AccessEffect;
use super::{LISTED_MAX, count_step, differences};
use crate::rights::{Patterns, texts};
use crate::secret::TokenTable;
use crate::{Coverage, Entrance, IngressAuth, IngressConfig, Offer, ProxySpec};

/// Replaces the star of a pattern, which gives a name that no narrower pattern is likely to match.
const ANY_NAME: &str = "x0x0";

/// The scopes that a principal may dial; `None` if it has the default, and so no grant.
type Rights = Option<BTreeSet<usize>>;

/// Clients whose rights change in the same way.
#[derive(PartialEq)]
pub(super) struct Clients {
    pub(super) who: String,
    rights: [Rights; 2],
    /// The scopes that they have in only one config; `None` if they gain or lose the default.
    changed: Option<Vec<usize>>,
}

/// The clients that an `auth` admits in both configs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Audience {
    Anonymous(String),
    Tokens([*const TokenTable; 2]),
    Users,
    /// The users of this cluster, and other holders of a certificate, who are anonymous.
    Certificates(String),
}

pub(super) struct SiteGrants<'a> {
    specs: [&'a ProxySpec; 2],
    /// `None` if the grants are unchanged.
    policies: Option<[Policy; 2]>,
    /// One grant for each distinct pair of `agents` and `targets`.
    scopes: Vec<&'a Grant>,
    /// The position in `scopes` of each grant.
    scope_ids: [Vec<usize>; 2],
    affected: BTreeMap<Audience, Rc<[Clients]>>,
}

impl<'a> SiteGrants<'a> {
    pub(super) fn new(specs: [&'a ProxySpec; 2]) -> Self {
        let [old, new] = specs;
        let [old_sets, new_sets] = specs.map(|spec| spec.sets.members());
        let changed_sets =
            BTreeSet::from_iter(differences(&old_sets, &new_sets).map(|(name, ..)| name.as_str()));
        let mut scopes = Vec::new();
        let mut ids = BTreeMap::new();
        let scope_ids = [0, 1].map(|side| {
            Vec::from_iter(specs[side].grants.iter().map(|grant| {
                let lists: [Patterns; 2] = [
                    grant.agents.as_deref().map(texts),
                    grant.targets.as_deref().map(texts),
                ];
                let mut patterns = lists.iter().flatten().flatten();
                let has_changed_set = patterns.any(|it| changed_sets.contains(it.as_str()));
                let key = (lists, has_changed_set.then_some(side));
                *ids.entry(key).or_insert_with(|| {
                    scopes.push(grant);
                    scopes.len() - 1
                })
            }))
        });
        let is_changed = old.grants != new.grants || old.dial_needs_grant != new.dial_needs_grant;
        Self {
            specs,
            policies: is_changed.then(|| specs.map(ProxySpec::policy)),
            scopes,
            scope_ids,
            affected: BTreeMap::new(),
        }
    }

    /// Returns the clients that both `auths` admit at `ingress`, and whose rights change.
    pub(super) fn affected(
        &mut self,
        auths: [&IngressAuth; 2],
        ingress: &IngressConfig,
    ) -> Rc<[Clients]> {
        use IngressAuth::{ClientCa, Login, Open, Sso, Tokens, Users};
        let audience = match auths {
            _ if self.policies.is_none() => return Rc::default(),
            [Open | Login(_) | Sso(_), Open | Login(_) | Sso(_)] => {
                Audience::Anonymous(ingress.range().to_string())
            }
            [Tokens(old), Tokens(new)] => Audience::Tokens([old, new].map(Arc::as_ptr)),
            [ClientCa(_), ClientCa(_)] => Audience::Certificates(ingress.range().to_string()),
            [ClientCa(_) | Users, ClientCa(_) | Users] => Audience::Users,
            _ => return Rc::default(),
        };
        if let Some(known) = self.affected.get(&audience) {
            return known.clone();
        }
        let principals = match (&audience, auths) {
            (Audience::Anonymous(at), _) => BTreeSet::from([format!("ingress:{at}")]),
            (Audience::Certificates(at), _) => {
                let mut all = self.named_users();
                all.insert(format!("ingress:{at}"));
                all
            }
            (_, [Tokens(old), Tokens(new)]) => {
                let (common, none) = (old.intersection(new), TokenTable::default());
                texts(
                    common
                        .names_beyond(&none)
                        .map(|name| format!("token:{name}")),
                )
            }
            _ => self.named_users(),
        };
        let mut by_rights: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for who in &principals {
            if let Some(rights) = self.rights_of(who).filter(|[old, new]| old != new) {
                // The address is left out, so that ingresses with the same rights form one group.
                let who = match (&audience, who.starts_with("ingress:")) {
                    (_, false) => who.as_str(),
                    (Audience::Certificates(_), true) => {
                        "clients that are not users of the cluster"
                    }
                    (_, true) => "all clients",
                };
                by_rights.entry(rights).or_default().push(who);
            }
        }
        let affected = Rc::<[Clients]>::from_iter(by_rights.into_iter().map(|(rights, who)| {
            let both = rights[0].as_ref().zip(rights[1].as_ref());
            let changed = both.map(|(old, new)| {
                Vec::from_iter(old.difference(new).chain(new.difference(old)).copied())
            });
            Clients {
                who: list_first(&who, LISTED_MAX),
                rights,
                changed,
            }
        }));
        self.affected.insert(audience, affected.clone());
        affected
    }

    /// Returns how the access of `clients` through `entrance` changes.
    pub(super) fn effect(&self, clients: &Clients, entrance: Entrance<'_>) -> Option<AccessEffect> {
        let offers = entrance.via.offers(self.specs[1].clusters(), None);
        let (main, standby) = offers.split_first()?;
        let by_default = match entrance.lets_client_choose() {
            true => Coverage::Nothing,
            false => Coverage::All,
        };
        self.effect_on(clients, main, by_default).or_else(|| {
            self.effect_on(clients, standby.first()?, by_default)?;
            Some(AccessEffect::MayChange)
        })
    }

    /// `by_default` is how much of `offer` the default covers.
    fn effect_on(
        &self,
        clients: &Clients,
        offer: &Offer<'_>,
        by_default: Coverage,
    ) -> Option<AccessEffect> {
        let coverage = |scope: &usize| {
            count_step();
            offer.coverage(self.scopes[*scope])
        };
        if let Some(changed) = &clients.changed
            && changed
                .iter()
                .all(|scope| coverage(scope) == Coverage::Nothing)
        {
            return None;
        }
        let sides = clients.rights.each_ref().map(|rights| match rights {
            Some(scopes) => best(scopes.iter().map(coverage)),
            None => by_default,
        });
        match sides {
            [Coverage::All, Coverage::All] | [Coverage::Nothing, Coverage::Nothing] => None,
            [Coverage::All, Coverage::Nothing] => Some(AccessEffect::Loses),
            [Coverage::Nothing, Coverage::All] => Some(AccessEffect::Gains),
            _ => Some(AccessEffect::MayChange),
        }
    }

    /// Returns the users, patterns and groups in the grants to dial, and `user:*` for all others.
    fn named_users(&self) -> BTreeSet<String> {
        let mut users = BTreeSet::from(["user:*".to_owned()]);
        for spec in self.specs {
            let grants = spec
                .grants
                .iter()
                .filter(|it| it.may.contains(&Permission::Dial));
            let patterns = grants.flat_map(|grant| &grant.who);
            let sets = spec.sets.members();
            for who in texts(patterns.filter(|who| who.kind() == "user")) {
                match sets.get(&who) {
                    Some(members) => users.extend(members.iter().cloned()),
                    None => users.extend([who]),
                }
            }
        }
        users
    }

    /// `who` is a principal, a group, or a pattern of either.
    fn rights_of(&self, who: &str) -> Option<[Rights; 2]> {
        let example = who.replace('*', ANY_NAME);
        let (principal, groups) = match example.strip_prefix(GROUP_PREFIX) {
            Some(group) => (
                Principal::User(ANY_NAME.parse().ok()?),
                vec![group.parse().ok()?],
            ),
            None => (example.parse::<Principal>().ok()?, Vec::new()),
        };
        let (policies, attributes) = (self.policies.as_ref()?, UserAttributes::new(groups, false));
        Some([0, 1].map(|side| {
            let permissions = policies[side].of(&principal, &attributes);
            let grants = permissions.dial_grants().into_iter();
            (!permissions.has_default()).then(|| {
                grants
                    .map(|position| self.scope_ids[side][position])
                    .collect()
            })
        }))
    }
}

fn best(coverages: impl Iterator<Item = Coverage>) -> Coverage {
    let mut best = Coverage::Nothing;
    for coverage in coverages {
        if coverage == Coverage::All {
            return coverage;
        }
        best = best.max(coverage);
    }
    best
}
