//! Finds the names that sites with `acme_on_demand` need: those that the agents at this proxy announce.
//!
//! Nothing that a visitor sends leads here. Peers find the names of their own agents, and offer their certificates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{AgentSelector, IngressAuth, IngressConfig, Site};
use mesh_proto::actor::Actor;
use mesh_proto::grant::{DialScope, Policy};
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::site::SiteTable;
use mesh_proto::target::{HostName, IpProtocol, Target};
use mesh_proto::wire::members::CertificateWait;
use mesh_proxy::edge::ClusterView;

use super::{Acme, AcmeContext};

/// The pause after each search, which visits all agents that the sites can select.
const SEARCH_SPACING: Duration = Duration::from_millis(500);

/// The most announced names that are considered.
const ANNOUNCED_MAX: usize = 100_000;

/// The sites with `acme_on_demand`, and the ingresses that need their certificates.
#[derive(Debug, Default)]
pub(super) struct OnDemandSites {
    sites: Arc<SiteTable<Site>>,
    /// Each has the principal of its anonymous visitors.
    ingresses: Vec<(IngressConfig, Actor)>,
}

impl OnDemandSites {
    pub(super) fn new(sites: Arc<SiteTable<Site>>) -> Self {
        Self {
            sites,
            ingresses: Vec::new(),
        }
    }

    pub(super) fn add_ingress(&mut self, ingress: &IngressConfig, anonymous: &Actor) {
        if self.sites.iter().any(|it| ingress.orders_on_demand(it)) {
            self.ingresses.push((ingress.clone(), anonymous.clone()));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ingresses.is_empty()
    }

    pub(super) fn sites(&self) -> impl Iterator<Item = &Site> {
        self.sites.iter().filter(|site| self.orders(site))
    }

    fn orders(&self, site: &Site) -> bool {
        let mut ingresses = self.ingresses.iter();
        ingresses.any(|(it, _)| it.orders_on_demand(site))
    }

    /// Whether `name` gets its certificate on demand. It is then a valid host name in lower case.
    pub(super) fn covers(&self, name: &str) -> bool {
        let Some(found) = self.sites.lookup(name) else {
            return false;
        };
        name.parse::<HostName>().is_ok_and(|it| it.as_str() == name)
            && found.sites().any(|site| {
                site.backend(&found).is_some() && self.ingresses_for(site, name).next().is_some()
            })
    }

    fn ingresses_for(
        &self,
        site: &Site,
        name: &str,
    ) -> impl Iterator<Item = &(IngressConfig, Actor)> {
        let ingresses = self.ingresses.iter();
        ingresses.filter(move |(it, _)| it.orders_on_demand(site) && !it.has_certificate_file(name))
    }

    /// Returns the name under which `site` publishes this service, unless visitors cannot reach it there.
    fn name_of(
        &self,
        site: &Site,
        agent: &NodeName,
        service: &Target,
        policy: &Policy,
    ) -> Option<String> {
        let label = match (site.fixed_parts(), service) {
            ((None, _), _) => agent.as_str(),
            ((Some(_), _), Target::Service(name)) => label_in(&site.target_text()?, name.as_str())?,
            _ => return None,
        };
        let name = site.name.replacen('*', label, 1);
        // A site with exactly this name takes precedence.
        let found = self.sites.lookup(&name)?;
        let serving = found.for_path(&site.path)?;
        let may_visit = |(ingress, visitor): &(IngressConfig, Actor)| match site.auth_at(ingress) {
            IngressAuth::Open | IngressAuth::Login(_) | IngressAuth::Sso(_) => {
                let (scope, agent) = (DialScope::Agent(agent), agent.clone().into());
                let visitor = visitor.clone().choosing_target(site.lets_client_choose());
                let rights = policy.of(&visitor.principal, &visitor.attributes);
                let grant = rights.find_dial_grant(scope, &agent, IpProtocol::Tcp, service);
                grant.is_ok()
            }
            // Each visitor has a principal of their own.
            IngressAuth::Tokens(_) | IngressAuth::ClientCa(_) | IngressAuth::Users => true,
        };
        let is_published = serving.label == site.label
            && site.backend(&found)?.target == *service
            && self.covers(&name)
            && self.ingresses_for(site, &name).any(may_visit);
        is_published.then_some(name)
    }

    fn announced(&self, cluster: &ClusterView, policy: &Policy, own: &Cluster) -> BTreeSet<String> {
        let names = self.sites().flat_map(|site| {
            let agents = selectable_agents(site, cluster, own);
            agents.into_iter().flat_map(move |agent| {
                let services = cluster.services_of(&agent).into_iter();
                services.filter_map(move |service| {
                    self.name_of(site, &agent, &Target::Service(service.name), policy)
                })
            })
        });
        names.take(ANNOUNCED_MAX).collect()
    }
}

fn selectable_agents(site: &Site, cluster: &ClusterView, own: &Cluster) -> Vec<NodeName> {
    let Some(choice) = site.choice() else {
        return cluster.agents();
    };
    let selected = choice.selectors().flat_map(|selector| match selector {
        AgentSelector::One(agent) => Vec::from_iter(agent.local_name(own)),
        AgentSelector::Pattern(pattern) => {
            let mut names = cluster.agents();
            names.retain(|name| pattern.covers(DialScope::Agent(name), own));
            names
        }
    });
    selected.collect()
}

/// Returns the text that turns a target such as `service:web-{}` into this service, if its length allows one. The
/// caller compares the result.
fn label_in<'a>(template: &str, service: &'a str) -> Option<&'a str> {
    let template = template.strip_prefix("service:")?;
    let (start, count) = (template.find("{}")?, template.matches("{}").count());
    let label_bytes = service.len().checked_sub(template.len() - 2 * count)? / count;
    service.get(start..start + label_bytes)
}

