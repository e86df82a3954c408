//! The steps of `mesh explain` before the agent is known: the site of a URL, and the candidates of a pattern.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use http::Uri;
use mesh_api::admin_api::StepState;
use mesh_config::{
    AgentChoice, Authorities, Backend, IngressAuth, IngressConfig, Preference, Site, SiteScheme,
    TargetIdentity,
};
use mesh_proto::actor::Actor;
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;

use super::ProxyReporter;
use super::steps::Steps;
use crate::router::{Condition, DialRequest};

/// The maximum number of agent names in a step.
const NAMED_MAX: usize = 8;

/// The parts of a URL that select an ingress and a site.
#[derive(Debug)]
pub(super) struct SiteUrl {
    is_tls: bool,
    host: String,
    port: u16,
    path: String,
}

impl SiteUrl {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let uri: Uri = text.parse().ok()?;
        let (is_tls, port) = match uri.scheme_str()? {
            "http" => (false, 80),
            "https" => (true, 443),
            _ => return None,
        };
        Some(Self {
            is_tls,
            host: uri.host()?.trim_end_matches('.').to_ascii_lowercase(),
            port: uri.port_u16().unwrap_or(port),
            path: uri.path().to_owned(),
        })
    }

    /// Has neither the credentials nor the query of the URL, which may be secret.
    pub(super) fn label(&self) -> String {
        format!("{}{}", self.host, self.path)
    }
}

/// The site of a URL, and the `upstream_ca` of the ingress that serves it.
#[derive(Debug)]
pub(super) struct ServedSite {
    pub(super) site: Site,
    pub(super) upstream_ca: Option<Authorities>,
    pub(super) target_identity: TargetIdentity,
    /// The principal that the grants check. For a person who logs in at the site, it is the ingress.
    pub(super) dialer: Actor,
}

impl ProxyReporter {
    /// Returns `None` unless the site of a URL redirects, and otherwise the principal of the ingress that serves it.
    pub(super) fn explain_redirect(
        &self,
        steps: &mut Steps,
        url: &SiteUrl,
    ) -> Option<Option<Actor>> {
        let config = self.settings.config();
        let site = config.sites.lookup(&url.host)?.for_path(&url.path)?;
        let location = site.location(&url.host, &url.path)?;
        let found = format!("{} redirects to {location}", site.label);
        let remedy = "that URL was not checked: explain it too, if it is a site of this proxy";
        steps.add("site", StepState::Ok, found, Some(remedy.into()));
        let ingress = self.explain_ingress(steps, url, site);
        Some(ingress.map(|(address, _)| Principal::Ingress(address.to_string()).into()))
    }

    /// Finds the site of a URL. Returns it, its backend, and `actor` or else the principal of the ingress.
    pub(super) fn explain_site(
        &self,
        steps: &mut Steps,
        url: &SiteUrl,
        actor: Option<Actor>,
    ) -> Option<(ServedSite, Backend, Actor)> {
        let config = self.settings.config();
        let found = config.sites.lookup(&url.host).and_then(|name| {
            let site = name.for_path(&url.path)?;
            let plain = site.http_backend(&name).filter(|_| !url.is_tls);
            let backend = plain.or_else(|| site.backend(&name))?;
            Some((site.clone(), backend, site.target_identity_for(&url.host)?))
        });
        let Some((site, backend, target_identity)) = found else {
            let found = format!("no site for {}", url.label());
            let remedy = "add a [[site]] with this name and path to the config of every proxy, as `mesh setup site` does";
            steps.add("site", StepState::Blocked, found, Some(remedy.into()));
            return None;
        };
        let (label, target, agents) = (&site.label, &backend.target, backend.choice());
        steps.ok("site", format!("{label} leads to {target} of {agents}"));
        let (address, ingress) = self.explain_ingress(steps, url, &site)?;
        let auth = site.auth_at(&ingress);
        if auth.login().is_some() {
            let found = "clients must be accepted by the login service, which was not queried";
            let remedy = "check it with a request to the URL";
            steps.add("site", StepState::Warning, found, Some(remedy.into()));
        } else if actor.is_none() && !matches!(auth, IngressAuth::Open | IngressAuth::Sso(_)) {
            let found = "clients must authenticate, and their own grants apply";
            let remedy = "check one with --as token:NAME or --as user:NAME";
            steps.add("site", StepState::Warning, found, Some(remedy.into()));
        }
        let anonymous = Actor::from(Principal::Ingress(address.to_string()));
        let actor = actor.unwrap_or_else(|| anonymous.clone());
        let dialer = match auth.sso() {
            Some(sso) => self.explain_login(steps, sso, &actor, anonymous)?,
            None => actor.clone(),
        };
        let dialer = dialer.choosing_target(site.lets_client_choose());
        let served = ServedSite {
            site,
            upstream_ca: ingress.kind_keys.upstream_ca,
            target_identity,
            dialer,
        };
        Some((served, backend, actor))
    }

