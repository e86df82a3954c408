//! Finds the targets that need authentication at one site or port of a proxy, and are open at another one.
//!
//! Grants do not count as a protection of sites and ports, because the grant for visitors usually covers all targets.

use std::borrow::Cow;
use std::net::{Ipv4Addr, SocketAddr};

use mesh_core::config::{
    AgentSelector, AuthSpec, Backend, IngressProtocol, IngressSpec, ProxySpec, RoleSpec, Settings,
    Site,
};
use mesh_core::observe::problems::listed;
use mesh_proto::actor::UserAttributes;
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
    let sites = spec
        .sites
        .iter()
        .filter_map(|it| Entrance::of_site(it, spec));
    let ports = spec.ingresses.iter().filter_map(Entrance::of_port);
    let (open, protected): (Vec<_>, Vec<_>) = sites.chain(ports).partition(|it| it.is_open);
    let findings = protected.iter().filter_map(|protected| {
        let others = open.iter().filter(|it| it.bypasses(protected, spec));
        let mut others = Vec::from_iter(others.map(|it| it.name.clone()));
        let gateways = spec.ingresses.iter().filter(|it| is_open_gateway(it, protected, spec));
        others.extend(gateways.map(|it| format!("the ingress {}", it.range())));
        let found = format!(
            "{} is protected, but its name or its target can be reached without a password, through {}",
            protected.name,
            listed(&others)?
        );
        let remedy = "protect or remove that too, unless it is intended";
        Some(Finding::warning("password", found, remedy))
    });
    findings.take(WARNINGS_MAX).collect()
}

/// A site or a TCP port.
struct Entrance<'a> {
    name: String,
    is_open: bool,
    site: Option<&'a Site>,
    /// Only examples, if the host name selects them.
    backends: Vec<Backend>,
}

impl<'a> Entrance<'a> {
    fn of_site(site: &'a Site, spec: &ProxySpec) -> Option<Self> {
        // The site of logins authenticates people itself, and a redirect reaches no target.
        if site.is_for_logins() || site.redirect().is_some() {
            return None;
        }
        let mut ingresses = spec.ingresses.iter().filter(|it| it.serves(site));
        Some(Self {
            name: format!("the site {}", site.label),
            is_open: ingresses.any(|it| *site.auth_at(it) == AuthSpec::Open),
            site: Some(site),
            backends: backends_of(site, ANY_LABEL, spec),
        })
    }

    fn of_port(ingress: &IngressSpec) -> Option<Self> {
        let IngressProtocol::Tcp(port) = &ingress.protocol else {
            return None;
        };
        Some(Self {
            name: format!("the port {}", ingress.range()),
            is_open: ingress.auth == AuthSpec::Open,
            site: None,
            backends: (0..port.targets.count())
                .map(|it| port.backend(it))
                .collect(),
        })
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

/// Whether anonymous clients on other hosts choose their target at this ingress, and may choose a protected one.
fn is_open_gateway(ingress: &IngressSpec, protected: &Entrance<'_>, spec: &ProxySpec) -> bool {
    let agents = match &ingress.protocol {
        IngressProtocol::Http => None,
        IngressProtocol::Socks5(it) | IngressProtocol::Connect(it) => it.agents.as_ref(),
        IngressProtocol::Sites { .. } | IngressProtocol::Tcp(_) | IngressProtocol::Udp(_) => {
            return false;
        }
    };
    if ingress.auth != AuthSpec::Open || ingress.listen.ip().is_loopback() {
        return false;
    }
    let (policy, client) = (
        spec.policy(),
        Principal::Ingress(ingress.range().to_string()),
    );
    let permissions = policy.of(&client, UserAttributes::NONE);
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