/// Keeps [`Acme::announced`] current. Never returns.
pub(super) async fn follow(context: &AcmeContext) {
    let (acme, settings) = (&context.acme, &context.settings);
    let (mut sites, mut reloads) = (acme.wanted.changes(), settings.changes());
    loop {
        let mut agents = context.cluster.agent_changes();
        let wanted = acme.wanted.now();
        let policy = settings.policy();
        let names = wanted
            .on_demand
            .announced(&context.cluster, &policy, &settings.cluster);
        if *acme.announced.now() != names {
            acme.announced.replace(names);
        }
        if wanted.on_demand.is_empty() {
            sites.changed().await;
            continue;
        }
        tokio::time::sleep(SEARCH_SPACING).await;
        tokio::select! {
            biased;
            () = sites.changed() => {}
            () = reloads.changed() => {}
            () = agents.changed() => {}
        }
    }
}

impl Acme {
    /// Returns how many names of a site with `acme_on_demand` have a certificate, and one with a
    /// [failure](Self::last_failure). Returns `None` for other sites.
    pub(super) fn names_of(&self, wildcard: &str) -> Option<(usize, Option<String>)> {
        let (wanted, suffix) = (self.wanted.now(), wildcard.strip_prefix('*')?);
        let mut sites = wanted.on_demand.sites.lookup(wildcard)?.sites();
        sites.find(|site| wanted.on_demand.orders(site))?;
        let is_own = |name: &&String| {
            let label = name.strip_suffix(suffix);
            label.is_some_and(|it| !it.contains('.')) && !wanted.names.contains(*name)
        };
        let (failed, quotas) = (self.failed.now(), self.quotas.now());
        let failing = failed.keys().chain(&quotas.waiting).find(is_own);
        let count = self.certificates.now().keys().filter(is_own).count();
        Some((count, failing.cloned()))
    }

    /// Returns why `name`, which gets its certificate on demand, has none yet. `site` publishes the share of `agent` there.
    pub(super) fn wait_of_share(
        &self,
        name: &str,
        site: &Site,
        agent: &NodeName,
        policy: &Policy,
        now: i64,
    ) -> Option<CertificateWait> {
        let (wanted, offers) = (self.wanted.now(), self.offers.now());
        let directory = wanted.settings.as_ref().map(|it| &it.directory);
        let stored = offers.certificates.get(name);
        if stored
            .is_some_and(|(_, it)| now <= it.not_after && Some(&it.file.directory) == directory)
        {
            return None;
        }
        // A reload replaces the config first.
        if !wanted.on_demand.covers(name) {
            return Some(CertificateWait::Ordering);
        }
        let service = site.fixed_parts().1?;
        let mut sites = wanted.on_demand.sites.lookup(name)?.sites();
        let is_published = sites.any(|it| {
            let found = wanted.on_demand.name_of(it, agent, service, policy);
            found.is_some()
        });
        Some(if !is_published {
            CertificateWait::Forbidden
        } else if self.quotas.now().waiting.contains(name) {
            CertificateWait::Limited
        } else if self.failed.now().contains_key(name) {
            CertificateWait::Failed
        } else {
            CertificateWait::Ordering
        })
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(service_label, ["web-{} shop", "{}-{} é"], |text: &str| {
    let (template, label) = text.split_once(' ').unwrap_or((text, ""));
    let target = format!("service:{template}");
    std::hint::black_box(label_in(&target, label));
    let service = template.replace("{}", label);
    let expected = template.contains("{}").then_some(label);
    assert_eq!(label_in(&target, &service), expected);
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_label_is_the_part_of_the_service_in_the_braces() {
        for (template, service, expected) in [
            ("service:{}", "shop", Some("shop")),
            ("service:web-{}", "web-shop", Some("shop")),
            ("service:{}-web", "shop-web", Some("shop")),
            ("service:a{}-{}", "ab-b", Some("b")),
            ("service:web-{}", "db", None),
            ("service:web", "web", None),
        ] {
            assert_eq!(label_in(template, service), expected, "{template}");
        }
    }
}
