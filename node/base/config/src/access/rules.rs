//! Derives the rules of an [`AccessSummary`] from a config. They leave out what each host has for itself: addresses,
//! ports and paths of files. Subjects and values are part of the protocol, and must not change.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use mesh_io::message::shortened;

use super::{AccessSummary, Entrance, Via};
use crate::digests::without_host;
use crate::rights::{listed, texts};
use crate::secret::digest_of;
use crate::values::is_loopback;
use crate::{IngressAuth, IngressConfig, IngressProtocol, ProxySpec, Site};

/// The keys of a site that decide who reaches what, besides `auth`.
const SITE_KEYS: [&str; 12] = [
    "agent",
    "allow_from",
    "deny_from",
    "http_target",
    "login_url",
    "open_preflight",
    "redirect_to",
    "scheme",
    "standby",
    "target",
    "target_host",
    "target_path",
];

/// The longest field of a line, so that each line fits into a frame. Rules with equal subjects become one.
const FIELD_BYTES_MAX: usize = 1024;

const DIGEST_BYTES: usize = 12;

/// The access rules of a proxy, by their subjects.
#[derive(Debug, Default)]
pub struct AccessRules {
    by_subject: BTreeMap<String, (Scope, BTreeSet<String>)>,
    /// The digests of tokens and authorities by their addresses, because thousands of sites can share a list.
    lists: BTreeMap<usize, String>,
}

/// See `Rule` in [`super::summary`].
#[derive(Debug, Clone, Default)]
struct Scope {
    leads_to: String,
    serves: String,
    protects: String,
    entrance: String,
}

impl Scope {
    fn of(entrance: &str) -> Self {
        Self {
            entrance: field(entrance),
            ..Self::default()
        }
    }
}

