//! `/api/v1/sites`: describes the sites and ports of the running config, with the health of the latest sample.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use mesh_api::admin_api::{
    AccessLevel, SiteAccess, SiteEntry, SiteList, SiteState, SiteTls, SiteTlsState, SitesQuery,
};
use mesh_config::{
    IngressConfig, IngressProtocol, KnownClusters, ListenRange, PortSpec, Preference, ProxySpec,
    Site, SiteScheme,
};
use mesh_proto::grant::Policy;
use mesh_proto::principal::Principal;
use mesh_proto::target::IpProtocol;

use super::{health_state, tls};
use crate::health::sites::{SiteHealth, StandbyFault};
use crate::report::ProxyReporter;

/// The number of entries after which other tasks of the thread can run.
const ENTRIES_PER_TURN: usize = 32;

/// An ingress, with what all its sites share.
pub(in crate::report) struct NamedIngress<'a> {
    pub(in crate::report) spec: &'a IngressConfig,
    pub(in crate::report) name: ListenRange,
    pub(in crate::report) anonymous: Principal,
    pub(super) expiries: HashMap<&'a str, i64>,
}

/// One version of the config, prepared for the description of many sites.
pub(in crate::report) struct Catalog<'a> {
    pub(super) proxy: &'a ProxyReporter,
    pub(in crate::report) clusters: KnownClusters<'a>,
    pub(in crate::report) policy: Arc<Policy>,
    /// In Unix seconds.
    pub(super) now: i64,
    /// The host name for which the sites were selected.
    pub(super) host: Option<&'a str>,
    /// The ingresses of the kind `sites`.
    pub(in crate::report) of_sites: Vec<NamedIngress<'a>>,
    pub(in crate::report) ports: Vec<(NamedIngress<'a>, &'a PortSpec)>,
    /// The ingresses at which the client chooses the target, each with its description.
    pub(in crate::report) gateways: Vec<(NamedIngress<'a>, &'static str)>,
}

impl<'a> Catalog<'a> {
    pub(in crate::report) fn new(proxy: &'a ProxyReporter, config: &'a ProxySpec) -> Self {
        let bound = proxy.ingress_addrs.now();
        let (mut of_sites, mut ports, mut gateways) = (Vec::new(), Vec::new(), Vec::new());
        for (index, spec) in config.ingresses.iter().enumerate() {
            // A reload replaces the bound addresses after the config, so they are used only for the port 0.
            let name = bound.get(index).filter(|_| spec.listen.port() == 0);
            let name = name.copied().unwrap_or_else(|| spec.range());
            let named = |expiries| NamedIngress {
                spec,
                name,
                anonymous: Principal::Ingress(name.to_string()),
                expiries,
            };
            match &spec.protocol {
                IngressProtocol::Sites { .. } => of_sites.push(named(tls::expiries_by_name(spec))),
                IngressProtocol::Tcp(tcp) => ports.push((named(HashMap::new()), tcp)),
                IngressProtocol::Udp(udp) => ports.push((named(HashMap::new()), &udp.ports)),
                IngressProtocol::Http => gateways.push((named(HashMap::new()), "http ingress")),
                IngressProtocol::Socks5(_) => {
                    gateways.push((named(HashMap::new()), "socks5 ingress"));
                }
                IngressProtocol::Connect(_) => {
                    gateways.push((named(HashMap::new()), "connect ingress"));
                }
            }
        }
        Self {
            proxy,
            clusters: config.clusters(),
            policy: proxy.settings.policy(),
            now: proxy.env.clock.unix_time(),
            host: None,
            of_sites,
            ports,
            gateways,
        }
    }

