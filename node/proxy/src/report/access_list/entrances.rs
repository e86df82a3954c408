//! Finds the entrances of a proxy, and the clients of each. It must follow the checks of the ingresses.

use mesh_core::api::admin_api::EntranceKind;
use mesh_core::config::{
    AgentSelector, AuthSpec, ClientNetworks, IngressProtocol, Site, SiteScheme,
};
use mesh_proto::grant::{OfferedTargets, PrincipalPattern};
use mesh_proto::principal::Principal;
use tokio::task::yield_now;

use super::{ANYONE, Clients, Entrance, Listing, Truncated, rule_of_kind};
use crate::report::sites::access::needs;
use crate::report::sites::list::{Catalog, NamedIngress, Selection};

/// The number of sites after which other tasks of the thread can run.
const SITES_PER_TURN: usize = 16;

impl Listing<'_> {
    pub(super) async fn add_entrances(&mut self, catalog: &Catalog<'_>) -> Result<(), Truncated> {
        let (config, selection) = (self.config, self.filter.site.as_ref());
        let (sites, covered): (Vec<&Site>, _) = match selection {
            None => (config.sites.iter().collect(), None),
            Some(Selection::Host(host)) => match config.sites.lookup(host) {
                Some(found) => (
                    found.sites().collect(),
                    Some(found).filter(|_| !host.contains('*')),
                ),
                None => return Ok(()),
            },
            Some(Selection::Port(..)) => (Vec::new(), None),
        };
        for turn in sites.chunks(SITES_PER_TURN) {
            for site in turn.iter().filter(|site| !site.is_suspended()) {
                for ingress in &catalog.of_sites {
                    self.add_site(site, covered.as_ref(), ingress)?;
                }
            }
            yield_now().await;
        }
        for (ingress, ports) in &catalog.ports {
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
            for agents in ports.choice().selectors() {
                let entrance = Entrance {
                    kind: EntranceKind::Port,
                    via: &via,
                    agents: Some(agents),
                    targets: OfferedTargets::Range(&ports.targets),
                };
                self.add_ingress(entrance, ingress, None)?;
            }
            yield_now().await;
        }
        if selection.is_some() {
            return Ok(());
        }
        for (ingress, via, agents) in &catalog.gateways {
            let entrance = Entrance {
                kind: EntranceKind::Ingress,
                via,
                agents: *agents,
                targets: OfferedTargets::AnyTcp,
            };
            self.add_ingress(entrance, ingress, None)?;
            yield_now().await;
        }
        self.add_certificates()
    }

    /// `covered` is the part of the requested host name that the site's `*.` covers.
    fn add_site(
        &mut self,
        site: &Site,
        covered: Option<&mesh_proto::site::NameMatch<'_, Site>>,
        ingress: &NamedIngress<'_>,
    ) -> Result<(), Truncated> {
        let plain = ingress.spec.serves_http_target(site).then(|| {
            let backend = covered.map(|it| site.http_backend(it));
            (backend, site.fixed_http_target(), site.http_target_text())
        });
        let main = ingress.spec.serves(site).then(|| {
            let backend = covered.map(|it| site.backend(it));
            (backend, site.fixed_parts().1, site.target_text())
        });
        let each_agent = "*".parse::<AgentSelector>().ok();
        for (backend, fixed, text) in main.into_iter().chain(plain) {
            let (agents, target) = match &backend {
                Some(Some(backend)) => (Some(&backend.agents), Some(&backend.target)),
                Some(None) if site.redirect().is_none() => continue,
                Some(None) | None => (site.fixed_parts().0.or(each_agent.as_ref()), fixed),
            };
            let services = text.unwrap_or_default().replace("{}", "*");
            for agents in agents.into_iter().chain(site.standby.as_deref()) {
                let entrance = Entrance {
                    kind: EntranceKind::Site,
                    via: &site.label,
                    agents: Some(agents),
                    targets: target
                        .map_or(OfferedTargets::Services(&services), OfferedTargets::One),
                };
                self.add_ingress(entrance, ingress, Some(site))?;
            }
        }
        Ok(())
    }

    fn add_ingress(
        &mut self,
        entrance: Entrance<'_>,
        ingress: &NamedIngress<'_>,
        site: Option<&Site>,
    ) -> Result<(), Truncated> {
        let all_networks = ClientNetworks::default();
        let (auth, reads_http, networks) = match site {
            Some(site) => (
                site.auth_at(ingress.spec),
                site.scheme != SiteScheme::Passthrough,
                &site.allow_from,
            ),
            None => (
                &ingress.spec.auth,
                entrance.kind != EntranceKind::Port,
                &all_networks,
            ),
        };
        let Some(needed) = needs(ingress, auth, reads_http, networks) else {
            return Ok(());
        };
        let anonymous = Clients::Anonymous(&ingress.anonymous);
        if let Some(url) = site.and_then(Site::redirect) {
            if self.filter.agent.is_none() && self.filter.may_select(anonymous) {
                let path = entrance.path(ANYONE, "", &url.to_string(), &needed);
                self.add(path, &rule_of_kind("redirect"))?;
            }
            return Ok(());
        }
        if site.is_some_and(|site| site.open_preflight)
            && matches!(
                auth,
                AuthSpec::Tokens(_) | AuthSpec::Login(_) | AuthSpec::Sso(_)
            )
            && let Some(mut needed) = needs(ingress, &AuthSpec::Open, reads_http, networks)
        {
            needed.push("open_preflight");
            self.add_grants(entrance, anonymous, &needed)?;
        }
        match auth {
            AuthSpec::Open | AuthSpec::Login(_) => self.add_grants(entrance, anonymous, &needed),
            AuthSpec::Sso(sso) => {
                if let Some(table) = &sso.tokens
                    && let Some(needed) = needs(
                        ingress,
                        &AuthSpec::Tokens(table.clone()),
                        reads_http,
                        networks,
                    )
                {
                    self.add_grants(entrance, Clients::Tokens(table), &needed)?;
                }
                self.add_grants(entrance, Clients::People(&ingress.anonymous, sso), &needed)
            }
            AuthSpec::Tokens(table) => self.add_grants(entrance, Clients::Tokens(table), &needed),
            AuthSpec::Users => self.add_grants(entrance, Clients::Users, &needed),
            AuthSpec::ClientCa(_) => {
                self.add_grants(entrance, anonymous, &needed)?;
                self.add_grants(entrance, Clients::Users, &needed)
            }
        }
    }

    fn add_certificates(&mut self) -> Result<(), Truncated> {
        let entrance = Entrance {
            kind: EntranceKind::Certificate,
            via: "certificate",
            agents: None,
            targets: OfferedTargets::Any,
        };
        let (settings, filter) = (&self.proxy.settings, self.filter);
        let own = &settings.cluster;
        for (cluster, allow) in settings.trust.allow_lists() {
            let who = PrincipalPattern::exactly(&Principal::Cluster(cluster));
            if filter.selects(&who) && filter.agent.as_ref().is_none_or(|it| it.is_cluster(own)) {
                for target in &allow.0 {
                    let path =
                        entrance.path(&who.to_string(), own.as_str(), &target.to_string(), &[]);
                    self.add(path, &rule_of_kind("trust"))?;
                }
            }
        }
        self.add_grants(entrance, Clients::Certificates, &[])
    }
}
