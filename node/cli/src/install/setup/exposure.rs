//! Finds the targets that are protected at one entrance of a proxy, and open at another one.
//!
//! Grants do not count as a protection of sites and ports, because the grant for visitors usually covers all targets.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddr};

use mesh_config::{
    AgentSelector, Backend, Entrance, IngressConfig, ProxySpec, RoleSpec, Settings, Site, Via,
};
use mesh_link::observe::problems::listed;
use mesh_proto::actor::Actor;
use mesh_proto::grant::Policy;
use mesh_proto::name::Cluster;
use mesh_proto::principal::Principal;
use mesh_proto::target::{IpProtocol, Target};

use super::site::PLACEHOLDER;
use crate::operate::checks::{ANY_LABEL, Finding};

/// The most protected sites and ports that one run warns about.
const WARNINGS_MAX: usize = 32;

/// Returns a warning for each protected site or port that clients can bypass. An agent has none.
pub(super) fn findings(settings: Settings) -> Vec<Finding> {
    match settings.0.into_role() {
        RoleSpec::Proxy(spec) => of_proxy(&spec),
        RoleSpec::Agent(_) => Vec::new(),
    }
}

pub(super) fn of_proxy(spec: &ProxySpec) -> Vec<Finding> {
    let all = published(spec);
    let is_open_gateway = |entrance: &Entrance<'_>| {
        matches!(entrance.via, Via::Gateway(_))
            && entrance.is_open()
            && !entrance.ingress.is_local()
    };
    let gateways: Vec<Entrance<'_>> = spec.entrances().filter(is_open_gateway).collect();
    let open: Vec<&Published<'_>> = all.iter().filter(|one| !one.open_at.is_empty()).collect();
    let policy = spec.policy();
    let ways_around = |protected: &Published<'_>| {
        let mut ways = Vec::new();
        for other in open.iter().filter(|other| other.name != protected.name) {
            if other.bypasses(protected, spec) {
                ways.push(other.name.clone());
            }
        }
        let mut ingresses = protected.open_at.clone();
        for gateway in &gateways {
            if leads_to(*gateway, protected, &policy, spec) {
                ingresses.push(gateway.ingress);
            }
        }
        ways.extend(
            ingresses
                .iter()
                .map(|ingress| format!("the ingress {}", ingress.range())),
        );
        ways
    };
    all.iter()
        .filter(|one| one.is_protected())
        .filter_map(|protected| warning(protected, &ways_around(protected)))
        .take(WARNINGS_MAX)
        .collect()
}

/// Returns `None` if there is no way around the protection.
fn warning(protected: &Published<'_>, ways: &[String]) -> Option<Finding> {
    let found = format!(
        "{} is protected, but its name or its target can be reached without a password, through {}",
        protected.name,
        listed(ways)?
    );
    let remedy = "protect or remove that too, unless it is intended";
    Some(Finding::warning("password", found, remedy))
}

/// A site or a TCP port, with the results of all its entrances.
struct Published<'a> {
    name: String,
    site: Option<&'a Site>,
    /// Only examples, if the host name selects them.
    backends: Vec<Backend>,
    /// The ingresses at which it needs neither credentials nor an address in `allow_from`.
    open_at: Vec<&'a IngressConfig>,
    /// Whether another ingress admits some clients, and demands one of those.
    has_protected_entrance: bool,
}

fn published(spec: &ProxySpec) -> Vec<Published<'_>> {
    let mut all: Vec<Published<'_>> = Vec::new();
    for entrance in spec.entrances() {
        let name = match entrance.via {
            // The site of logins authenticates people itself, and a redirect reaches no target.
            Via::Site(site) | Via::HttpTarget(site)
                if !site.is_for_logins() && site.redirect().is_none() =>
            {
                format!("the site {}", site.label)
            }
            Via::Ports(_) if entrance.ingress.range().protocol == IpProtocol::Tcp => {
                format!("the port {}", entrance.ingress.range())
            }
            Via::Site(_) | Via::HttpTarget(_) | Via::Ports(_) | Via::Gateway(_) => continue,
        };
        // The entrances of a site follow each other.
        let known = all.pop_if(|last| entrance.site().is_some() && last.name == name);
        let mut one = known.unwrap_or_else(|| Published::new(name, entrance, spec));
        if entrance.is_open() {
            one.open_at.push(entrance.ingress);
        } else if entrance.credentials().is_ok() {
            one.has_protected_entrance = true;
        }
        all.push(one);
    }
    // An ingress for the proxy's own host does not open a site that the others protect.
    for one in all.iter_mut().filter(|one| one.has_protected_entrance) {
        one.open_at.retain(|ingress| !ingress.is_local());
    }
    all
}

