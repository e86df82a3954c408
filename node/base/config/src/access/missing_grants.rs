//! Finds the entrances that no client can use for lack of a grant, and suggests the grants.
//!
//! The first grant for an ingress ends the [default](mesh_proto::grant) of all ingresses. A suggestion for one of them
//! therefore comes with the *replacements*: grants that give the other sites and ports what the default gives them now.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use mesh_proto::actor::Actor;
use mesh_proto::grant::{AgentPattern, Grant, Permission, Policy, PrincipalPattern, TargetPattern};
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;
use mesh_proto::site::SiteTable;

use super::entrances::entrances;
use super::{Credential, Entrance};
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::{IngressConfig, KnownClusters, ProxySpec, Site, WarningKind};

/// The most entries in a list of a suggested grant, so that the grant fits into a warning.
const PATTERNS_MAX: usize = 8;

/// The most missing grants, and the most replacements, that a load reports.
const WARNINGS_MAX: usize = 32;

/// The parts of a proxy's config that decide which grants are missing.
#[derive(Clone, Copy)]
pub(crate) struct Published<'a> {
    pub(crate) clusters: KnownClusters<'a>,
    pub(crate) ingresses: &'a [IngressConfig],
    pub(crate) sites: &'a SiteTable<Site>,
}

impl ProxySpec {
    /// Returns the grants that keep the sites and ports open once a grant names an ingress.
    pub fn grants_replacing_default(&self) -> Vec<Grant> {
        let published = Published {
            clusters: self.clusters(),
            ingresses: &self.ingresses,
            sites: &self.sites,
        };
        published.replacements()
    }
}

impl<'a> Published<'a> {
    /// Warns of the grants that are missing in `policy`.
    pub(crate) fn warn(self, check: &mut Checker<'_>, policy: &Policy) {
        self.warn_of_kinds(check, policy);

        let missing = self.missing_for_choosers(policy);
        let Some((first, _)) = missing.first() else {
            return;
        };
        let first_key = self.key_of(*first);
        let mut warn =
            |key: &FullKey, text: Remedy| check.warn_of(WarningKind::MissingGrant, key, text);
        for (entrance, grant) in missing.iter().take(WARNINGS_MAX) {
            let clients = match entrance.site() {
                Some(site) => format!("the visitors of {}", site.label),
                None => "its clients".to_owned(),
            };
            let text = Remedy::from(format!(
                "{clients} choose their target, and have no grant; "
            ))
            .then(grant.to_remedy());
            warn(&self.key_of(*entrance), text);
        }
        if let further @ 1.. = missing.len().saturating_sub(WARNINGS_MAX) {
            let text = Remedy::from(format!("{further} more grants are missing: "))
                .command("sites")
                .then(" shows where");
            warn(&first_key, text);
        }
        if !policy.has_default_dial() {
            return;
        }

        let replacements = self.replacements();
        for grant in replacements.iter().take(WARNINGS_MAX) {
            let text = Remedy::from("the first grant for an ingress closes the other sites and ports; to keep them open, also add to \
                 the config of every proxy:").tables("grant", [grant.entries()]);
            warn(&first_key, text);
        }
        if let further @ 1.. = replacements.len().saturating_sub(WARNINGS_MAX) {
            let text = Remedy::from(format!(
                "the other sites and ports then need {further} more grants: "
            ))
            .command("access anyone")
            .then(" lists their targets");
            warn(&first_key, text);
        }
    }

    /// Warns if an entrance admits tokens or users, and no grant lets any of them dial.
    fn warn_of_kinds(self, check: &mut Checker<'_>, policy: &Policy) {
        for kind in ["token", "user"] {
            if policy.has_dial_grants(kind) {
                continue;
            }
            let is_of_kind = |credential: &Credential<'_>| credential.own_kind() == Some(kind);
            let Some(entrance) = self.admitting(is_of_kind).next() else {
                continue;
            };
            let mut grant = dial_grant(format!("{kind}:*").parse().into_iter().collect());
            // A user can also dial without any entrance, so the grant must not cover more than this one.
            if kind == "user"
                && let Some(offer) = entrance.via.offers(self.clusters, None).first()
            {
                grant.agents = offer.agent_pattern().map(|agent| vec![agent]);
                grant.targets = offer.target_pattern().map(|target| vec![target]);
            }
            let text = Remedy::from(format!(
                "admits {kind}s, but no grant lets one of them dial; "
            ))
            .then(grant.to_remedy());
            check.warn(&self.key_of(entrance), text);
        }
    }