    pub(super) fn site(&self, site: &Site, health: Option<&SiteHealth>) -> SiteEntry {
        let (access, certificate) = (self.site_access(site), self.site_tls(site));
        let health = health.filter(|it| it.destination == site.destination());
        let state = state(health, &access, certificate.as_ref());
        SiteEntry {
            name: site.name.clone(),
            path: Some(site.path.clone()),
            state,
            is_untested: is_untested(state, health),
            mistake: health.and_then(|health| health.mistake.clone()),
            agent: site.agent_text().unwrap_or_default(),
            standby: site.standby.as_ref().map(ToString::to_string),
            standby_state: standby_state(health),
            prefer: preference(site.prefer),
            target: site.target_text().unwrap_or_default(),
            redirect_to: site.redirect().map(ToString::to_string),
            http_target: site.http_target_text(),
            access,
            certificate,
        }
    }

    /// Returns the URL at the ingress that most visitors can use. A load balancer is assumed to serve HTTPS at port 443.
    pub(super) fn site_url(&self, site: &Site) -> Option<String> {
        let serving = self.of_sites.iter().filter(|it| it.spec.serves(site));
        let ingress = serving.min_by_key(|it| (it.spec.is_local(), !it.spec.has_tls()))?;
        let has_tls = ingress.spec.has_tls() || site.scheme == SiteScheme::Passthrough;
        let (name, path) = (&site.name, &site.path);
        (!name.contains('*')).then(|| match (has_tls, ingress.name.first.port()) {
            _ if ingress.spec.has_front() => format!("https://{name}{path}"),
            (true, port) => format!("https://{name}:{port}{path}"),
            (false, port) => format!("http://{name}:{port}{path}"),
        })
    }

    pub(super) fn port(
        &self,
        (ingress, ports): &(NamedIngress<'_>, &PortSpec),
        health: Option<&SiteHealth>,
    ) -> SiteEntry {
        let access = self.port_access(ingress);
        let certificate = self.port_tls(ingress.spec);
        let health = health.filter(|it| it.destination == ports.destination());
        let state = state(health, &access, certificate.as_ref());
        SiteEntry {
            name: ingress.name.to_string(),
            path: None,
            state,
            is_untested: is_untested(state, health),
            mistake: health.and_then(|health| health.mistake.clone()),
            agent: ports.agents.to_string(),
            standby: ports.choice().standby.map(ToString::to_string),
            standby_state: standby_state(health),
            prefer: preference(ports.choice().prefer),
            target: ports.targets.to_string(),
            redirect_to: None,
            http_target: None,
            access,
            certificate,
        }
    }
}

fn is_untested(state: SiteState, health: Option<&SiteHealth>) -> bool {
    state == SiteState::Ok && health.is_some_and(|health| health.recent.requests() == 0)
}

fn standby_state(health: Option<&SiteHealth>) -> Option<String> {
    Some(match health?.standby?.fault()? {
        StandbyFault::InUse => "in_use".into(),
        StandbyFault::Missing => "missing".into(),
    })
}

fn preference(prefer: Preference) -> Option<String> {
    (prefer == Preference::Near).then(|| "near".into())
}

fn state(health: Option<&SiteHealth>, access: &SiteAccess, tls: Option<&SiteTls>) -> SiteState {
    let of_access = (access.level == AccessLevel::Closed).then_some(SiteState::Closed);
    let of_tls = tls.and_then(|tls| match tls.state {
        SiteTlsState::Valid => tls.error.is_some().then_some(SiteState::Degraded),
        SiteTlsState::Passthrough => None,
        SiteTlsState::Missing
        | SiteTlsState::Failed
        | SiteTlsState::Expired
        | SiteTlsState::Pending => Some(SiteState::NoCertificate),
    });
    let of_health = health.map_or(SiteState::Unknown, health_state);
    [of_access, of_tls]
        .into_iter()
        .flatten()
        .fold(of_health, Ord::min)
}

impl ProxyReporter {
    /// The sites and the ports that `query` selects.
    pub async fn site_list(&self, query: &SitesQuery) -> SiteList {
        let config = self.settings.config();
        let selection = query.name.as_deref().map(Selection::parse);
        let mut catalog = Catalog::new(self, &config);
        let mut sites: Vec<&Site> = match &selection {
            None => config.sites.iter().collect(),
            Some(Selection::Host(host)) => {
                catalog.host = Some(host.as_str());
                let found = config.sites.lookup(host);
                found.map(|it| it.sites().collect()).unwrap_or_default()
            }
            Some(Selection::Port(..)) => Vec::new(),
        };
        sites.sort_by_key(|site| (&site.name, &site.path));
        let (of_sites, of_ports) = (self.sites.now(), self.ports.now());
        let samples = of_sites.iter().chain(of_ports.iter());
        let samples: HashMap<&str, &SiteHealth> =
            samples.map(|it| (it.label.as_str(), it)).collect();
        let mut list = SiteList {
            proxy: self.name().to_string(),
            sites: Vec::with_capacity(sites.len()),
            ports: Vec::new(),
        };
        for turn in sites.chunks(ENTRIES_PER_TURN) {
            for site in turn {
                let health = samples.get(site.label.as_str()).copied();
                list.sites.push(catalog.site(site, health));
            }
            tokio::task::yield_now().await;
        }
        for turn in catalog.ports.chunks(ENTRIES_PER_TURN) {
            for port in turn {
                let name = port.0.name;
                if selection.as_ref().is_none_or(|it| it.has_port_of(name)) {
                    let health = samples.get(name.to_string().as_str()).copied();
                    list.ports.push(catalog.port(port, health));
                }
            }
            tokio::task::yield_now().await;
        }
        list
    }
}

/// The parameter `name`.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::report) enum Selection {
    Host(String),
    /// Without a protocol, it selects both.
    Port(Option<IpProtocol>, u16),
}