impl<'a> Published<'a> {
    fn new(name: String, entrance: Entrance<'a>, spec: &ProxySpec) -> Self {
        let backends = match entrance.via {
            Via::Site(site) | Via::HttpTarget(site) => backends_of(site, ANY_LABEL, spec),
            Via::Ports(ports) => (0..ports.targets.count())
                .map(|offset| ports.backend(offset))
                .collect(),
            Via::Gateway(_) => Vec::new(),
        };
        Self {
            name,
            site: entrance.site(),
            backends,
            open_at: Vec::new(),
            has_protected_entrance: false,
        }
    }

    fn is_protected(&self) -> bool {
        self.has_protected_entrance || self.open_at.is_empty()
    }

    fn bypasses(&self, protected: &Self, spec: &ProxySpec) -> bool {
        if let (Some(own), Some(other)) = (self.site, protected.site)
            && own.name == other.name
        {
            // A protected path of a public site is usual, and the public part does not serve it.
            return other.path == "/";
        }
        let others = protected.backends_toward(self, spec);
        self.backends_toward(protected, spec).iter().any(|own| {
            others.iter().any(|other| {
                canonical(&own.target) == canonical(&other.target)
                    && own
                        .choice()
                        .selectors()
                        .any(|it| selects(it, other, &spec.common.cluster))
            })
        })
    }

    /// For a wildcard, these are the backends of the host names that a visitor would try in order to reach `other`.
    fn backends_toward(&self, other: &Self, spec: &ProxySpec) -> Cow<'_, [Backend]> {
        let Some(site) = self.site.filter(|it| it.name.starts_with("*.")) else {
            return Cow::Borrowed(&self.backends);
        };
        let mut labels = vec![ANY_LABEL.to_owned()];
        for backend in &other.backends {
            for agents in backend.choice().selectors() {
                let agent = agents.to_string().replace('*', ANY_LABEL);
                labels.extend(agent.split('.').next().map(str::to_owned));
            }
            let target = backend.target.to_string();
            for template in [site.target_text(), site.http_target_text()]
                .iter()
                .flatten()
            {
                labels.extend(label_for(template, &target).map(str::to_owned));
            }
        }
        labels
            .iter()
            .flat_map(|label| backends_of(site, label, spec))
            .collect()
    }
}

/// Returns the backends of the host name that has `label` in place of the site's star.
fn backends_of(site: &Site, label: &str, spec: &ProxySpec) -> Vec<Backend> {
    let host = site.name.replacen('*', label, 1);
    let found = spec.sites.lookup(&host);
    // A site with the exact name takes it away from the wildcard.
    let found = found.filter(|found| found.sites().any(|other| other.name == site.name));
    let backends = found.map(|found| [site.backend(&found), site.http_backend(&found)]);
    backends.into_iter().flatten().flatten().collect()
}

/// Returns the label with which `template` comes closest to the service `target`.
fn label_for<'t>(template: &str, target: &'t str) -> Option<&'t str> {
    let (start, end) = template.split_once(PLACEHOLDER)?;
    let rest = target
        .strip_prefix(start)
        .or(target.strip_prefix("service:"))?;
    Some(rest.strip_suffix(end).unwrap_or(rest))
}

/// Whether the anonymous clients of a gateway may choose a target of `protected`.
fn leads_to(
    gateway: Entrance<'_>,
    protected: &Published<'_>,
    policy: &Policy,
    spec: &ProxySpec,
) -> bool {
    let Via::Gateway(agents) = gateway.via else {
        return false;
    };
    let client = Principal::Ingress(gateway.ingress.range().to_string());
    let client = Actor::from(client).choosing_target(true);
    let permissions = policy.of(&client.principal, &client.attributes);
    protected.backends.iter().any(|backend| {
        agents.is_none_or(|it| selects(it, backend, &spec.common.cluster))
            && backend.choice().selectors().any(|agents| {
                let pattern = agents.to_string().parse().ok();
                permissions.may_dial_among(pattern.as_ref(), IpProtocol::Tcp, Some(&backend.target))
            })
    })
}

/// Whether `agents` can select an agent of `backend`.
fn selects(agents: &AgentSelector, backend: &Backend, own: &Cluster) -> bool {
    backend
        .choice()
        .selectors()
        .any(|other| match (agents, other) {
            (AgentSelector::One(one), other) | (other, AgentSelector::One(one)) => {
                other.matches(one, own)
            }
            (AgentSelector::Pattern(one), AgentSelector::Pattern(other)) => one.may_overlap(other),
        })
}

/// Gives `localhost` and its addresses one form.
fn canonical(target: &Target) -> Cow<'_, Target> {
    let port = match target {
        Target::Host { host, port } if host.as_str() == "localhost" => *port,
        Target::Address(SocketAddr::V6(it)) if it.ip().is_loopback() => it.port(),
        Target::Host { .. } | Target::Address(_) | Target::Unix(_) | Target::Service(_) => {
            return Cow::Borrowed(target);
        }
    };
    Cow::Owned(Target::Address((Ipv4Addr::LOCALHOST, port).into()))
}