impl AccessRules {
    pub fn of(spec: &ProxySpec) -> Self {
        let mut rules = Self::default();
        // Thousands of sites can share an ingress with long lists.
        let networks: BTreeMap<*const IngressConfig, String> = spec
            .ingresses
            .iter()
            .map(|ingress| (std::ptr::from_ref(ingress), networks_digest(ingress)))
            .collect();
        let networks_of = |entrance: Entrance<'_>| {
            let found = networks.get(&std::ptr::from_ref(entrance.ingress));
            found.map_or("", String::as_str)
        };
        let mut entrances = spec.entrances().peekable();
        while let Some(first) = entrances.next() {
            let Some(site) = first.site() else {
                let (subject, leads_to) = describe(first.ingress);
                let scope = Scope {
                    leads_to,
                    ..Scope::of(&subject)
                };
                rules.add_auth(&subject, &scope, first.auth(), networks_of(first));
                continue;
            };
            let is_of_site =
                |next: &Entrance<'_>| next.site().is_some_and(|other| other.label == site.label);
            let others = std::iter::from_fn(|| entrances.next_if(is_of_site));
            // The keys of the site cover its `http_target`.
            let serving = [first]
                .into_iter()
                .chain(others)
                .filter(|entrance| matches!(entrance.via, Via::Site(_)))
                .map(|entrance| (entrance, networks_of(entrance)));
            rules.add_site(site, serving.collect());
        }
        rules.add_grants(spec);
        rules
    }

    pub fn entrances(&self) -> BTreeSet<&str> {
        let scopes = self.by_subject.values().map(|(scope, _)| scope);
        scopes
            .map(|it| it.entrance.as_str())
            .filter(|it| !it.is_empty())
            .collect()
    }

    /// `had` are all entrances that the proxy has ever had.
    pub fn summary(&self, had: &[String]) -> AccessSummary {
        let mut text = String::new();
        for (subject, (scope, values)) in &self.by_subject {
            let [leads_to, serves, protects] =
                [&scope.leads_to, &scope.serves, &scope.protects].map(|it| field(it));
            let _ = writeln!(
                text,
                "rule\t{subject}\t{}\t{leads_to}\t{serves}\t{protects}\t{}",
                digest(values),
                scope.entrance
            );
        }
        let had = BTreeSet::from_iter(had.iter().map(String::as_str));
        for former in had.difference(&self.entrances()) {
            let _ = writeln!(text, "had\t{}", field(former));
        }
        AccessSummary(text)
    }

    fn add(&mut self, subject: &str, scope: &Scope, value: String) {
        let rule = self.by_subject.entry(field(subject));
        let (_, values) = rule.or_insert_with(|| (scope.clone(), BTreeSet::new()));
        values.insert(value);
    }

    fn add_auth(&mut self, subject: &str, scope: &Scope, auth: &IngressAuth, clients: &str) {
        self.add(subject, scope, format!("auth {} {clients}", auth.method()));
        let (kind, list) = match auth {
            IngressAuth::Tokens(tokens) => {
                let known = self.lists.entry(Arc::as_ptr(tokens).addr());
                (
                    "tokens",
                    known
                        .or_insert_with(|| digest(tokens.compared_lines()))
                        .clone(),
                )
            }
            IngressAuth::ClientCa(list) => {
                let known = self.lists.entry(list.certificates().as_ptr().addr());
                let lines = list.certificates().iter().map(|it| HEXLOWER.encode(it));
                ("client CAs", known.or_insert_with(|| digest(lines)).clone())
            }
            // Each proxy may have its own instance of the service, but the query can restrict the users.
            IngressAuth::Login(service) => ("login service", listed(service.url.path_and_query())),
            IngressAuth::Sso(sso) => {
                if let Some(tokens) = &sso.tokens {
                    self.add_auth(
                        subject,
                        scope,
                        &IngressAuth::Tokens(tokens.clone()),
                        clients,
                    );
                }
                self.add(
                    subject,
                    scope,
                    format!("sso {} {}", sso.owns_wildcard, listed(sso.port)),
                );
                ("people", digest(sso.people.iter().map(ToString::to_string)))
            }
            IngressAuth::Open | IngressAuth::Users => return,
        };
        self.add(&format!("the {kind} of {subject}"), scope, list);
    }

    /// `serving` has the entrances of the site, each with the digest of its ingress's networks.
    fn add_site(&mut self, site: &Site, mut serving: Vec<(Entrance<'_>, &str)>) {
        if serving.is_empty() {
            return;
        }
        // A further ingress on loopback concerns only its own host.
        let is_for_other_hosts =
            |(entrance, _): &(Entrance<'_>, &str)| !is_loopback(entrance.ingress.listen);
        if serving.iter().any(is_for_other_hosts) {
            serving.retain(is_for_other_hosts);
        }
        let subject = format!("the site {}", site.label);
        let mut scope = Scope {
            leads_to: site.destination().replace("{}", "*"),
            ..Scope::of(&site.name)
        };
        if site.has_networks()
            || site
                .auth
                .as_ref()
                .is_some_and(|it| *it != IngressAuth::Open)
        {
            scope.protects.clone_from(&site.name);
        }
        for (key, value) in site.canonical_values() {
            if SITE_KEYS.contains(&key) {
                self.add(&subject, &scope, format!("{key} {value}"));
            }
        }
        for (entrance, clients) in serving {
            self.add_auth(&subject, &scope, entrance.auth(), clients);
        }
    }

    fn add_grants(&mut self, spec: &ProxySpec) {
        let destinations = texts(self.by_subject.values().map(|(scope, _)| &scope.leads_to));
        let mut ingresses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for ingress in &spec.ingresses {
            let principal = without_host(&format!("ingress:{}", ingress.range()));
            ingresses
                .entry(principal)
                .or_default()
                .insert(describe(ingress).0);
        }
        let everywhere = Scope::default();
        let mut patterns = BTreeSet::new();
        let mut defaults = spec.kinds_without_grants();
        defaults.extend((!spec.read_needs_grant).then_some("read"));
        self.add("the rights without a grant", &everywhere, listed(defaults));
        for (right, holders) in spec.rights() {
            let [agents, targets] =
                [&right.agents, &right.targets].map(|list| listed(list.iter().flatten()));
            let destination = format!("{targets} of {agents}");
            let value = digest([format!("{} {destination}", right.may)]);
            for (kind, pattern) in holders {
                // `mesh setup` writes such a grant for each protected site and each port.
                let is_narrow = matches!(kind, "token" | "ingress")
                    && right.agents.is_some()
                    && right.targets.is_some();
                let who = without_host(&pattern);
                // A port that only other hosts have gets no rule here.
                let is_port = who
                    .strip_prefix("ingress:")
                    .and_then(|it| it.rsplit_once(':'))
                    .is_some_and(|(_, port)| !port.contains('*'));
                let names = match is_port {
                    true => ingresses.get(&who).cloned().unwrap_or_default(),
                    false => texts([who]),
                };
                for name in names {
                    let mut subject = format!("the grants of {name}");
                    let mut scope = if is_port {
                        Scope::of(&name)
                    } else {
                        Scope::default()
                    };
                    if is_narrow {
                        subject += &format!(" for {destination}");
                    }
                    if is_narrow && destinations.contains(&destination) {
                        scope = Scope {
                            serves: destination.clone(),
                            ..Scope::of(&subject)
                        };
                    }
                    self.add(&subject, &scope, value.clone());
                }
                patterns.insert(pattern);
            }
            patterns.extend(right.agents.into_iter().flatten());
        }
        for (set, members) in spec.sets.members() {
            if patterns.contains(&set) {
                let members = digest(members.iter().map(|member| without_host(member)));
                self.add(&format!("the set {set}"), &everywhere, members);
            }
        }
    }
}

fn networks_digest(ingress: &IngressConfig) -> String {
    let mut text = ingress
        .allow_from
        .networks()
        .map(digest)
        .unwrap_or_default();
    if let Some(denied) = ingress.deny_from.non_empty() {
        let _ = write!(text, " except {}", digest(denied));
    }
    text
}

/// Returns the name that the same ingress has at each proxy, and the destination of a port.
fn describe(ingress: &IngressConfig) -> (String, String) {
    let agents = |agents: Option<_>| agents.map(ToString::to_string).unwrap_or_default();
    let (kind, destination) = match &ingress.protocol {
        IngressProtocol::Http => ("http", String::new()),
        IngressProtocol::Sites { .. } => ("sites", String::new()),
        IngressProtocol::Socks5(gateway) => ("socks5", agents(gateway.agents.as_ref())),
        IngressProtocol::Connect(gateway) => ("connect", agents(gateway.agents.as_ref())),
        IngressProtocol::Tcp(port) => ("tcp", port.destination()),
        IngressProtocol::Udp(udp) => ("udp", udp.ports.destination()),
    };
    let place = if is_loopback(ingress.listen) {
        "local "
    } else {
        ""
    };
    let to = if destination.is_empty() { "" } else { " to " };
    (
        format!("the {place}{kind} ingress{to}{destination}"),
        destination,
    )
}

/// Ignores the order of the lines.
fn digest<T: ToString>(lines: impl IntoIterator<Item = T>) -> String {
    let text = Vec::from_iter(texts(lines)).join("\n");
    HEXLOWER.encode(&digest_of(text.as_bytes())[..DIGEST_BYTES])
}

fn field(text: &str) -> String {
    shortened(text.replace(char::is_control, " "), FIELD_BYTES_MAX)
}
