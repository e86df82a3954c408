//! `acme_on_demand`: a certificate for each single name of a wildcard site.

use mesh_proto::Target;
use mesh_proto::remedy::Remedy;

use super::{
    AgentSelector, IngressConfig, KnownClusters, Site, SiteScheme, SiteSection, Templated,
};
use crate::checker::Checker;
use crate::full_key::{FullKey, key};

impl IngressConfig {
    /// Whether this ingress needs ACME for the single names of `site`.
    pub fn orders_on_demand(&self, site: &Site) -> bool {
        site.acme_on_demand
            && self.acme.is_some()
            && self.serves(site)
            && site.may_be_ordered()
            && !self.has_certificate_file(&site.name)
    }

    /// Whether a certificate from a file has exactly this DNS name, which may be a wildcard.
    pub fn has_certificate_file(&self, name: &str) -> bool {
        let mut names = self.certificates.iter().flat_map(|it| it.names());
        names.any(|it| it == name)
    }
}

impl SiteSection {
    /// The proxy must be able to see that an agent offers a name.
    pub(super) fn check_on_demand(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
        clusters: Option<KnownClusters<'_>>,
    ) {
        let key = key!(table as site, acme_on_demand);
        let (Some(true), Some(Some(agent)), Some(Some(target))) =
            (self.acme_on_demand, &self.agent, &self.target)
        else {
            return;
        };
        let is_remote = match (agent, clusters) {
            (Templated::Fixed(AgentSelector::One(agent)), Some(clusters)) => {
                agent.local_name(clusters.own).is_none()
            }
            _ => false,
        };
        let (what, remedy) = match (agent, target) {
            _ if self.scheme == Some(SiteScheme::Passthrough) => (
                Remedy::from("cannot be used with ")
                    .entry("scheme", "passthrough")
                    .then(", whose target has its own certificates"),
                "remove it".into(),
            ),
            (Templated::Fixed(_), Templated::Fixed(_)) => (
                "needs \"{}\" in agent or target, so that agents decide which names exist".into(),
                Remedy::from("write ")
                    .entry("agent", "{}")
                    .then(" or ")
                    .entry("target", "service:{}")
                    .then(", or add a ")
                    .list_section("site")
                    .then(" for each name"),
            ),
            (_, Templated::Fixed(target)) if !matches!(target, Target::Service(_)) => (
                "needs a service as its target, because agents announce only services".into(),
                Remedy::from("write ")
                    .entry("target", "service:NAME")
                    .then(", and add that service to the agents"),
            ),
            _ if is_remote => (
                "needs agents of this cluster, because others do not announce their services here"
                    .into(),
                Remedy::from("add a ")
                    .list_section("site")
                    .then(" for each name, or use a wildcard certificate from a file"),
            ),
            _ => return,
        };
        check.error(&key, what, remedy);
    }
}
