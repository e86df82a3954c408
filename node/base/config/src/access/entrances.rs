//! The one list of who can reach what at a proxy, by its config.
//!
//! `mesh access`, `mesh sites`, plans, the comparison between proxies and the warnings of setup all read this list. It
//! follows the checks of the ingresses in their order: the client's address, its credentials, and then the grants for
//! [what it can request](super::offers). A new key about access is therefore added here, and where it is enforced.
//! `tests/simulated/sites/entrances.rs` compares both.

use std::sync::Arc;

use mesh_proto::site::SiteTable;

use crate::{
    AgentSelector, ClientNetworks, IngressAuth, IngressConfig, IngressProtocol, PortSpec,
    ProxySpec, Site, SiteScheme, SsoAuth, TokenTable,
};

/// A way into a proxy: an ingress, and one thing that it serves.
///
/// A site has an entrance at each of its ingresses. It can be open at one of them and protected at another.
#[derive(Debug, Clone, Copy)]
pub struct Entrance<'a> {
    pub ingress: &'a IngressConfig,
    pub via: Via<'a>,
}

/// What an [`Entrance`] leads to.
#[derive(Debug, Clone, Copy)]
pub enum Via<'a> {
    Site(&'a Site),
    /// The `http_target` of a passthrough site.
    HttpTarget(&'a Site),
    /// The ports of a `tcp` or `udp` ingress.
    Ports(&'a PortSpec),
    /// An ingress at which the client names its target, and also its agent unless the ingress has these.
    Gateway(Option<&'a AgentSelector>),
}

/// What a client presents to pass an [`Entrance`].
#[derive(Debug, Clone, Copy)]
pub enum Credential<'a> {
    None,
    /// None either, but only for the CORS preflights of a site with `open_preflight`.
    Preflight,
    Token(&'a Arc<TokenTable>),
    /// A certificate of `auth.client_ca`.
    ClientCertificate,
    /// The certificate of a user of the cluster.
    UserCertificate,
    /// The consent of the service in `auth.forward_auth`.
    LoginService,
    Sso(&'a SsoAuth),
}

/// Why an [`Entrance`] admits no client, whatever the grants are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Closed {
    /// One of the lists `allow_from` is empty.
    NoNetwork,
    /// The lists `allow_from` and `deny_from` together leave no address.
    NoAddress,
    /// A reload has set an `auth` that the kind of the ingress, or its lack of TLS, makes impossible.
    UncheckedAuth,
    /// `auth.sso` is empty, and the site has no tokens.
    NoPeople,
}

impl ProxySpec {
    /// Returns all entrances: those of each site together, and then those of the other ingresses.
    pub fn entrances(&self) -> impl Iterator<Item = Entrance<'_>> {
        entrances(&self.ingresses, &self.sites)
    }
}

/// See [`ProxySpec::entrances`].
pub(super) fn entrances<'a>(
    ingresses: &'a [IngressConfig],
    sites: &'a SiteTable<Site>,
) -> impl Iterator<Item = Entrance<'a>> {
    // There can be thousands of ports, so they are not visited for each site.
    let is_for_sites = |ingress: &&IngressConfig| ingress.entrance().is_none();
    let for_sites: Vec<&IngressConfig> = ingresses.iter().filter(is_for_sites).collect();
    let of_sites = sites.iter().flat_map(move |site| {
        let ingresses = for_sites.clone().into_iter();
        ingresses.flat_map(move |ingress| ingress.entrances_to(site))
    });
    of_sites.chain(ingresses.iter().filter_map(IngressConfig::entrance))
}

impl IngressConfig {
    /// Returns the entrance of an ingress whose kind is not `sites`.
    pub fn entrance(&self) -> Option<Entrance<'_>> {
        let via = match &self.protocol {
            IngressProtocol::Sites { .. } => return None,
            IngressProtocol::Tcp(ports) => Via::Ports(ports),
            IngressProtocol::Udp(udp) => Via::Ports(&udp.ports),
            IngressProtocol::Http => Via::Gateway(None),
            IngressProtocol::Socks5(gateway) | IngressProtocol::Connect(gateway) => {
                Via::Gateway(gateway.agents.as_ref())
            }
        };
        Some(Entrance { ingress: self, via })
    }

    /// Returns the entrances of `site` at this ingress: the site itself, and then its `http_target`.
    ///
    /// An ingress that redirects can serve a site for a CDN. That is no further entrance, because it admits only clients
    /// that its HTTPS ingress admits too.
    pub fn entrances_to<'a>(&'a self, site: &'a Site) -> impl Iterator<Item = Entrance<'a>> {
        let main = self.serves(site).then_some(Via::Site(site));
        let plain = self
            .serves_http_target(site)
            .then_some(Via::HttpTarget(site));
        let served = main.into_iter().chain(plain);
        served.map(|via| Entrance { ingress: self, via })
    }

    /// Whether its clients name their targets: the kinds `http`, `socks5` and `connect`.
    pub fn is_gateway(&self) -> bool {
        self.entrance().is_some_and(Entrance::lets_client_choose)
    }

    /// Whether a load balancer or a CDN brings the clients, and reports their addresses.
    pub fn has_front(&self) -> bool {
        !self.kind_keys.accept_proxy.is_empty() || !self.trusted_proxies().is_empty()
    }

    /// Whether only this host can connect. A load balancer on this host brings the clients of other hosts.
    pub fn is_local(&self) -> bool {
        self.listen.ip().to_canonical().is_loopback() && !self.has_front()
    }
}

