//! The headers of `forward_auth`: those for the login service, and those that only it may set.

use std::sync::Arc;

use http::header::{ACCEPT, AUTHORIZATION, COOKIE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use mesh_config::{HeaderEdits, LoginService};
use mesh_io::http::body::ReceivedBody;
use mesh_io::http::{hop_by_hop, request_target, web};
use mesh_proto::refusal::Reason;
use mesh_proxy::edge::Secret;

use super::forwarded::Client;
use super::respond::ErrorResponse;
use super::route::requested;
use super::site_path::PathReadings;
use super::sso;
use crate::auth;

/// A query that a login service must answer with 2xx before a request is forwarded.
#[derive(Debug)]
pub(super) struct LoginQuery {
    pub(super) service: Arc<LoginService>,
    pub(super) headers: HeaderMap,
}

impl LoginQuery {
    /// Describes `request`. For a site, `host` must be the name that selected it.
    pub(super) fn new(
        service: &Arc<LoginService>,
        request: &Request<ReceivedBody>,
        client: &Client,
        host: Option<&str>,
    ) -> Result<Self, ErrorResponse> {
        // The service could apply its rule for `/public` to `/public/../admin`.
        if PathReadings::new(request.uri().path()).has_parent_segment() {
            return Err(ErrorResponse::bad_request(
                "the path is ambiguous: write it without `..`",
            ));
        }
        let (method, received) = (request.method(), request.headers());
        if web::has_basic_credentials(received)
            && auth::is_cross_site(method, received, |origin| client.is_own_origin(origin))
        {
            return Err(ErrorResponse::new(
                Reason::NotAllowed,
                "a password is not accepted from a page of another site",
            ));
        }
        let mut headers = HeaderMap::new();
        // With the last two, a service chooses between a redirect and 401.
        for name in [
            COOKIE,
            AUTHORIZATION,
            ACCEPT,
            HeaderName::from_static("x-requested-with"),
        ] {
            for value in received.get_all(&name) {
                let mut value = value.clone();
                value.set_sensitive(true);
                headers.append(&name, value);
            }
        }
        hop_by_hop::join_cookies(&mut headers);
        // Without the header, the service would take the proxy's address for the client's.
        let address = client
            .address
            .map_or_else(|| "unknown".to_owned(), |address| address.to_string());
        let uri = request_target::restore(requested(request));
        for (name, value) in [
            ("x-forwarded-for", address.as_bytes()),
            ("x-forwarded-proto", client.scheme.as_str().as_bytes()),
            ("x-forwarded-host", host.unwrap_or("unknown").as_bytes()),
            ("x-forwarded-method", method.as_str().as_bytes()),
            ("x-forwarded-uri", uri.as_slice()),
        ] {
            let value = HeaderValue::from_bytes(value)
                .map_err(|_| ErrorResponse::bad_request("the URL is malformed"))?;
            headers.insert(name, value);
        }
        Ok(Self {
            service: service.clone(),
            headers,
        })
    }

    /// Returns the secret that an answer with `status` has refused, if it asks for a login. Only a password counts as
    /// wrong, because cookies and bearer tokens expire in normal use.
    pub(super) fn refused_secret(&self, status: StatusCode) -> Option<Secret> {
        (status == StatusCode::UNAUTHORIZED || status.is_redirection())
            .then(|| Secret::wrong_if(web::has_basic_credentials(&self.headers)))
    }

    /// Returns the headers of the service's answer that the target receives.
    pub(super) fn copied_headers(&self, answer: &HeaderMap) -> HeaderMap {
        answer
            .iter()
            .filter(|(name, _)| self.service.copy_headers.contains(name))
            .map(|(name, value)| (name.clone(), value.clone()))
            .collect()
    }
}

/// The names of headers that a target must never receive from the client.
#[derive(Debug, Clone, Default)]
pub(super) struct IdentityHeaders(Vec<HeaderName>);

impl IdentityHeaders {
    /// `own` decides about the request. `others` may protect other paths of the same application, which then trusts
    /// their headers on every path.
    pub(super) fn new<'a>(
        own: Option<&Arc<LoginService>>,
        others: impl IntoIterator<Item = &'a Arc<LoginService>>,
    ) -> Self {
        let mut names = own.map(|own| own.copy_headers.clone()).unwrap_or_default();
        for name in others.into_iter().flat_map(|other| &other.copy_headers) {
            // A target verifies credentials itself, and a login page needs them.
            if name != AUTHORIZATION && name != COOKIE && !names.contains(name) {
                names.push(name.clone());
            }
        }
        Self(names)
    }

    /// Adds the headers that name a visitor, if any site of the host has `auth.sso`.
    pub(super) fn with_sso(mut self, has_sso: bool) -> Self {
        if has_sso {
            self.0.extend(sso::IDENTITY_HEADERS);
        }
        self
    }

    /// Adds the headers that a site sets or removes itself.
    pub(super) fn with_edits(mut self, edits: Option<&HeaderEdits>) -> Self {
        self.0
            .extend(edits.into_iter().flat_map(HeaderEdits::names).cloned());
        self
    }

    /// Also removes names that differ only in punctuation, because CGI and PHP do not distinguish them.
    pub(super) fn remove_from(&self, headers: &mut HeaderMap) {
        let is_separator = |c: char| !c.is_ascii_alphanumeric();
        for name in &self.0 {
            let spellings: Vec<_> = headers
                .keys()
                .filter(|key| key.as_str().len() == name.as_str().len())
                .filter(|key| {
                    key.as_str()
                        .split(is_separator)
                        .eq(name.as_str().split(is_separator))
                })
                .cloned()
                .collect();
            for spelling in spellings {
                headers.remove(spelling);
            }
        }
    }
}
