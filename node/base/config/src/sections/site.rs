//! `[[site]]`: the keys of one site.

mod alias;
mod canonical;
mod checks;
mod http_target;
mod ingresses;
mod on_demand;
mod parse;
mod redirect;
mod target_tls;

use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use mesh_api::sso;
use mesh_proto::remedy::Remedy;
use mesh_proto::site::NameMatch;
use mesh_proto::{NodeName, Target};

use self::ingresses::SiteIngresses;
use self::parse::{parse_name, parse_path, parse_site_agents, parse_target};
use self::redirect::RedirectUrl;
pub use self::target_tls::{KeyPin, TargetIdentity, TargetTlsName};
use self::target_tls::{key_pins, parse_tls_name, tls_name_of};
use super::agent_choice::{AgentChoice, Preference, preference, standby_agents};
use super::auth::IngressAuth;
use super::backend::{AgentSelector, Backend, KnownClusters, ProxyVersion, proxy_version};
use super::clients::{ClientNetworks, allow_from, deny_from, warn_if_all_denied};
use super::header_edits::{HeaderEdits, header_edits, secret_header_edits};
use super::ingress::IngressConfig;
use super::site_auth::{LoginUrl, SiteAuthSection};
use super::site_table::SITES_INGRESSES_MAX;
use crate::checker::Checker;
use crate::declare::section;
use crate::full_key::{FullKey, key};
use crate::values::{
    boolean, duration, flag, host_field, integer, listen_address, millis, parsed, seconds, string,
    table, word,
};

/// The most sites of a proxy, and so the most certificates of an ingress.
pub(super) const SITES_MAX: usize = 4096;

/// In `agent` and `target`: the label that the `*.` of the name covers.
const PLACEHOLDER: &str = "{}";

/// A service that is published under a host name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Site {
    /// `shop.example.com`, `*.example.com` or `*`, in lower case.
    pub name: String,
    /// The name and the path, as in `shop.example.com/`.
    pub label: String,
    /// `/`, or segments without a final slash and without percent-encoding.
    pub path: String,
    /// Of the same form; `None` if the path is unchanged.
    pub target_path: Option<String>,
    pub scheme: SiteScheme,
    pub target_host: Option<HeaderValue>,
    pub target_identity: TargetIdentity,
    /// `None` without any change.
    pub request_headers: Option<Arc<HeaderEdits>>,
    pub response_headers: Option<Arc<HeaderEdits>>,
    /// `None`: that of the ingress.
    pub auth: Option<IngressAuth>,
    ingresses: SiteIngresses,
    pub is_monitored: bool,
    destination: SiteDestination,
    http_target: Option<Templated<Target>>,
    /// The keys with a default, to which this struct dereferences.
    pub(super) keys: SiteKeys,
}

impl Deref for Site {
    type Target = SiteKeys;

    fn deref(&self) -> &SiteKeys {
        &self.keys
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum SiteDestination {
    Target {
        agents: Templated<AgentSelector>,
        target: Templated<Target>,
    },
    Redirect(RedirectUrl),
}

/// How an ingress connects to the target of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteScheme {
    Http,
    Https,
    /// TLS is forwarded without being decrypted.
    Passthrough,
}

/// A value, or its text with [`PLACEHOLDER`] in it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Templated<T> {
    Fixed(T),
    Template(String),
}

