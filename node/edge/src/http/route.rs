//! Authenticates a request, and finds its target. The result does not depend on the connected agents.

mod principal;
mod protected;
mod site;
mod sso;

use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{HeaderValue, Method, Request, Version};
use mesh_config::{
    AgentSelector, Backend, ClientNetworks, HeaderEdits, IngressAuth, IngressProtocol, Site,
    TargetIdentity,
};
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::{hop_by_hop, request_target};
use mesh_io::slots::Application;
use mesh_proto::actor::Actor;
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::{Ingress, IngressSettings};

use super::Server;
use super::access::AccessLogEntry;
use super::exchange::UserConnection;
use super::forwarded::Client;
use super::hosts::{self, Hosts};
use super::login::{IdentityHeaders, LoginQuery};
use super::path::{self, PathError, Scheme};
use super::respond::ErrorResponse;
use super::revocation::RequestAdmission;
use super::site_path::UrlMapping;
use super::sso::{LoginStep, Visitor};
use super::{headers, preflight, webdav};
use crate::auth;

/// The cause of a loop of redirects, for the access log.
const REDIRECTED_AGAIN: &str = "the visitor has already used https, but no HTTPS ingress accepts this proxy in front: \
    give the sites ingress on port 443 of this address the same trusted_proxies and accept_proxy";

/// The sender and the destination of a request, which is authenticated except for `login`.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) client: Client,
    pub(super) actor: Actor,
    /// The request needs no credentials.
    pub(super) is_anonymous: bool,
    /// An `allow_from` has admitted the client, and would refuse others.
    pub(super) needs_address: bool,
    pub(super) login: Option<LoginQuery>,
    /// The person whose ticket has admitted the request. `actor` is then the ingress, whose grants apply.
    pub(super) visitor: Option<Arc<Visitor>>,
    /// Set if the proxy answers the request itself, with the help of the signer.
    pub(super) login_step: Option<Box<LoginStep>>,
    /// The request is a CORS preflight that passes without credentials.
    pub(super) is_open_preflight: bool,
    /// A `Set-Cookie` for the response.
    pub(super) cookie: Option<HeaderValue>,
    pub(super) identity_headers: IdentityHeaders,
    /// The name and path of the site, as in the config.
    pub(super) site: Option<Arc<str>>,
    pub(super) backend: Backend,
    pub(super) application: Application,
    pub(super) requests_max: Option<u32>,
    pub(super) response_timeout: Option<Duration>,
    /// The scheme of the request to the target.
    pub(super) scheme: Scheme,
    pub(super) target_identity: TargetIdentity,
    /// Whether requests other than gRPC calls also use HTTP/2.
    pub(super) prefers_http2: bool,
    /// The `Host` that the target receives.
    pub(super) host: HeaderValue,
    /// Whether `host` is the target's own, and not the requested one.
    pub(super) replaces_host: bool,
    /// The path that the target receives.
    pub(super) path: PathAndQuery,
    /// The part of the requested path that is not forwarded.
    pub(super) prefix: String,
    pub(super) mapping: UrlMapping,
    pub(super) request_headers: Option<Arc<HeaderEdits>>,
    pub(super) response_headers: Option<Arc<HeaderEdits>>,
}

/// The inputs of the search for a route.
struct Lookup<'a> {
    server: &'a Server,
    /// The ingress whose rules and principal apply: that of `server`, or its HTTPS ingress.
    ingress: &'a Ingress,
    settings: &'a IngressSettings,
    connection: &'a UserConnection,
    access: &'a AccessLogEntry,
    client: Client,
    /// As in [`Route`], for the lists of the ingresses.
    needs_address: bool,
    is_preflight: bool,
    /// The version of `access_changes`, before `settings` were read.
    version: u64,
}

/// A request at an ingress with `redirect`, whose visitor has used HTTPS with a trusted proxy.
struct HttpsVisit {
    ingress: Arc<Ingress>,
    settings: Arc<IngressSettings>,
    client: Client,
}