impl<'a> Entrance<'a> {
    pub fn site(self) -> Option<&'a Site> {
        match self.via {
            Via::Site(site) | Via::HttpTarget(site) => Some(site),
            Via::Ports(_) | Via::Gateway(_) => None,
        }
    }

    /// Whether the client selects the agent or the target, and therefore needs a grant.
    pub fn lets_client_choose(self) -> bool {
        match self.via {
            Via::Site(site) | Via::HttpTarget(site) => site.lets_client_choose(),
            Via::Ports(_) => false,
            Via::Gateway(_) => true,
        }
    }

    /// Returns the `auth` of the site, or else that of the ingress.
    pub fn auth(self) -> &'a IngressAuth {
        let of_site = self.site().map(|site| site.auth_at(self.ingress));
        of_site.unwrap_or(&self.ingress.auth)
    }

    /// Returns the credentials of which a client needs one. There is at least one.
    ///
    /// # Errors
    /// Returns why no client passes.
    pub fn credentials(self) -> Result<Vec<Credential<'a>>, Closed> {
        self.check_addresses()?;
        // Elsewhere the proxy only copies bytes.
        let reads_requests = match self.via {
            Via::Site(site) | Via::HttpTarget(site) => site.scheme != SiteScheme::Passthrough,
            Via::Ports(_) => false,
            Via::Gateway(_) => true,
        };
        let ends_tls = self.ingress.has_tls() && (reads_requests || self.site().is_none());
        let mut credentials = match self.auth() {
            IngressAuth::Open => return Ok(vec![Credential::None]),
            IngressAuth::ClientCa(_) if ends_tls => return Ok(vec![Credential::ClientCertificate]),
            IngressAuth::Users if ends_tls => return Ok(vec![Credential::UserCertificate]),
            IngressAuth::Tokens(tokens) if reads_requests => vec![Credential::Token(tokens)],
            IngressAuth::Login(_) if reads_requests => vec![Credential::LoginService],
            IngressAuth::Sso(sso) if reads_requests => {
                let people = (!sso.people.is_empty()).then_some(Credential::Sso(sso));
                let tokens = sso.tokens.as_ref().map(Credential::Token);
                people.into_iter().chain(tokens).collect()
            }
            IngressAuth::ClientCa(_)
            | IngressAuth::Users
            | IngressAuth::Tokens(_)
            | IngressAuth::Login(_)
            | IngressAuth::Sso(_) => return Err(Closed::UncheckedAuth),
        };
        if self.site().is_some_and(|site| site.open_preflight) {
            credentials.push(Credential::Preflight);
        }
        if credentials.is_empty() {
            return Err(Closed::NoPeople);
        }
        Ok(credentials)
    }

    /// Whether `allow_from` admits only some networks. `deny_from` alone protects nothing, because a client can change
    /// its address.
    pub fn needs_network(self) -> bool {
        !ClientNetworks::share_whole_family(&self.allow_lists())
    }

    /// Whether `deny_from` refuses some addresses.
    pub fn denies_networks(self) -> bool {
        self.deny_lists().iter().any(|list| !list.admits_none())
    }

    /// Whether each client that reaches the ingress passes, apart from those in `deny_from`.
    pub fn is_open(self) -> bool {
        let needs_nothing = matches!(self.credentials().as_deref(), Ok([Credential::None]));
        needs_nothing && !self.needs_network()
    }

    /// The `allow_from` of the ingress and of the site. A client must be in all of them.
    fn allow_lists(self) -> Vec<&'a ClientNetworks> {
        let of_site = self.site().map(|site| &site.allow_from);
        of_site
            .into_iter()
            .chain([&self.ingress.allow_from])
            .collect()
    }

    /// The `deny_from` of the ingress and of the site. A client must be in none of them.
    fn deny_lists(self) -> Vec<&'a ClientNetworks> {
        let of_site = self.site().map(|site| &site.deny_from);
        of_site
            .into_iter()
            .chain([&self.ingress.deny_from])
            .collect()
    }

    /// The part of [`Self::credentials`] that depends only on `allow_from`, `deny_from` and the listener.
    pub(crate) fn check_addresses(self) -> Result<(), Closed> {
        let allowed = self.allow_lists();
        if allowed.iter().any(|list| list.admits_none()) {
            return Err(Closed::NoNetwork);
        }
        // A front can report an unknown address, which is in no list.
        let has_front = self.ingress.has_front();
        if has_front && allowed.iter().all(|list| list.admits(None)) {
            return Ok(());
        }
        let families = if self.ingress.bound_range().first.is_ipv4() && !has_front {
            &ClientNetworks::FAMILIES[..1]
        } else {
            &ClientNetworks::FAMILIES
        };
        if ClientNetworks::may_leave_address(families, &allowed, &self.deny_lists()) {
            Ok(())
        } else {
            Err(Closed::NoAddress)
        }
    }
}

impl Credential<'_> {
    /// Returns the kind of principal that the client has, if that is never the ingress.
    pub fn own_kind(self) -> Option<&'static str> {
        match self {
            Self::Token(_) => Some("token"),
            Self::UserCertificate => Some("user"),
            Self::None
            | Self::Preflight
            | Self::ClientCertificate
            | Self::LoginService
            | Self::Sso(_) => None,
        }
    }

    /// Whether the grants of the ingress apply to the client. Otherwise it can have a principal of its own.
    pub fn has_grants_of_ingress(self) -> bool {
        match self {
            Self::None | Self::Preflight | Self::LoginService | Self::Sso(_) => true,
            Self::Token(_) | Self::ClientCertificate | Self::UserCertificate => false,
        }
    }
}
