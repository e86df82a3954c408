//! The route of a request to a `sites` ingress.

use std::sync::Arc;

use http::header::LOCATION;
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Request};
use mesh_config::{IngressAuth, Site, SiteScheme};
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::{request_target, web};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::site::SiteTable;

use super::{Lookup, Route, mapping_of, needs_address, requested};
use crate::auth;
use crate::http::login::{IdentityHeaders, LoginQuery};
use crate::http::path::Scheme;
use crate::http::respond::ErrorResponse;
use crate::http::sso::LoginStep;
use crate::http::{hosts, preflight, webdav};

impl Lookup<'_> {
    /// Whether this ingress leads `name` to the `http_target` of a passthrough site.
    pub(super) fn has_http_target(&self, name: &str) -> bool {
        let is_served = |site: &Site| self.settings.config.serves_http_target(site);
        let found = self.settings.sites.lookup(name);
        found.is_some_and(|found| found.sites().any(is_served))
    }

    pub(super) fn by_site(
        self,
        request: &mut Request<ReceivedBody>,
        host: HeaderValue,
        host_name: String,
    ) -> Result<Route, ErrorResponse> {
        let name = host_name.as_str();
        let (sites, config) = (&self.settings.sites, &self.settings.config);
        // A request for a site of other ingresses must not reach a less specific one, which may have the same target.
        let is_served = |site: &Site| config.serves(site) || config.serves_http_target(site);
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
        if let Some(response) = self.answer_login_path(request, name, &found) {
            return Err(response);
        }
        let path = request.uri().path();
        let site = found
            .for_path(path)
            .filter(|site| is_served(site))
            .ok_or_else(|| {
                ErrorResponse::no_site(&format!("{name}{}", request_target::readable(path)))
            })?;
        if site.redirect().is_some() {
            return Err(self.redirect(site, name, requested(request)));
        }
        let is_http_target = config.serves_http_target(site);
        let (backend, label): (_, Arc<str>) = if is_http_target {
            // Its own label keeps it out of the site's health, because the port may be open only during a challenge.
            (
                site.http_backend(&found),
                format!("http://{}", site.label).into(),
            )
        } else {
            (site.backend(&found), site.label.as_str().into())
        };
        let backend = backend.ok_or_else(|| ErrorResponse::no_site(name))?;
        self.access.set_site(label.clone());
        if let Err(why) = site.check_client(self.client.address) {
            return Err(ErrorResponse::not_admitted(
                self.client.address,
                why,
                "site",
            ));
        }
        // Before the credentials are checked, so that it also limits guesses.
        if !self
            .server
            .edge
            .client_rates
            .admits(site, self.client.address)
        {
            return Err(ErrorResponse::too_many_requests());
        }
        let scheme = match site.scheme {
            SiteScheme::Http => Scheme::Http,
            SiteScheme::Https => Scheme::Https,
            SiteScheme::Passthrough if is_http_target => Scheme::Http,
            SiteScheme::Passthrough => return Err(ErrorResponse::misdirected(name)),
        };
        let mapping = mapping_of(site).with_listener(scheme, backend.target.clone());
        self.check_path(path, site, &mapping, found.sites())?;
        let path = mapping
            .to_target(requested(request))
            .and_then(|path| path.try_into().ok());
        let path =
            path.ok_or_else(|| ErrorResponse::bad_request("the path cannot be forwarded"))?;
        let needs_credentials = matches!(
            self.auth(site),
            IngressAuth::Tokens(_) | IngressAuth::Login(_) | IngressAuth::Sso(_)
        );
        let is_open_preflight = site.open_preflight && needs_credentials && self.is_preflight;
        let auth = if is_open_preflight {
            &IngressAuth::Open
        } else {
            self.auth(site)
        };
        // Before the credentials are removed. Its refusal comes second, so that the client is challenged first.
        let below = self.check_paths_below(request, name, site, &found);
        let mut admission = self.admission(auth);
        let (mut actor, cookie) = self.authenticate(request, auth, name, &mut admission)?;
        if let (Some(token), Principal::Ingress(_)) = (below?, &actor.principal) {
            actor = token.principal.into();
            (admission.token, admission.reaches_below) = (Some(token.digest), true);
        }
        let actor = actor.choosing_target(site.lets_client_choose());
        if is_open_preflight {
            preflight::reduce_request(request.headers_mut());
        }
        self.access.set_actor(&actor);
        let auths = || {
            let of_sites = found.sites().filter_map(|site| site.auth.as_ref());
            of_sites.chain([&config.auth])
        };
        let login_step = site
            .login_url
            .as_ref()
            .and_then(|url| LoginStep::of(request, url, sites));
        auth::remove_tokens(auths(), request.headers_mut());
        let login = auth.login();
        let query = login.map(|login| {
            LoginQuery::new(
                login,
                request,
                &self.client,
                Some(&canonical_host(&host, name, self.ingress.address.port())),
            )
        });
        let route = Route {
            is_anonymous: *auth == IngressAuth::Open && !admission.reaches_below,
            needs_address: self.needs_address
                || needs_address(&site.allow_from, &self.client, self.settings),
            login: query.transpose()?,
            visitor: admission.visitor.clone(),
            login_step,
            is_open_preflight,
            cookie,
            identity_headers: IdentityHeaders::new(login, auths().filter_map(IngressAuth::login))
                .with_sso(auths().any(|auth| auth.sso().is_some()))
                .with_edits(site.request_headers.as_deref()),
            client: self.client.clone(),
            actor,
            application: backend
                .application(Some(&label), &self.server.ingress.context.settings.cluster),
            site: Some(label),
            requests_max: site.requests_max,
            response_timeout: site.response_timeout,
            backend,
            scheme,
            target_identity: site
                .target_identity_for(name)
                .ok_or_else(|| ErrorResponse::no_site(name))?,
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
        admission.site = Some((host_name, route.backend.aliases));
        admission.is_open_preflight = is_open_preflight;
        self.access.set_admission(admission, self.version);
        Ok(route)
    }

    /// Returns the response of a site with `redirect_to`.
    fn redirect(&self, site: &Site, name: &str, requested: &str) -> ErrorResponse {
        let Some(location) = site.location(name, &request_target::encoded(requested)) else {
            return ErrorResponse::no_site(name);
        };
        self.access.set_site(site.label.as_str().into());
        if let Err(why) = site.check_client(self.client.address) {
            return ErrorResponse::not_admitted(self.client.address, why, "site");
        }
        let Ok(location) = HeaderValue::try_from(location.into_bytes()) else {
            return ErrorResponse::bad_request("the URL is malformed");
        };
        let mut headers = HeaderMap::new();
        if let Some(edits) = &site.response_headers {
            edits.apply(&mut headers, self.client.address);
        }
        headers.insert(LOCATION, location);
        ErrorResponse::moved(&headers)
    }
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

/// Applies the checks of [`hosts::Hosts`], with the names of the sites as `hosts`.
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
