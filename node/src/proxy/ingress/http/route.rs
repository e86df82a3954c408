//! Authenticates a request, and finds its target. The result does not depend on the connected agents.

mod protected;

use std::sync::Arc;
use std::time::Duration;

use http::uri::{Authority, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Request, Version};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::site::SiteTable;

use super::Server;
use super::access::AccessLogEntry;
use super::exchange::UserConnection;
use super::forwarded::Client;
use super::hosts::{self, Hosts};
use super::login::{IdentityFields, LoginQuery};
use super::path::{self, PathError, Scheme};
use super::respond::ErrorResponse;
use super::site_path::UrlMapping;
use super::{headers, preflight, webdav};
use crate::config::{
    AgentSelector, AuthSpec, Authorities, Backend, HeaderEdits, IngressProtocol, Site, SiteScheme,
    TargetTlsName,
};
use crate::http::body::ReceivedBody;
use crate::http::web;
use crate::http::{hop_by_hop, request_target};
use crate::io::slots::ApplicationId;
use crate::proxy::ingress::tls::ONLY_USERS;
use crate::proxy::ingress::{IngressSettings, auth};

/// The sender and the destination of a request, which is authenticated except for `login`.
#[derive(Debug)]
pub(super) struct Route {
    pub(super) client: Client,
    pub(super) principal: Principal,
    /// The request needs no credentials.
    pub(super) is_anonymous: bool,
    pub(super) login: Option<LoginQuery>,
    /// The request is a CORS preflight that passes without credentials.
    pub(super) is_open_preflight: bool,
    /// A `Set-Cookie` for the response.
    pub(super) cookie: Option<HeaderValue>,
    pub(super) identity_fields: IdentityFields,
    /// The name and path of the site, as in the config.
    pub(super) site: Option<String>,
    pub(super) backend: Backend,
    pub(super) application: ApplicationId,
    pub(super) requests_max: Option<u32>,
    pub(super) response_timeout: Option<Duration>,
    /// The scheme of the request to the target.
    pub(super) scheme: Scheme,
    pub(super) tls_name: TargetTlsName,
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
    settings: &'a IngressSettings,
    connection: &'a UserConnection,
    access: &'a AccessLogEntry,
    client: Client,
    is_preflight: bool,
}