    /// Returns a grant for each offer that anonymous clients choose from, and of which they may dial nothing.
    fn missing_for_choosers(self, policy: &Policy) -> Vec<(Entrance<'a>, Grant)> {
        let mut missing = Vec::new();
        for entrance in self.admitting(|credential| credential.has_grants_of_ingress()) {
            if !entrance.lets_client_choose() {
                continue;
            }
            let client = Actor::from(principal(entrance.ingress)).choosing_target(true);
            for offer in entrance.via.offers(self.clusters, None) {
                if !offer.is_granted(policy, &client) {
                    let grant = Grant {
                        agents: offer.agent_pattern().map(|agent| vec![agent]),
                        targets: offer.target_pattern().map(|target| vec![target]),
                        ..dial_grant(vec![PrincipalPattern::exactly(&client.principal)])
                    };
                    missing.push((entrance, grant));
                }
            }
        }
        missing
    }

    /// An ingress at which no client chooses reaches only what the config names, so its grant needs no limits. Any
    /// other gets a grant for each destination.
    fn replacements(self) -> Vec<Grant> {
        let can_be_anonymous = |credential: &Credential<'_>| {
            credential.has_grants_of_ingress()
                || matches!(credential, Credential::ClientCertificate)
        };
        let (chosen, fixed): (Vec<_>, Vec<_>) = self
            .admitting(can_be_anonymous)
            .partition(|entrance| entrance.lets_client_choose());
        let with_choice: BTreeSet<Principal> = chosen
            .iter()
            .map(|entrance| principal(entrance.ingress))
            .collect();

        let mut unlimited = BTreeSet::new();
        let mut limited: BTreeMap<_, (Option<AgentPattern>, Vec<TargetPattern>)> = BTreeMap::new();
        for entrance in fixed {
            let who = principal(entrance.ingress);
            for offer in entrance.via.offers(self.clusters, None) {
                if !with_choice.contains(&who) {
                    unlimited.insert(who.clone());
                    continue;
                }
                let agents = offer.agent_pattern();
                let key = (who.clone(), agents.as_ref().map(ToString::to_string));
                let (_, targets) = limited.entry(key).or_insert((agents, Vec::new()));
                targets.extend(offer.target_pattern());
            }
        }

        let unlimited = unlimited.iter().map(PrincipalPattern::exactly).collect();
        let mut grants: Vec<Grant> = in_lists(unlimited).into_iter().map(dial_grant).collect();
        for ((who, _), (agents, targets)) in limited {
            grants.extend(in_lists(targets).into_iter().map(|targets| Grant {
                agents: agents.clone().map(|agents| vec![agents]),
                targets: Some(targets),
                ..dial_grant(vec![PrincipalPattern::exactly(&who)])
            }));
        }
        grants
    }

    /// Returns the entrances that admit a client with such a credential.
    fn admitting(
        self,
        is_wanted: impl Fn(&Credential<'_>) -> bool,
    ) -> impl Iterator<Item = Entrance<'a>> {
        entrances(self.ingresses, self.sites).filter(move |entrance| {
            let credentials = entrance.credentials().unwrap_or_default();
            credentials.iter().any(&is_wanted)
        })
    }

    /// Returns the config key of the entrance's ingress.
    fn key_of(self, entrance: Entrance<'_>) -> FullKey {
        let mut ingresses = self.ingresses.iter();
        let index = ingresses.position(|ingress| std::ptr::eq(ingress, entrance.ingress));
        key!(ingress[index.unwrap_or_default()])
    }
}

fn principal(ingress: &IngressConfig) -> Principal {
    Principal::Ingress(ingress.range().to_string())
}

fn dial_grant(who: Vec<PrincipalPattern>) -> Grant {
    Grant {
        who,
        may: [Permission::Dial].into(),
        agents: None,
        targets: None,
    }
}

/// Sorts the patterns, removes repetitions, and divides them into lists of at most [`PATTERNS_MAX`].
fn in_lists<T: Display + Clone>(mut patterns: Vec<T>) -> Vec<Vec<T>> {
    patterns.sort_by_cached_key(ToString::to_string);
    patterns.dedup_by_key(|pattern| pattern.to_string());
    patterns.chunks(PATTERNS_MAX).map(<[T]>::to_vec).collect()
}