impl Server {
    /// Returns the route of a request, and removes the credentials for the ingress from it.
    pub(super) fn route(
        &self,
        connection: &UserConnection,
        request: &mut Request<ReceivedBody>,
        access: &AccessLogEntry,
    ) -> Result<Route, ErrorResponse> {
        let access_version = self.ingress.context.settings.access_changes.version();
        let settings = self.ingress.settings();
        let config = &settings.config;
        let is_sites = matches!(config.protocol, IngressProtocol::Sites { .. });
        let clock = &self.ingress.context.env.clock;
        if connection
            .tls
            .not_after
            .is_some_and(|end| clock.unix_time() > end)
        {
            // The client may have a new certificate for its next handshake.
            connection.closing.cancel();
            return Err(ErrorResponse::misdirected(
                "a client whose certificate has expired",
            ));
        }
        if request.method() == Method::CONNECT {
            return Err(ErrorResponse::connect(if is_sites {
                "the URL of a site"
            } else {
                path::FORM
            }));
        }
        if hop_by_hop::has_unknown_coding(request.headers()) {
            return Err(ErrorResponse::unknown_coding());
        }
        let (authority, version) = (request.uri().authority(), request.version());
        let host = hosts::host_of(request.headers(), authority, version)
            .map_err(ErrorResponse::bad_request)?;
        if request.version() == Version::HTTP_11 && host.is_none() {
            return Err(ErrorResponse::bad_request("the request has no Host"));
        }
        let scheme = if config.has_tls() {
            Scheme::Https
        } else {
            Scheme::Http
        };
        let mut client = Client::new(connection.peer.map(|peer| peer.ip()), scheme, host.clone());
        client.apply_trusted_proxies(config.trusted_proxies(), request.headers());
        let redirects = matches!(config.protocol, IngressProtocol::Sites { redirect: true });
        let has_used_https = redirects && client.scheme == Scheme::Https;
        let https = has_used_https
            .then(|| self.https_visit(connection, request, host.as_ref()))
            .flatten();
        let logged = https.as_ref().map_or(&client, |https| &https.client);
        if let Some(address) = logged.address {
            access.set_client(address);
        }
        if let Err(why) = config.check_client(client.address) {
            return Err(ErrorResponse::not_admitted(client.address, why, "ingress"));
        }
        let lookup = Lookup {
            server: self,
            ingress: &self.ingress,
            settings: &settings,
            connection,
            access,
            needs_address: needs_address(&config.allow_from, &client, &settings),
            client,
            is_preflight: preflight::is_preflight(request),
            version: access_version,
        };
        if !is_sites {
            return lookup.by_path(request, host.as_ref());
        }
        let host = host.ok_or_else(|| ErrorResponse::bad_request("the request has no Host"))?;
        let name = host
            .to_str()
            .ok()
            .and_then(hosts::name_of)
            .filter(|name| !name.split('.').any(str::is_empty))
            .ok_or_else(|| ErrorResponse::bad_request("the request's Host is malformed"))?;
        if !redirects || lookup.has_http_target(&name) {
            return lookup.by_site(request, host, name);
        }
        let Some(HttpsVisit {
            ingress,
            settings: rules,
            client,
        }) = https
        else {
            if has_used_https {
                access.set_error(REDIRECTED_AGAIN.to_owned());
            }
            return Err(redirect(&name, requested(request)));
        };
        if let Err(why) = rules.config.check_client(client.address) {
            return Err(ErrorResponse::not_admitted(client.address, why, "ingress"));
        }
        // The connection has no TLS, so passthrough sites and those for client certificates answer 421.
        let lookup = Lookup {
            ingress: &ingress,
            settings: &rules,
            needs_address: lookup.needs_address
                || needs_address(&rules.config.allow_from, &client, &rules),
            client,
            ..lookup
        };
        lookup.by_site(request, host, name)
    }

    /// Reads the forwarded headers as the HTTPS ingress would, if it trusts the peer and finds that the visitor used HTTPS.
    fn https_visit(
        &self,
        connection: &UserConnection,
        request: &Request<ReceivedBody>,
        host: Option<&HeaderValue>,
    ) -> Option<HttpsVisit> {
        let peer = connection.peer.map(|peer| peer.ip());
        let (ingress, settings) = self.ingress.https_for(peer)?;
        let mut client = Client::new(peer, Scheme::Http, host.cloned());
        client.apply_trusted_proxies(settings.config.trusted_proxies(), request.headers());
        (client.scheme == Scheme::Https).then_some(HttpsVisit {
            ingress,
            settings,
            client,
        })
    }
}

