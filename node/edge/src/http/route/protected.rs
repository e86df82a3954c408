//! Keeps a request to one site from reaching the paths of another site of its name, which has other access rules.

use http::Request;
use mesh_config::{IngressAuth, Site};
use mesh_io::http::body::ReceivedBody;
use mesh_proto::site::NameMatch;

use super::{Lookup, Route, mapping_of};
use crate::auth::{self, AcceptedToken};
use crate::http::respond::ErrorResponse;
use crate::http::site_path::{PathReadings, UrlMapping};
use crate::http::webdav;

impl Lookup<'_> {
    /// Rejects a path that the target could resolve to one outside the site, or to that of a site with other access.
    pub(super) fn check_path<'a>(
        &self,
        path: &str,
        site: &Site,
        mapping: &UrlMapping,
        same_name: impl IntoIterator<Item = &'a Site>,
    ) -> Result<(), ErrorResponse> {
        let has_own_rate = |other: &Site| {
            other.client_requests_per_second.is_some() && other.path.len() > site.path.len()
        };
        let mut protected = same_name
            .into_iter()
            .filter(|other| self.is_protected(other, site) || has_own_rate(other))
            .peekable();
        if !mapping.has_prefix() && protected.peek().is_none() {
            return Ok(());
        }
        let readings = PathReadings::new(path);
        // URL parsers take the first segment of `//x/admin` for a host.
        let has_authority = mapping
            .to_target(path)
            .is_some_and(|path| path.starts_with("//") || path.starts_with("/\\"));
        if readings.has_parent_segment()
            || (has_authority && protected.peek().is_some())
            || protected.any(|other| readings.may_belong_to(&other.path, &site.path))
        {
            return Err(ErrorResponse::bad_request(
                "the path is ambiguous and could lead out of its site: write it in its exact case, without `..`, `//`, `;` and needless percent-encoding",
            ));
        }
        Ok(())
    }

    /// Rejects a request that affects all paths below its own, unless the client has access to them. Returns the
    /// token that gives this access, if one is needed.
    pub(super) fn check_paths_below(
        &self,
        request: &Request<ReceivedBody>,
        name: &str,
        site: &Site,
        found: &NameMatch<'_, Site>,
    ) -> Result<Option<AcceptedToken>, ErrorResponse> {
        if !webdav::is_recursive(request.method(), request.headers()) {
            return Ok(None);
        }
        let mut accepted = None;
        for other in self.protected_below(request.uri().path(), site, found) {
            let (Some(tokens), true) = (self.auth(other).tokens(), self.admits_client(other))
            else {
                return Err(ErrorResponse::protected_below());
            };
            let (token, _) = auth::at_site(
                tokens,
                name,
                request.method(),
                request.headers(),
                |origin| self.client.is_own_origin(origin),
            )
            .map_err(|error| ErrorResponse::protected_below().caused_by(error))?;
            accepted = Some(token);
        }
        Ok(accepted)
    }

    /// Checks and maps the URLs in the headers of WebDAV.
    pub(super) fn map_webdav_urls(
        &self,
        request: &mut Request<ReceivedBody>,
        route: &Route,
        site: &Site,
        found: &NameMatch<'_, Site>,
    ) -> Result<(), ErrorResponse> {
        let is_transfer = webdav::is_transfer(request.method());
        let reaches_protected =
            |path: &str| is_transfer && !self.protected_below(path, site, found).is_empty();
        if reaches_protected(request.uri().path()) {
            return Err(ErrorResponse::outside_site());
        }
        let map_path = |path: &str| {
            self.second_path(path, site, found)
                .filter(|_| !reaches_protected(path))
        };
        webdav::map_urls(request, route, map_path)
    }

    /// Returns the sites below `path` that a client of `own` may lack the right to use.
    fn protected_below<'a>(
        &self,
        path: &str,
        own: &Site,
        found: &NameMatch<'a, Site>,
    ) -> Vec<&'a Site> {
        let readings = PathReadings::new(path);
        found
            .sites()
            .filter(|other| self.is_protected(other, own) && readings.may_contain(&other.path))
            .collect()
    }

    /// Maps a path that a request to `own` names in a header, if the client could also request it.
    fn second_path(
        &self,
        requested: &str,
        own: &Site,
        found: &NameMatch<'_, Site>,
    ) -> Option<String> {
        let is_whole_target = !mapping_of(own).has_prefix()
            && found.sites().all(|other| !self.is_protected(other, own));
        let path = requested
            .split('?')
            .next()
            .filter(|path| path.starts_with('/'));
        let Some((path, site)) = path.and_then(|path| Some((path, found.for_path(path)?))) else {
            return is_whole_target.then(|| requested.to_owned());
        };
        let is_same_server = site.backend(found) == own.backend(found)
            && (site.scheme, &site.target_host, &site.request_headers)
                == (own.scheme, &own.target_host, &own.request_headers);
        if !is_same_server {
            return is_whole_target.then(|| requested.to_owned());
        }
        let mapping = mapping_of(site);
        self.check_path(path, site, &mapping, found.sites()).ok()?;
        mapping
            .to_target(requested)
            .filter(|_| !self.is_protected(site, own))
    }

    /// Whether a client of `own` may lack the right to use `other`.
    fn is_protected(&self, other: &Site, own: &Site) -> bool {
        let has_other_auth = self.auth(other) != self.auth(own)
            || (self.is_preflight && own.open_preflight && !other.open_preflight);
        (*self.auth(other) != IngressAuth::Open && has_other_auth) || !self.admits_client(other)
    }

    /// Whether the site is served at this ingress, and to the client's address.
    pub(super) fn admits_client(&self, site: &Site) -> bool {
        self.settings.config.serves(site) && site.check_client(self.client.address).is_ok()
    }
}