impl Selection {
    /// Also accepts a URL, and the names in the list. Of a range, it takes the first port.
    pub(in crate::report) fn parse(text: &str) -> Self {
        let text = text.to_ascii_lowercase();
        let (protocol, rest) = match text.split_once(':') {
            Some(("tcp", rest)) => (Some(IpProtocol::Tcp), rest),
            Some(("udp", rest)) => (Some(IpProtocol::Udp), rest),
            Some(_) | None => (None, text.as_str()),
        };
        let is_address = |it: &str| it.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        let ports = rest.rsplit_once(':').filter(|(host, _)| is_address(host));
        let ports = ports.map_or(rest, |(_, ports)| ports);
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        if let (Ok(port), Ok(_)) = (first.parse(), last.parse::<u16>()) {
            return Self::Port(protocol, port);
        }
        let rest = text.split_once("://").map_or(text.as_str(), |it| it.1);
        let host = rest.split(['/', ':']).next().unwrap_or_default();
        Self::Host(host.trim_end_matches('.').to_owned())
    }

    pub(in crate::report) fn has_port_of(&self, range: ListenRange) -> bool {
        matches!(self, Self::Port(protocol, port)
            if protocol.is_none_or(|it| it == range.protocol) && range.ports().contains(port))
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    site_selection,
    ["https://Shop.example.com.:8443/a", "udp:[::]:5000-5009"],
    |text: &str| {
        if let Selection::Host(host) = Selection::parse(text) {
            assert!(!host.contains(['/', ':']) && !host.ends_with('.'));
            assert_eq!(host, host.to_ascii_lowercase());
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_a_host_or_a_port() {
        let host = |name: &str| Selection::Host(name.into());
        for (text, expected) in [
            ("Shop.example.com.", host("shop.example.com")),
            ("https://a.test:8443/b:1", host("a.test")),
            ("*.a.test/api", host("*.a.test")),
            ("1-a.test:443", host("1-a.test")),
            ("192.0.2.1", host("192.0.2.1")),
            ("53", Selection::Port(None, 53)),
            ("0.0.0.0:22", Selection::Port(None, 22)),
            ("tcp:22", Selection::Port(Some(IpProtocol::Tcp), 22)),
            ("udp:[::]:7-9", Selection::Port(Some(IpProtocol::Udp), 7)),
        ] {
            assert_eq!(Selection::parse(text), expected, "{text}");
        }
    }
}