impl Lookup<'_> {
    fn by_path(
        self,
        request: &mut Request<ReceivedBody>,
        host: Option<&HeaderValue>,
    ) -> Result<Route, ErrorResponse> {
        let (server, settings, access) = (self.server, self.settings, self.access);
        Hosts::new(server.ingress.address, &settings.config.hosts)
            .check(host, request.headers())
            .map_err(|why| ErrorResponse::new(Reason::NotAllowed, why))?;
        let login = settings.config.auth.login();
        let mut admission = self.admission(&settings.config.auth);
        let actor = match &settings.config.auth {
            IngressAuth::Tokens(tokens) => {
                let token = auth::by_token(tokens, request.headers())
                    .map_err(ErrorResponse::unauthorized)?;
                token.remove_from(request.headers_mut());
                admission.token = Some(token.digest);
                token.principal.into()
            }
            IngressAuth::Open | IngressAuth::Login(_) => server.ingress.actor(None),
            IngressAuth::Users => self.by_user()?,
            IngressAuth::Sso(_) => {
                return Err(ErrorResponse::new(
                    Reason::NotAllowed,
                    "only sites have auth.sso",
                ));
            }
            IngressAuth::ClientCa(required) => {
                self.by_certificate(required, "a client certificate")?
            }
        };
        access.set_actor(&actor);
        auth::remove_tokens([&settings.config.auth], request.headers_mut());

        let path = path::parse(requested(request)).map_err(|error| match error {
            PathError::NotClient => ErrorResponse::not_found(),
            PathError::Malformed(why) => ErrorResponse::bad_path(&why),
        })?;
        let client = self.client;
        let backend = Backend::chosen_by_client(AgentSelector::One(path.agent), path.target);
        let route = Route {
            login: login
                .map(|login| LoginQuery::new(login, request, &client, client.host()))
                .transpose()?,
            is_anonymous: settings.config.auth == IngressAuth::Open,
            needs_address: self.needs_address,
            visitor: None,
            login_step: None,
            is_open_preflight: false,
            cookie: None,
            identity_headers: IdentityHeaders::new(login, None),
            client,
            actor,
            site: None,
            host: headers::host_of(&backend.target, path.scheme),
            replaces_host: true,
            application: backend.application(None, &server.ingress.context.settings.cluster),
            backend,
            requests_max: None,
            response_timeout: None,
            scheme: path.scheme,
            target_identity: TargetIdentity::default(),
            prefers_http2: false,
            path: path.rest,
            prefix: path.prefix,
            mapping: UrlMapping::default(),
            request_headers: None,
            response_headers: None,
        };
        if webdav::has_urls(request.headers()) {
            let mapping = UrlMapping::new(&route.prefix, Some("/"), None);
            let map_path = |path: &str| mapping.to_target(path).or_else(|| Some(path.to_owned()));
            webdav::map_urls(request, &route, map_path)?;
        }
        access.set_admission(admission, self.version);
        Ok(route)
    }

    fn admission(&self, auth: &IngressAuth) -> RequestAdmission {
        let tls = &self.connection.tls;
        RequestAdmission {
            tls: tls.certificate().map(|_| tls.clone()),
            has_login: auth.login().is_some(),
            is_https_visit: !std::ptr::eq(self.ingress, &*self.server.ingress),
            ..RequestAdmission::default()
        }
    }

    fn auth<'a>(&'a self, site: &'a Site) -> &'a IngressAuth {
        site.auth_at(&self.settings.config)
    }
}

/// Whether `allowed`, which has admitted `client`, may refuse other clients of a cache in front.
///
/// A list of only trusted proxies keeps clients from going around them, and admits all who come through them. That holds
/// only while they name no client, because the list applies to a named one.
fn needs_address(allowed: &ClientNetworks, client: &Client, settings: &IngressSettings) -> bool {
    allowed.is_protection() && !(client.is_front() && allowed.is_within(&settings.fronts))
}

fn mapping_of(site: &Site) -> UrlMapping {
    UrlMapping::new(
        &site.path,
        site.target_path.as_deref(),
        site.target_host.clone(),
    )
}

pub(super) fn requested(request: &Request<ReceivedBody>) -> &str {
    request
        .uri()
        .path_and_query()
        .map_or("", PathAndQuery::as_str)
}

/// The requested port is dropped, because it does not serve TLS.
fn redirect(name: &str, path: &str) -> ErrorResponse {
    let root = if path.starts_with('/') { "" } else { "/" };
    let url = if name.contains(':') {
        format!("https://[{name}]{root}{path}")
    } else {
        format!("https://{name}{root}{path}")
    };
    match HeaderValue::from_bytes(&request_target::restore(&url)) {
        Ok(location) => ErrorResponse::redirect(location),
        Err(_) => ErrorResponse::bad_request("the URL is malformed"),
    }
}