section! {
    SiteSection, stored in SiteKeys {
        /// The host name of the site.
        ///
        /// `*.apps.example.com` covers the names below at any depth, and `*` every other name.
        name: String => string("host name", parse_name).shown(String::clone).example(r#""shop.example.com""#).live(),
        /// The prefix of the paths that the site serves, in whole segments.
        path: String => string("URL path", parse_path).shown(String::clone).or("/".into()).live(),
        /// The agent that this site leads to, or a pattern for several.
        ///
        /// `"{}"` is the label that the `*.` of `name` covers.
        agent: Option<Templated<AgentSelector>> => string("agent, pattern or \"{}\"", parse_site_agents)
            .optional()
            .if_absent("required without `redirect_to`")
            .example(r#""a1""#)
            .live(),
        /// The target that the agent connects this site to.
        ///
        /// The name of a service may contain `{}`, as in `service:{}`.
        target: Option<Templated<Target>> => string("target", parse_target)
            .optional()
            .if_absent("required without `redirect_to`")
            .example(r#""service:web""#)
            .live(),
        /// The URL to which the site redirects, in place of `agent` and `target`.
        ///
        /// The [redirect](http.md#redirects) keeps the path and the query, and needs no credentials.
        redirect_to: Option<RedirectUrl> =>
            parsed::<RedirectUrl>("a URL for redirects", str::to_owned).optional().example(r#""https://example.com""#).live(),
        /// The protocol of the target.
        ///
        /// `passthrough` forwards TLS without decrypting it.
        scheme: SiteScheme =>
            word([("http", SiteScheme::Http), ("https", SiteScheme::Https), ("passthrough", SiteScheme::Passthrough)])
                .or(SiteScheme::Http)
                .live(),
        /// The target for plain HTTP requests to this name.
        ///
        /// Only for `passthrough` with `open`. Ingresses without `tls` [serve it](http.md#port-80-of-a-passthrough-site),
        /// even with `redirect`.
        http_target: Option<Templated<Target>> =>
            string("target", parse_target).optional().example(r#""127.0.0.1:80""#).live(),
        /// The replacement of `path` in requests to the target.
        target_path: Option<String> =>
            string("URL path", parse_path).shown(String::clone).optional().if_absent("as `path`").example(r#""/app""#).live(),
        /// The `Host` that the target receives.
        target_host: Option<HeaderValue> => host_field("localhost:3000")
            .and_then(|_, _, host| HeaderValue::try_from(host).ok())
            .optional()
            .if_absent("the client's")
            .example(r#""localhost:3000""#)
            .live(),
        /// The name in the certificate of the target.
        ///
        /// Only for `https`. `"{host}"` is the name that the client has requested.
        target_tls_name: Option<TargetTlsName> => string("host name, IP address or \"{host}\"", parse_tls_name)
            .optional()
            .if_absent("that in `target` or in `target_host`")
            .example(r#""shop.internal""#)
            .live(),
        /// The public keys that the target may have.
        ///
        /// Only for `https`. They [replace the checks of its certificate](http.md#pinned-keys).
        target_pins: Option<Vec<KeyPin>> => key_pins()
            .optional()
            .if_absent("the certificate is verified")
            .example(r#"["sha256//47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU="]"#)
            .live(),
        /// Send requests to the target over HTTP/2.
        ///
        /// gRPC does not need it. Upgrades, NTLM and Negotiate still use HTTP/1.1.
        target_http2: bool = false => flag().live(),
        /// The header fields to set in requests to the target.
        ///
        /// `""` removes a field, and `"{client}"` is the client's address.
        request_headers: HeaderEdits => secret_header_edits().example(r#"{ X-Real-IP = "{client}" }"#).live(),
        /// The header fields to set in responses of the target.
        ///
        /// `""` removes a field.
        response_headers: HeaderEdits => header_edits().example(r#"{ X-Frame-Options = "DENY", Server = "" }"#).live(),
        /// Accept every client, whatever the `auth` of the ingress is.
        open: bool => flag().live(),
        /// The authentication of users: `sso`, `tokens_file`, `client_ca`, `users` or `forward_auth`.
        auth: Option<SiteAuthSection> => table().optional().if_absent("that of the ingress").live(),
        /// The public URL of this site, without its path, at which the visitors of all sites with `auth.sso` log in.
        ///
        /// Only for the site that leads to `service:sso`.
        login_url: Option<LoginUrl> = None =>
            parsed::<LoginUrl>("an https URL", |remedy| remedy).optional().example(r#""https://proxy.example.com""#).live(),
        /// Pass CORS preflights to the target without a token or a login.
        open_preflight: bool = false => flag().live(),
        /// The networks whose clients are admitted.
        ///
        /// It applies besides `auth` and the `allow_from` of the ingress. An empty list admits no client.
        allow_from: ClientNetworks = ClientNetworks::default() => allow_from().live(),
        /// The networks whose clients are refused, even if they are in `allow_from`.
        deny_from: ClientNetworks = ClientNetworks::empty() => deny_from().live(),
        /// The ingresses that serve the site, each named by its `listen`.
        ///
        /// A site without `auth` or `open` needs it if the ingresses [differ in protection](http.md#private-sites).
        ingresses: Option<Vec<SocketAddr>> => listen_address()
            .list()
            .at_most(SITES_INGRESSES_MAX, "leave the key out to use all ingresses")
            .not_empty()
            .optional()
            .if_absent("all; for a `.localhost` name, those on loopback if there are any")
            .example(r#"["127.0.0.1:8126"]"#)
            .live(),
        /// The time in which the target must begin its response; after it, the request is retried or gets 504.
        ///
        /// It does not limit uploads that make progress, or the body of the response.
        response_timeout: Option<Duration> = None =>
            duration(millis(100)..=seconds(86_400)).optional().if_absent("no limit").example(r#""60s""#).live(),
        /// The most requests that this proxy sends to the site at one time.
        ///
        /// Further ones wait in [a queue](http.md#timeouts-and-overload), or get 503.
        requests_max: Option<u32> = None =>
            integer(1..=1_000_000).optional().if_absent("no limit").example("100").live(),
        /// The requests per second that this proxy accepts from one client address.
        ///
        /// Further ones [get 429](http.md#limits-for-each-visitor).
        client_requests_per_second: Option<u32> = None =>
            integer(1..=1_000_000).optional().if_absent("no limit").example("20").live(),
        /// The requests that one client address may send at once, after a pause.
        client_requests_burst: Option<u32> = None =>
            integer(1..=1_000_000).optional().if_absent("as `client_requests_per_second`").example("200").live(),
        /// Lead one client address to the same agent of a pattern, while that one works.
        sticky: bool = false => flag().live(),
        /// The agents that get requests only while none of `agent` is healthy.
        ///
        /// See [Standby agents](http.md#standby-agents).
        standby: Option<Arc<AgentSelector>> = None => standby_agents().live(),
        /// Which healthy agents of a pattern get the requests.
        ///
        /// `near` selects [the nearest ones](http.md#near-agents).
        prefer: Preference = Preference::Any => preference().live(),
        /// Order a certificate for each single name of a wildcard, while an agent announces its service.
        ///
        /// It needs `{}`, a service as the target, and [`tls.acme`](http.md#certificates-on-demand) in the ingress.
        acme_on_demand: bool = false => flag().live(),
        /// Whether an outage of the site appears in `mesh status`, and causes alerts.
        monitor: Option<bool> =>
            boolean().optional().if_absent("`true`, except for `agent = \"{}\"` and `service:share`").example("false").live(),
        /// The PROXY header that the target receives first.
        ///
        /// Only for `passthrough`.
        send_proxy: Option<ProxyVersion> = None => proxy_version().live_for_new_connections(),
    }
}

impl Site {
    /// Returns the authentication that applies at `ingress`.
    pub fn auth_at<'a>(&'a self, ingress: &'a IngressConfig) -> &'a IngressAuth {
        self.auth.as_ref().unwrap_or(&ingress.auth)
    }

    /// Returns the destination for the host of `found`, or `None` if the site does not serve that host, or redirects.
    pub fn backend(&self, found: &NameMatch<'_, Self>) -> Option<Backend> {
        if self.may_bypass_site(found) {
            return None;
        }
        let (agents, target) = self.parts()?;
        Some(Backend {
            agents: agents.fill(found.covered)?,
            standby: self.standby.clone(),
            prefer: self.prefer,
            target: target.fill(found.covered)?,
            sticky: self.sticky,
            send_proxy: self.send_proxy,
            aliases: self.alias_rule(found),
        })
    }

    /// Whether the host name of a request selects the agent or the target.
    pub fn is_templated(&self) -> bool {
        self.parts()
            .is_some_and(|(agents, target)| agents.fixed().is_none() || target.fixed().is_none())
    }

    /// Whether `agent`, `target` or `http_target` has `{}`. Visitors then need a grant, even if they are anonymous.
    pub fn lets_client_choose(&self) -> bool {
        self.is_templated() || self.http_target.is_some() && self.fixed_http_target().is_none()
    }

    fn is_wildcard(&self) -> bool {
        self.name.starts_with('*')
    }

    fn parts(&self) -> Option<(&Templated<AgentSelector>, &Templated<Target>)> {
        match &self.destination {
            SiteDestination::Target { agents, target } => Some((agents, target)),
            SiteDestination::Redirect(_) => None,
        }
    }

    /// Returns the agents and the target, each unless the host name selects it. A redirect has neither.
    pub fn fixed_parts(&self) -> (Option<&AgentSelector>, Option<&Target>) {
        self.parts().map_or((None, None), |(agents, target)| {
            (agents.fixed(), target.fixed())
        })
    }

    /// Returns `None` if the host name selects the agent, or the site redirects.
    pub fn choice(&self) -> Option<AgentChoice<'_>> {
        Some(AgentChoice {
            agents: self.fixed_parts().0?,
            standby: self.standby.as_deref(),
            prefer: self.prefer,
        })
    }

    /// Whether the site publishes the port of each `mesh share` under the name of its agent.
    pub fn is_for_shares(&self) -> bool {
        self.parts()
            .is_some_and(|(agents, target)| agents.fixed().is_none() && is_share(target))
    }

    /// Whether the site leads `mesh login` to the signer.
    pub fn is_for_logins(&self) -> bool {
        self.path == sso::PATH
            && matches!(self.fixed_parts().1, Some(Target::Service(name)) if name.as_str() == sso::SERVICE)
    }

    /// Returns `agent` as in the config.
    pub fn agent_text(&self) -> Option<String> {
        self.parts().map(|(agents, _)| agents.text())
    }

    /// Returns `target` as in the config.
    pub fn target_text(&self) -> Option<String> {
        self.parts().map(|(_, target)| target.text())
    }

    /// Describes the destination, as in `service:web of a1`.
    pub fn destination(&self) -> String {
        match &self.destination {
            SiteDestination::Target { agents, target } => {
                format!("{} of {}", target.text(), agents.text())
            }
            SiteDestination::Redirect(url) => format!("a redirect to {url}"),
        }
    }
}

fn is_share(target: &Templated<Target>) -> bool {
    matches!(target.fixed(), Some(Target::Service(name)) if name.as_str() == "share")
}

impl<T: Clone + std::str::FromStr + ToString> Templated<T> {
    fn fixed(&self) -> Option<&T> {
        match self {
            Self::Fixed(value) => Some(value),
            Self::Template(_) => None,
        }
    }

    fn fill(&self, covered: &str) -> Option<T> {
        match self {
            Self::Fixed(value) => Some(value.clone()),
            Self::Template(text) => {
                // The client chooses this text, which must not become a pattern or another cluster.
                let label: NodeName = covered.parse().ok()?;
                text.replace(PLACEHOLDER, label.as_str()).parse().ok()
            }
        }
    }

    fn text(&self) -> String {
        match self {
            Self::Fixed(value) => value.to_string(),
            Self::Template(text) => text.clone(),
        }
    }
}

impl SiteSection {
    /// The result is valid only if no error was reported.
    pub(super) fn validate(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
        clusters: Option<KnownClusters<'_>>,
        serving: Option<&[SocketAddr]>,
    ) -> Option<Site> {
        let destination = self.destination(check, table, clusters);
        let redirects = check.is_set(&key!(table as site, redirect_to));
        let keys = SiteKeys::of(&self);
        if let Some(keys) = &keys {
            warn_if_all_denied(check, table, &keys.allow_from, &keys.deny_from);
            if keys.client_requests_burst.is_some() && keys.client_requests_per_second.is_none() {
                check.warn(
                    &key!(table as site, client_requests_burst),
                    "has no effect without client_requests_per_second",
                );
            }
        }
        let auth = match self.auth? {
            _ if redirects => Some(IngressAuth::Open),
            Some(auth) => Some(auth.load(check, table, self.open?)?),
            None => self.open?.then_some(IngressAuth::Open),
        };
        let (name, path) = (self.name?, self.path?);
        let target_path = self
            .target_path?
            .filter(|target_path| *target_path != path && !redirects);
        if target_path.is_some() {
            check.warn(&key!(table as site, target_path), "links in pages and Digest login fail when the path changes: give the service a host name of its own");
        }
        let target_host = self.target_host?;
        let second_name = target_host
            .as_ref()
            .filter(|_| self.scheme == Some(SiteScheme::Https));
        let target_tls_name = match (self.target_tls_name?, second_name.and_then(tls_name_of)) {
            (Some(configured), _) => configured,
            (None, Some(name)) => TargetTlsName::OwnOr(name),
            (None, None) => TargetTlsName::Own,
        };
        let shared =
            |edits: HeaderEdits| (edits != HeaderEdits::default()).then(|| Arc::new(edits));
        let destination = destination?;
        // Such sites lead to developers, who stop their programs at any time.
        let is_personal = matches!(&destination, SiteDestination::Target { agents, target } if agents.fixed().is_none() || is_share(target));
        Some(Site {
            is_monitored: self.monitor?.unwrap_or(!is_personal),
            ingresses: SiteIngresses::select(check, table, &name, self.ingresses?, serving),
            label: format!("{name}{path}"),
            name,
            path,
            target_path,
            scheme: self.scheme?,
            target_host,
            target_identity: TargetIdentity {
                name: target_tls_name,
                pins: self.target_pins?.map(Arc::from),
            },
            request_headers: shared(self.request_headers?),
            response_headers: shared(self.response_headers?),
            auth,
            destination,
            http_target: self.http_target?,
            keys: keys?,
        })
    }

    /// Also checks the keys that depend on the kind of the destination.
    fn destination(
        &self,
        check: &mut Checker<'_>,
        table: &FullKey,
        clusters: Option<KnownClusters<'_>>,
    ) -> Option<SiteDestination> {
        if check.is_set(&key!(table as site, redirect_to)) {
            self.check_redirect_keys(check, table);
            return self.redirect_to.clone()?.map(SiteDestination::Redirect);
        }
        if let Some(None) = self.agent {
            check.missing::<()>(&key!(table as site, agent), Self::agent().key.remedy());
        }
        if let Some(None) = self.target {
            check.missing::<()>(&key!(table as site, target), Self::target().key.remedy());
        }
        self.check_scheme(check, table);
        self.check_http_target(check, table);
        self.check_placeholders(check, table);
        self.check_on_demand(check, table, clusters);
        let standby = self.standby.as_ref().and_then(Option::as_deref);
        match (&self.agent, clusters) {
            (Some(Some(Templated::Fixed(agents))), Some(clusters)) => {
                let choice = AgentChoice {
                    standby,
                    ..AgentChoice::from(agents)
                };
                clusters.check_choice(check, table, choice);
            }
            (Some(Some(Templated::Template(_))), _) if standby.is_some() => check.error(
                &key!(table as site, standby),
                Remedy::from("cannot be used with ")
                    .entry("agent", "{}")
                    .then(", because it would answer for every name"),
                "remove it, or add a [[site]] for the name that needs a standby",
            ),
            _ => {}
        }
        Some(SiteDestination::Target {
            agents: self.agent.clone()??,
            target: self.target.clone()??,
        })
    }
}
