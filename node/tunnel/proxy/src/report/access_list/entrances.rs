//! Turns each entrance of a proxy into rows.

use mesh_api::admin_api::EntranceKind;
use mesh_config::{Credential, Entrance, IngressProtocol, Site, Via};
use mesh_proto::grant::{OfferedTargets, PrincipalPattern};
use mesh_proto::principal::Principal;
use mesh_proto::site::NameMatch;
use tokio::task::yield_now;

use super::{ANYONE, Clients, Listing, RowHead, Truncated, rule_of_kind};
use crate::report::sites::access::Conditions;
use crate::report::sites::list::{Catalog, NamedIngress, Selection};

/// The number of sites after which other tasks of the thread can run.
const SITES_PER_TURN: usize = 16;

impl Listing<'_> {
    pub(super) async fn add_entrances(&mut self, catalog: &Catalog<'_>) -> Result<(), Truncated> {
        let (config, selection) = (self.config, self.filter.site.as_ref());
        let (sites, host): (Vec<&Site>, _) = match selection {
            None => (config.sites.iter().collect(), None),
            Some(Selection::Host(host)) => match config.sites.lookup(host) {
                Some(found) => (
                    found.sites().collect(),
                    (!host.contains('*')).then_some(found),
                ),
                None => return Ok(()),
            },
            Some(Selection::Port(..)) => (Vec::new(), None),
        };
        for turn in sites.chunks(SITES_PER_TURN) {
            for site in turn {
                for ingress in &catalog.of_sites {
                    for entrance in ingress.spec.entrances_to(site) {
                        self.add_entrance(entrance, ingress, &site.label, host.as_ref())?;
                    }
                }
            }
            yield_now().await;
        }
        for (ingress, _) in &catalog.ports {
            if selection.is_some_and(|it| !it.has_port_of(ingress.name)) {
                continue;
            }
            let kind = if matches!(ingress.spec.protocol, IngressProtocol::Udp(_)) {
                "udp"
            } else {
                "tcp"
            };
            let via = match ingress.name.ports().into_inner() {
                (first, last) if first == last => format!("{kind}:{first}"),
                (first, last) => format!("{kind}:{first}-{last}"),
            };
            if let Some(entrance) = ingress.spec.entrance() {
                self.add_entrance(entrance, ingress, &via, None)?;
            }
            yield_now().await;
        }
        if selection.is_some() {
            return Ok(());
        }
        for (ingress, via) in &catalog.gateways {
            if let Some(entrance) = ingress.spec.entrance() {
                self.add_entrance(entrance, ingress, via, None)?;
            }
            yield_now().await;
        }
        self.add_certificates()
    }

    /// `via` names the entrance in its rows. `host` is the one host name of a site that the query asks about.
    fn add_entrance(
        &mut self,
        entrance: Entrance<'_>,
        ingress: &NamedIngress<'_>,
        via: &str,
        host: Option<&NameMatch<'_, Site>>,
    ) -> Result<(), Truncated> {
        let rules_before = self.rule_count;
        let anonymous = Clients::Anonymous(&ingress.anonymous);
        let head = RowHead {
            kind: match entrance.via {
                Via::Site(_) | Via::HttpTarget(_) => EntranceKind::Site,
                Via::Ports(_) => EntranceKind::Port,
                Via::Gateway(_) => EntranceKind::Ingress,
            },
            via,
            agents: None,
            targets: OfferedTargets::Any,
            has_default: self.policy.has_default_dial() && !entrance.lets_client_choose(),
        };
        let offers = entrance.via.offers(self.config.clusters(), host);
        for credential in entrance.credentials().unwrap_or_default() {
            let mut needs = Conditions::of(entrance, credential).names();
            if let Some(url) = entrance.site().and_then(Site::redirect)
                && self.filter.agent.is_none()
                && self.filter.may_select(anonymous)
            {
                let path = head.path(ANYONE, "", &url.to_string(), &needs);
                self.add(path, &rule_of_kind("redirect"))?;
            }
            let all_clients = match credential {
                Credential::None | Credential::LoginService => vec![anonymous],
                Credential::Preflight => {
                    needs.push("open_preflight");
                    vec![anonymous]
                }
                Credential::Token(table) => vec![Clients::Tokens(table)],
                Credential::Sso(sso) => vec![Clients::People(&ingress.anonymous, sso)],
                Credential::UserCertificate => vec![Clients::Users],
                // The authority can be that of the cluster, whose users keep their principals.
                Credential::ClientCertificate => vec![anonymous, Clients::Users],
            };
            for offer in &offers {
                let head = RowHead {
                    agents: offer.selector.as_ref(),
                    targets: offer.targets(),
                    ..head
                };
                for clients in &all_clients {
                    self.add_grants(head, *clients, &needs)?;
                }
            }
        }
        self.denies_networks |= self.rule_count > rules_before && entrance.denies_networks();
        Ok(())
    }

    fn add_certificates(&mut self) -> Result<(), Truncated> {
        let head = RowHead {
            kind: EntranceKind::Certificate,
            via: "certificate",
            agents: None,
            targets: OfferedTargets::Any,
            has_default: false,
        };
        let (settings, filter) = (&self.proxy.settings, self.filter);
        let own = &settings.cluster;
        for (cluster, allow) in settings.trust.allow_lists() {
            let who = PrincipalPattern::exactly(&Principal::Cluster(cluster));
            if filter.selects(&who) && filter.agent.as_ref().is_none_or(|it| it.is_cluster(own)) {
                for target in &allow.0 {
                    let path = head.path(&who.to_string(), own.as_str(), &target.to_string(), &[]);
                    self.add(path, &rule_of_kind("trust"))?;
                }
            }
        }
        self.add_grants(head, Clients::Certificates, &[])
    }
}