    /// Selects the ingress that fits the URL best. A load balancer in front may change the port and terminate TLS.
    fn explain_ingress(
        &self,
        steps: &mut Steps,
        url: &SiteUrl,
        site: &Site,
    ) -> Option<(SocketAddr, IngressConfig)> {
        let is_passthrough = matches!(site.scheme, SiteScheme::Passthrough);
        let needs_http_target = is_passthrough && !url.is_tls;
        let serves = |ingress: &IngressConfig| {
            if needs_http_target {
                ingress.serves_http_target(site)
            } else {
                ingress.serves(site)
            }
        };
        let has_other_scheme =
            |ingress: &IngressConfig| !is_passthrough && ingress.has_tls() != url.is_tls;
        let (config, addresses) = (self.settings.config(), self.ingress_addrs.now());
        let best = addresses
            .iter()
            .map(|range| range.first)
            .zip(config.ingresses.iter().cloned())
            .filter(|(_, it)| serves(it))
            .min_by_key(|(address, it)| (has_other_scheme(it), address.port() != url.port));
        let Some((address, ingress)) = best else {
            let (found, remedy) = if needs_http_target {
                (
                    "this passthrough site accepts only TLS",
                    "use https://, or give it an http_target and an ingress without tls",
                )
            } else {
                (
                    "no ingress serves sites",
                    "add an [[ingress]] with kind = \"sites\"",
                )
            };
            steps.add("ingress", StepState::Blocked, found, Some(remedy.into()));
            return None;
        };
        let is_excluded = |it: &IngressConfig| {
            it.serves_sites() && !it.serves(site) && it.listen.port() == url.port
        };
        if address.port() != url.port && config.ingresses.iter().any(is_excluded) {
            let found = format!(
                "the site is served at {address}, but not at port {}",
                url.port
            );
            let remedy = "to publish it there, name that ingress in the site's ingresses";
            steps.add("ingress", StepState::Blocked, found, Some(remedy.into()));
            return None;
        }
        if has_other_scheme(&ingress) {
            let scheme = if url.is_tls { "http" } else { "https" };
            let found = format!("{address} serves the site as {scheme}://");
            let remedy = "use that scheme, unless a redirect or a proxy in front leads there";
            steps.add("ingress", StepState::Warning, found, Some(remedy.into()));
        }
        Some((address, ingress))
    }

    /// Lists `agents`, with their distances if these matter.
    fn list_for(&self, choice: AgentChoice<'_>, agents: &[NodeName]) -> String {
        if choice.prefer == Preference::Any {
            return list(agents);
        }
        let mut measured = Vec::from_iter(
            agents
                .iter()
                .map(|it| (self.router.balancer.distance(it), it)),
        );
        measured.sort_by_key(|(distance, _)| (distance.is_none(), *distance));
        let texts = measured.iter().map(|(distance, agent)| match distance {
            Some(distance) => format!("{agent} ({} ms)", distance.as_millis()),
            None => agent.to_string(),
        });
        format!("the nearest of {}", list(&Vec::from_iter(texts)))
    }

    /// Reports the candidates from which the agent of `request` was chosen.
    pub(super) fn explain_candidates(
        &self,
        steps: &mut Steps,
        choice: AgentChoice<'_>,
        request: &DialRequest,
        names_target: bool,
    ) {
        let (agent, target) = (&request.agent, &request.target);
        let candidates =
            self.router
                .balancer
                .matching(choice, &request.dial_target(), &request.actor());
        let all = [&candidates.allowed[..], &candidates.standby[..]].concat();
        if all.is_empty() {
            // The following steps have the remedy.
            let found = match candidates.denied {
                Some(_) => format!("the grants allow no agent that matches {choice}"),
                None => format!("no agent that matches {choice} is connected"),
            };
            return steps.add("agent", StepState::Warning, found, None);
        }
        if choice.is_standby(agent, self.router.cluster()) {
            let all = self.list_for(choice, &candidates.standby);
            let found = format!("the standby is in use: {agent}, chosen from {all}");
            let remedy = Remedy::default()
                .command_with("explain", &[&choice.agents, &target])
                .then(" shows what the main agents lack");
            steps.add("agent", StepState::Warning, found, Some(remedy));
        } else {
            if !candidates.allowed.is_empty() {
                let all = self.list_for(choice, &candidates.allowed);
                steps.ok("agent", format!("{agent}, chosen from {all}"));
            }
            match choice.standby {
                Some(standby) if candidates.standby.is_empty() => {
                    let found = format!(
                        "the standby is missing: {standby} is not connected, or has no grant"
                    );
                    steps.add("agent", StepState::Warning, found, None);
                }
                Some(_) => steps.ok("agent", format!("standby: {}", list(&candidates.standby))),
                None => {}
            }
        }
        if let Some(denied) = &candidates.denied {
            let found = format!("agents without a grant get no traffic, such as {denied}");
            let remedy = Remedy::default()
                .command_with("explain", &[&denied, &target])
                .then(" shows the missing grant");
            steps.add("agent", StepState::Warning, found, Some(remedy));
        }
        let mut by_condition: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for name in &all {
            let condition = self.router.balancer.condition(name, &request.dial_target());
            by_condition
                .entry(condition)
                .or_default()
                .push(name.clone());
        }
        for (condition, names) in by_condition {
            let why = match condition {
                Condition::Leaving => "about to leave",
                Condition::FailsCheck => "failing the health check",
                Condition::Paused => "paused after a failure",
                Condition::Unreachable => "not answering",
                Condition::WrongProtocol => "with this service for another protocol",
                Condition::LacksService if names_target => "without this service",
                Condition::Ready | Condition::LacksService => continue,
            };
            let found = format!("{why}: {}", list(&names));
            steps.add("agent", StepState::Warning, found, None);
        }
    }
}

/// Returns "a, b and c".
fn list(names: &[impl ToString]) -> String {
    let mut parts: Vec<_> = names
        .iter()
        .take(NAMED_MAX)
        .map(ToString::to_string)
        .collect();
    if names.len() > NAMED_MAX {
        parts.push(format!("{} more", names.len() - NAMED_MAX));
    }
    let last = parts.pop().unwrap_or_default();
    if parts.is_empty() {
        return last;
    }
    format!("{} and {last}", parts.join(", "))
}