impl Server {
    /// Returns the route of a request, and removes the credentials for the ingress from it.
    pub(super) fn route(
        &self,
        connection: &UserConnection,
        request: &mut Request<ReceivedBody>,
        access: &AccessLogEntry,
    ) -> Result<Route, ErrorResponse> {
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
        if is_sites || config.trusted_proxies.is_some() {
            client.apply_trusted_proxies(
                config.trusted_proxies.as_deref().unwrap_or_default(),
                request.headers(),
            );
        }
        if let Some(address) = client.address {
            access.set_client(address);
        }
        if !config.allow_from.admits(client.address) {
            return Err(ErrorResponse::not_admitted(client.address, "ingress"));
        }
        let lookup = Lookup {
            server: self,
            settings: &settings,
            connection,
            access,
            client,
            is_preflight: preflight::is_preflight(request),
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
        if matches!(config.protocol, IngressProtocol::Sites { redirect: true }) {
            return Err(redirect(&name, requested(request)));
        }
        lookup.by_site(request, host, &name)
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
        let principal = match &settings.config.auth {
            AuthSpec::Tokens(tokens) => auth::by_token(tokens, request.headers_mut())
                .map_err(ErrorResponse::unauthorized)?,
            AuthSpec::Open | AuthSpec::Login(_) => server.ingress.principal(None),
            AuthSpec::Users => self.by_user()?,
            AuthSpec::ClientCa(required) => {
                self.by_certificate(required, "a client certificate")?
            }
        };
        access.set_principal(&principal);
        auth::remove_tokens([&settings.config.auth], request.headers_mut());

        let path = path::parse(requested(request)).map_err(|error| match error {
            PathError::NotClient => ErrorResponse::not_found(),
            PathError::Malformed(why) => ErrorResponse::bad_path(&why),
        })?;
        let client = self.client;
        let backend = Backend {
            agents: AgentSelector::One(path.agent),
            target: path.target,
            sticky: false,
            send_proxy: None,
        };
        let route = Route {
            login: login
                .map(|login| LoginQuery::new(login, request, &client, client.host()))
                .transpose()?,
            is_anonymous: settings.config.auth == AuthSpec::Open,
            is_open_preflight: false,
            cookie: None,
            identity_fields: IdentityFields::new(login, None),
            client,
            principal,
            site: None,
            host: headers::host_of(&backend.target, path.scheme),
            replaces_host: true,
            application: backend.application(None),
            backend,
            requests_max: None,
            response_timeout: None,
            scheme: path.scheme,
            tls_name: TargetTlsName::Own,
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
        Ok(route)
    }

    fn by_site(
        self,
        request: &mut Request<ReceivedBody>,
        host: HeaderValue,
        name: &str,
    ) -> Result<Route, ErrorResponse> {
        let sites = &self.settings.sites;
        // A request for a site of other ingresses must not reach a less specific one, which may have the same target.
        let is_served = |site: &Site| self.settings.config.serves(site);
        let found = sites
            .lookup(name)
            .filter(|found| found.sites().any(is_served))
            .ok_or_else(|| ErrorResponse::no_site(name))?;
        if self
            .server
            .ingress
            .address
            .ip()
            .to_canonical()
            .is_loopback()
        {
            check_loopback(sites, name, request.headers())
                .map_err(|why| ErrorResponse::new(Reason::NotAllowed, why))?;
        }
        let path = request.uri().path();
        let site = found
            .for_path(path)
            .filter(|site| is_served(site))
            .ok_or_else(|| {
                ErrorResponse::no_site(&format!("{name}{}", request_target::readable(path)))
            })?;
        let backend = site
            .backend(found.covered)
            .ok_or_else(|| ErrorResponse::no_site(name))?;
        self.access.set_site(&site.label);
        if !site.allow_from.admits(self.client.address) {
            return Err(ErrorResponse::not_admitted(self.client.address, "site"));
        }
        let scheme = match site.scheme {
            SiteScheme::Http => Scheme::Http,
            SiteScheme::Https => Scheme::Https,
            SiteScheme::Passthrough => return Err(ErrorResponse::misdirected(name)),
        };
        let mapping = mapping_of(site).with_listener(scheme, backend.target.port());
        self.check_path(path, site, &mapping, found.sites())?;
        let path = mapping
            .to_target(requested(request))
            .and_then(|path| path.try_into().ok());
        let path =
            path.ok_or_else(|| ErrorResponse::bad_request("the path cannot be forwarded"))?;
        let needs_credentials = matches!(self.auth(site), AuthSpec::Tokens(_) | AuthSpec::Login(_));
        let is_open_preflight = site.open_preflight && needs_credentials && self.is_preflight;
        let auth = if is_open_preflight {
            &AuthSpec::Open
        } else {
            self.auth(site)
        };
        // Before the credentials are removed. Its refusal comes second, so that the client is challenged first.
        let below = self.check_paths_below(request, name, site, &found);
        let (principal, cookie) = self.authenticate(request, auth, name)?;
        let principal = below?
            .filter(|_| matches!(principal, Principal::Ingress(_)))
            .unwrap_or(principal);
        if is_open_preflight {
            preflight::reduce_request(request.headers_mut());
        }
        self.access.set_principal(&principal);
        let config = &self.settings.config;
        let auths = || {
            let of_sites = found.sites().filter_map(|site| site.auth.as_ref());
            of_sites.chain([&config.auth])
        };
        auth::remove_tokens(auths(), request.headers_mut());
        let login = auth.login();
        let query = login.map(|login| {
            LoginQuery::new(
                login,
                request,
                &self.client,
                Some(&canonical_host(
                    &host,
                    name,
                    self.server.ingress.address.port(),
                )),
            )
        });
        let route = Route {
            is_anonymous: *auth == AuthSpec::Open,
            login: query.transpose()?,
            is_open_preflight,
            cookie,
            identity_fields: IdentityFields::new(login, auths().filter_map(AuthSpec::login))
                .with_edits(site.request_headers.as_deref()),
            client: self.client.clone(),
            principal,
            site: Some(site.label.clone()),
            application: backend.application(Some(&site.label)),
            requests_max: site.requests_max,
            response_timeout: site.response_timeout,
            backend,
            scheme,
            tls_name: site.target_tls_name.clone(),
            prefers_http2: site.target_http2,
            host: site.target_host.clone().unwrap_or(host),
            replaces_host: site.target_host.is_some(),
            path,
            prefix: mapping.removed_prefix().to_owned(),
            mapping,
            request_headers: site.request_headers.clone(),
            response_headers: site.response_headers.clone(),
        };
        if webdav::has_urls(request.headers()) {
            self.map_webdav_urls(request, &route, site, &found)?;
        }
        Ok(route)
    }

    fn auth<'a>(&'a self, site: &'a Site) -> &'a AuthSpec {
        site.auth_at(&self.settings.config)
    }

    /// Returns the principal, and a `Set-Cookie` for the response.
    fn authenticate(
        &self,
        request: &mut Request<ReceivedBody>,
        auth: &AuthSpec,
        name: &str,
    ) -> Result<(Principal, Option<HeaderValue>), ErrorResponse> {
        let (ingress, tls) = (&self.server.ingress, &self.connection.tls);
        match (auth, &tls.client_ca) {
            // The login service is queried later, with `Route::login`.
            (AuthSpec::Open | AuthSpec::Login(_), None) => Ok((ingress.principal(None), None)),
            (AuthSpec::Tokens(tokens), None) => {
                let method = request.method().clone();
                auth::at_site(tokens, name, &method, request.headers_mut(), |origin| {
                    self.client.is_own_origin(origin)
                })
                .map_err(|error| ErrorResponse::unauthorized_at_site(error, request.uri().path()))
            }
            (AuthSpec::ClientCa(required), _) => Ok((self.by_certificate(required, name)?, None)),
            (AuthSpec::Users, None) if tls.certificate().is_some() => Ok((self.by_user()?, None)),
            (AuthSpec::Open | AuthSpec::Tokens(_) | AuthSpec::Login(_), Some(_))
            | (AuthSpec::Users, _) => {
                self.connection.closing.cancel();
                Err(ErrorResponse::misdirected(name))
            }
        }
    }

    /// Returns the principal of a client with the certificate of a user of this cluster.
    fn by_user(&self) -> Result<Principal, ErrorResponse> {
        let tls = self.settings.tls.as_ref();
        let user = tls.and_then(|tls| tls.user(&self.connection.tls));
        user.ok_or_else(|| {
            // The handshake may have preceded a reload.
            self.connection.closing.cancel();
            ErrorResponse::new(Reason::NotAllowed, ONLY_USERS)
        })
    }

    /// Returns the principal of a client whose certificate is from one of the `required` authorities. `subject` names
    /// the reason for another handshake.
    fn by_certificate(
        &self,
        required: &Authorities,
        subject: &str,
    ) -> Result<Principal, ErrorResponse> {
        let client = &self.connection.tls;
        if client.client_ca.as_ref() != Some(required) {
            // The handshake was for another site, or before a reload. Clients other than browsers would keep using
            // this connection.
            self.connection.closing.cancel();
            let tls = self.settings.tls.as_ref();
            if !tls.is_some_and(|tls| tls.verifies(client, required)) {
                return Err(ErrorResponse::misdirected(subject));
            }
        }
        Ok(self.server.ingress.principal(client.identity.as_ref()))
    }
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

/// Returns `name`, with the port of `host` only if it is the ingress's, so that a client cannot invent spellings that
/// avoid a rule of the login service.
fn canonical_host(host: &HeaderValue, name: &str, own_port: u16) -> String {
    let port = Authority::try_from(host.as_bytes())
        .ok()
        .and_then(|host| host.port_u16())
        .filter(|port| *port == own_port && ![80, 443].contains(port));
    let port = port.map(|port| format!(":{port}")).unwrap_or_default();
    if name.contains(':') {
        format!("[{name}]{port}")
    } else {
        format!("{name}{port}")
    }
}

/// Applies the checks of [`Hosts`], with the names of the sites as `hosts`.
fn check_loopback(sites: &SiteTable<Site>, name: &str, headers: &HeaderMap) -> Result<(), String> {
    let serves = |name: &str| {
        web::is_loopback_name(name) || sites.lookup(name).is_some_and(|found| !found.is_catch_all)
    };
    if !serves(name) {
        return Err(format!(
            "on a loopback address, the site `*` covers only names such as localhost; add a site for {name}"
        ));
    }
    match hosts::foreign_origin(headers, |authority| {
        hosts::name_of(authority).is_some_and(|name| serves(&name))
    }) {
        Some(origin) => Err(format!(
            "the request comes from a page of {origin:?}, another site, and this ingress listens on a loopback address; to allow it, add a site of that name"
        )),
        None => Ok(()),
    }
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
